"""Read the metadata, the report and the files in the directory of one backup.

With a key (`Storage.meta_cipher`), the metadata and the report are stored encrypted and
authenticated, and every read checks them first. Without it, reads return their public view.
Of several keys, the first writes. The one that opens backupmeta reads the backup's other files.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Self

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.encryption.iv import IV_SIZE, META_MARK
from bkctl.codec.proto import backup_pb2
from bkctl.codec.stream import ByteStream
from bkctl.codec.text.json_struct import decode, read_struct
from bkctl.errors import CorruptionError, UnknownFormatError, UsageError
from bkctl.keys import ALL_KEYS
from bkctl.repository.backup_dir.encryption import check_key, ends_as_sst, without_unused_ivs
from bkctl.repository.backup_dir.own_files import select_own_files
from bkctl.repository.backup_dir.public_view import (
    DataFilesOnly,
    Listing,
    MetadataFilesOnly,
    is_sealed_by,
    open_listing,
    split_public_meta,
)
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backup_dir.report_file import ReportCheck, Seal, read_head, salvage
from bkctl.repository.backup_dir.sealed_claim import DELETED_FIELD, open_claim
from bkctl.repository.backupmeta.authenticated_meta import (
    Attachments,
    Authentic,
    ForgedError,
    Trust,
    authenticate,
    has_label,
    has_mark,
)
from bkctl.repository.backupmeta.br_compat import is_own
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.repository.backupmeta.encrypted_meta import (
    EncryptedMetaError,
    decrypt_meta,
    decrypt_object,
    key_error,
    starts_as_plaintext,
    unchanging,
)
from bkctl.repository.backupmeta.meta import BackupMeta, encode_meta, read_meta
from bkctl.repository.backupmeta.names import (
    KEY_CHECK_SETTING,
    LOCK_NAME,
    META_NAME,
    REPORT_NAME,
    check_backup_name,
)
from bkctl.repository.backupmeta.stream_parser import MAX_META_BYTES, Sink, walk_meta
from bkctl.repository.backupmeta.table_meta import IndexObject
from bkctl.storage.base import NotFoundError, ObjectInfo, RandomReader, Storage
from bkctl.storage.stored import StoredObject, open_stored
from bkctl.verdict.decision import way_out
from bkctl.verdict.kinds import Flag

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_MAX_LOCK_BYTES = 1 << 20
_MAX_REPORT_BYTES = 1 << 30
_MAX_PUBLIC_REPORT_BYTES = 32 << 20
# In a very large backup, up to this many missing files are reported individually.
_MAX_MISSING = 1000
FILES_NAME, FULL_REPORT_NAME = f"{META_NAME}.files", f"{META_NAME}.report"
_SCHEMA_FILE = re.compile(r"backupmeta\.schema\.\d+")
_SCHEMA_HEAD_BYTES = 256
_FINGERPRINT = re.compile(r"[0-9a-f]{16}")


class StoredMeta(Struct, frozen=True):
    """A backup's parsed metadata, with the SHA-256 of the backupmeta file that it was read from.

    `index_names` are the names of the additional files over which a large backupmeta (format
    version 1) or the metadata of an encrypted backup is spread. In a public view, `listed` has the
    hashes of their stored bytes. `key_check` is as in the entries of the files.
    """

    meta: BackupMeta
    sha256: bytes
    index_names: tuple[str, ...] = ()
    trust: Trust = Trust.UNAUTHENTICATED
    listed: tuple[IndexObject, ...] = ()
    key_check: str = ""

    def damage(self, report: Report | None) -> str:
        """Return a message if the backupmeta file is corrupt, or "" if it is intact.

        The file's SHA-256 is compared with the one recorded in `report`. If none is recorded and
        bkctl wrote the backup, the parsed metadata must encode to the same bytes as the file. No
        other check detects a flipped bit in a key range or a version string.
        """
        if report is not None and report.is_public and self.trust is Trust.UNAUTHENTICATED:
            return f"the file is not encrypted, but {REPORT_NAME} is that of an encrypted backup"
        if report is not None and report.backupmeta_sha256:
            matches = self.sha256 == report.backupmeta_sha256
            return "" if matches else f"the file's SHA-256 does not match {REPORT_NAME}"
        if (
            self.trust is Trust.UNAUTHENTICATED
            and is_own(self.meta.br_version)
            and hashlib.sha256(encode_meta(self.meta)).digest() != self.sha256
        ):
            return "the file is corrupt: it contains bytes that bkctl would not have written"
        return ""


class _OpenMeta(Struct, frozen=True):
    """An open backupmeta: its message, and a function that returns the hash of the stored file."""

    plaintext: StoredObject
    sha256: Callable[[], bytes]
    trust: Trust
    name: str = META_NAME
    authentic: Authentic | None = None


class StoredBackup:
    """What a backup's directory holds. Methods raise StorageError on I/O failure."""

    def __init__(self, storage: Storage, name: str) -> None:
        """Validate `name` without accessing the storage; raise UsageError if it is invalid."""
        check_backup_name(name)
        self.name = name
        self._storage = storage
        self._is_keyless = False
        self._authenticated: tuple[Attachments, bytes] | None = None
        self._meta_key: Cipher | None = None

    def without_key(self) -> Self:
        """Return the directory as a reader without a key sees it."""
        view = type(self)(self._storage, self.name)
        view._is_keyless = True
        return view

    @property
    def _cipher(self) -> Cipher | None:
        return None if self._is_keyless else self._storage.meta_cipher

    def key(self) -> Cipher | None:
        """Return the key that opens backupmeta, or else the one that writes."""
        if self._meta_key is None and self._cipher and self._cipher.others and self.is_complete():
            with self._open_meta():
                pass
        return self._meta_key or self._cipher

    @property
    def storage(self) -> Storage:
        """The repository that holds the backup."""
        return self._storage

    @property
    def where(self) -> str:
        """The repository URL and backup name, as a prefix for messages."""
        return f"{self._storage.url}: backup {self.name}"

    def object_name(self, file_name: str) -> str:
        """Return the storage object name of a file of this backup."""
        return f"{self.name}/{file_name}"

    def read_claim(self) -> bytes | None:
        """Return backup.lock as `read_stored_claim` does, with what the key unseals of it."""
        stored = self.read_stored_claim()
        return stored and open_claim(stored, self.name, self._cipher)

    def published_claim(self) -> bytes | None:
        """Return backup.lock as the backup's HMAC covers it, or else as `read_claim` does.

        Raise ForgedError if the HMAC is wrong.
        """
        found = self._attachments()
        return (found[0].claim or None) if found else self.read_claim()

    def read_stored_claim(self) -> bytes | None:
        """Return the contents of backup.lock, or None if it does not exist.

        Raise CorruptionError if the file is implausibly large.
        """
        try:
            with open_stored(self._storage, self.object_name(LOCK_NAME), _MAX_LOCK_BYTES) as stored:
                return stored.stream().take(stored.size)
        except NotFoundError:
            return None

    def is_complete(self) -> bool:
        """Return whether the backup is published, that is, whether backupmeta exists."""
        return self._storage.stat(self.object_name(META_NAME)) is not None

    def read_meta(self) -> BackupMeta:
        """Read and parse the backup's backupmeta file.

        Raise UsageError if the backup is missing or unfinished, and CorruptionError if its metadata
        is corrupt.
        """
        return self.load_meta().meta

    def load_meta(self) -> StoredMeta:
        """Read the backup metadata, with the hash of backupmeta and the names of its index files.

        Raise UsageError if the backup does not exist or is unfinished. Raise CorruptionError if the
        metadata is corrupt or incomplete, or if most of the files that it lists are missing.
        """
        index_names: list[str] = []

        @contextmanager
        def open_named(file_name: str, iv: bytes) -> Iterator[StoredObject]:
            index_names.append(file_name)
            with self.open_index(file_name, iv) as stored:
                yield stored

        def most() -> int:
            return len(self.list_files()) + _MAX_MISSING

        with self._open_meta() as opened:
            meta = read_meta(opened.plaintext, f"{self.where}: {opened.name}", open_named, most)
            if opened.authentic is not None:
                meta = opened.authentic.with_chunk_tags(meta)
            unopened = () if meta.tables is None else meta.tables.unopened
            names = (*index_names, *(each.name for each in unopened))
            sha256 = opened.sha256()
        if opened.trust is Trust.PUBLIC:
            meta, listed = split_public_meta(meta)
            names = (*(each.name for each in listed), FILES_NAME)
            return StoredMeta(meta, sha256, names, opened.trust, listed)
        if opened.trust is Trust.AUTHENTICATED:
            names = *names, FULL_REPORT_NAME, FILES_NAME
        else:
            meta = without_unused_ivs(self.open_file, meta)
        if key_check := self._other_key_of(meta):
            meta = replace(meta, files=tuple(replace(e, key_check=key_check) for e in meta.files))
        return StoredMeta(meta, sha256, names, opened.trust, key_check=key_check)

    def _other_key_of(self, meta: BackupMeta) -> str:
        """Return the fingerprint of the backup's key, or "" unless it is one that only reads."""
        cipher, key = self._cipher, self._meta_key
        if cipher is None or not cipher.others:
            return ""
        if key is None or key is cipher:  # backupmeta is plaintext, so only the files can tell.
            key = self._key_of_files(meta, cipher)
        return key.check_value if key in cipher.others else ""

    def _key_of_files(self, meta: BackupMeta, cipher: Cipher) -> Cipher:
        """Return the key that decrypts the files, or else the one that backup.lock names."""
        for key in cipher.keys:
            with suppress(UsageError):  # It is the wrong key.
                if check_key(self.where, self.open_file, meta.files, key):
                    return key
        return cipher.of(self._named_key())

    def walk_meta(self, sink: Sink) -> tuple[backup_pb2.BackupMeta, bytes]:
        """Stream the entries of backupmeta (SST files, schemas, key ranges) to the receiver `sink`.

        The entries are not kept in memory. Return the header fields and the SHA-256 of backupmeta.
        Raise UsageError if the backup is missing or unfinished, and CorruptionError if its metadata
        is corrupt.
        """
        with self._open_meta() as opened:
            sink = DataFilesOnly(sink) if opened.trust is Trust.PUBLIC else sink
            source = f"{self.where}: {opened.name}"
            return walk_meta(opened.plaintext, source, sink, self.open_index), opened.sha256()

    def listed_metadata(self) -> tuple[IndexObject, ...]:
        """Return the encrypted metadata files that backupmeta.files lists, with their hashes."""
        sink = MetadataFilesOnly()
        with self.without_key()._open_meta() as opened:
            walk_meta(opened.plaintext, f"{self.where}: {opened.name}", sink, self.open_index)
        return tuple(sink.found)

    @contextmanager
    def open_meta(self) -> Iterator[StoredObject]:
        """Open the backupmeta file for reading, decrypting it if necessary.

        Raise UsageError if the file is missing, or if it is encrypted and the key is missing or
        wrong.
        """
        with self._open_meta() as opened:
            if opened.trust is Trust.PUBLIC:
                raise EncryptedMetaError(
                    f"{self.where} is encrypted; specify its key with --crypter.method and "
                    "--crypter.key or --crypter.key-file"
                )
            yield opened.plaintext

    def is_marked(self) -> bool:
        """Return whether the backup is published, and must have a valid HMAC."""
        with suppress(NotFoundError), self.open_file(META_NAME) as reader:
            return reader.read_at(0, len(META_MARK)) == META_MARK
        return False

    def trust(self) -> Trust:
        """Check the backup's HMAC, if it has one and there is a key, and return the result.

        Raise ForgedError if it is wrong, and EncryptedMetaError if the backup has another key.
        """
        if self._authenticated is not None:
            return Trust.AUTHENTICATED
        if not self.is_marked():
            return Trust.UNAUTHENTICATED
        if self._cipher is None:
            return Trust.PUBLIC
        with self._open_meta() as opened:
            return opened.trust

    def _attachments(self) -> tuple[Attachments, bytes] | None:
        """Return the attachments and the hash of backupmeta, if this key authenticates it."""
        if self._cipher is not None:
            with suppress(EncryptedMetaError):
                self.trust()
        return self._authenticated

    @contextmanager
    def _view(self, stored: StoredObject) -> Iterator[_OpenMeta]:
        """Yield what the key, or the lack of one, shows of the backupmeta `stored`."""
        cipher = self._cipher
        if not has_mark(stored):
            if self._authenticated is not None:
                raise self._forged()
            plaintext, self._meta_key = stored, cipher
            for key in cipher.keys if cipher else ():
                if (plaintext := decrypt_meta(stored, key)) is not stored:
                    self._meta_key = key
                    break
            try:
                yield _OpenMeta(plaintext, stored.sha256, Trust.UNAUTHENTICATED)
            except CorruptionError:
                if not starts_as_plaintext(plaintext) and self._is_encrypted_by_br():
                    raise key_error(self.where, has_key=cipher is not None) from None
                raise
        elif cipher is None:
            with self.open_index(FILES_NAME) as files:
                yield _OpenMeta(files, stored.sha256, Trust.PUBLIC, FILES_NAME)
                self._check_public_meta(files.sha256())
        else:
            found = self._authenticate(stored, cipher)
            sha256 = found.sha256
            self._authenticated = found.attached, sha256
            yield _OpenMeta(found.message, lambda: sha256, Trust.AUTHENTICATED, authentic=found)

    def _authenticate(self, stored: StoredObject, cipher: Cipher) -> Authentic:
        """Return the parts of the marked backupmeta `stored`, and remember which key opens it."""
        for key in cipher.keys:
            if found := authenticate(stored, key, f"{self.where}: {META_NAME}"):
                self._meta_key = key
                return found
        if any(has_label(stored, key) or self._was_written_with(key) for key in cipher.keys):
            raise self._forged()
        named = self._named_key()
        needs = f"needs the key with the fingerprint {named}" if named else "names no key"
        raise EncryptedMetaError(
            f"{self.where}: cannot decrypt {META_NAME}: the key or the method is wrong, or the "
            f"file was altered. The backup {needs}, and {cipher.describe()}; add the backup's key "
            "with --crypter.key-file"
        )

    def _named_key(self) -> str:
        """Return the key's fingerprint in backup.lock, which nothing authenticates, or ""."""
        settings = self._read_claim_fields().get("settings")
        named = settings.get(KEY_CHECK_SETTING) if isinstance(settings, dict) else None
        return named if isinstance(named, str) and _FINGERPRINT.fullmatch(named) else ""

    def _was_written_with(self, cipher: Cipher) -> bool:
        """Return whether backup.lock or report.json shows that the backup has this key."""
        is_named = cipher.check_value in str(self._read_claim_fields())
        return is_named or is_sealed_by(self._public_report(), cipher)

    def _forged(self) -> ForgedError:
        return ForgedError(
            f"{self.where}: {META_NAME}: the file does not match its HMAC, so it is corrupt or was "
            "altered; use another copy of the backup"
        )

    def _check_public_meta(self, sha256: bytes) -> None:
        report = None
        with suppress(CorruptionError):  # Whoever reads the report finds that out.
            report = self._read_plain_report(figures_only=True)
        if report is not None and report.files_sha256 != sha256:
            raise CorruptionError(
                f"{self.where}: {FILES_NAME}: the file's SHA-256 does not match {REPORT_NAME}"
            )

    @contextmanager
    def _open_meta(self) -> Iterator[_OpenMeta]:
        name = self.object_name(META_NAME)
        try:
            with (
                open_stored(self._storage, name, MAX_META_BYTES) as stored,
                self._telling_newer_from_corrupt(stored),
                self._view(stored) as opened,
            ):
                yield opened
        except NotFoundError:
            if self.list_files():
                missing_or_unfinished = f"is unfinished (it has no {META_NAME}) and cannot be used"
            else:
                missing_or_unfinished = "does not exist"
            raise UsageError(
                f"{self.where} {missing_or_unfinished}; run bkctl list to see the backups"
            ) from None

    @contextmanager
    def _telling_newer_from_corrupt(self, stored: StoredObject) -> Iterator[None]:
        """Let the report decide whether a backupmeta that fails is too new or is corrupt."""
        try:
            yield
        except (CorruptionError, UnknownFormatError) as e:
            report = None
            with suppress(CorruptionError):  # A later release's report raises UnknownFormatError.
                report = self._read_plain_report(figures_only=True)
            if isinstance(e, CorruptionError) or report is None or self._authenticated:
                raise
            name, recorded, found = META_NAME, report.backupmeta_sha256, stored.sha256()
            if report.is_public and found == recorded:
                with self.open_index(FILES_NAME) as files:
                    name, recorded, found = FILES_NAME, report.files_sha256, files.sha256()
            if found == recorded:
                raise
            raise CorruptionError(
                f"{self.where}: {name}: the file's SHA-256 does not match {REPORT_NAME}"
            ) from None

    def _is_encrypted_by_br(self) -> bool:
        """Return whether br encrypted the backup, judging by the files other than backupmeta.

        This distinguishes an encrypted backupmeta from a corrupt one.
        """
        own = self.list_own_files()
        names = [info.name.removeprefix(self.object_name("")) for info in own]
        if REPORT_NAME in names or self._was_claimed_by_bkctl():
            return False
        if sst := next((name for name in names if name.endswith(".sst")), None):
            with self.open_file(sst) as reader:
                return not ends_as_sst(reader)
        if schemas := next((name for name in names if _SCHEMA_FILE.fullmatch(name)), None):
            with self.open_file(schemas) as reader:
                return b'"db_name"' not in reader.read_at(0, _SCHEMA_HEAD_BYTES)
        return False

    @contextmanager
    def open_index(self, file_name: str, iv: bytes = b"") -> Iterator[StoredObject]:
        """Open a metadata file other than backupmeta, and decrypt it if an `iv` is passed.

        Raise CorruptionError if the file is missing. Raise UsageError if the file is encrypted and
        no encryption key was specified.
        """
        cipher = self.key() if iv else None
        if iv.startswith(META_MARK):
            raise ForgedError(
                f"{self.where}: the metadata is corrupt: {file_name} has the IV of a {META_NAME}"
            )
        if len(iv) not in (0, IV_SIZE):
            raise CorruptionError(
                f"{self.where}: the metadata is corrupt: the encryption IV of {file_name} has "
                f"{len(iv)} bytes instead of {IV_SIZE}"
            )
        if iv and cipher is None:
            raise key_error(self.where, has_key=False)
        try:
            with open_stored(self._storage, self.object_name(file_name), MAX_META_BYTES) as stored:
                if not (iv and cipher):
                    yield stored
                    return
                read_at = unchanging(stored.read_at, stored.size, f"{self.where}: {file_name}")
                yield decrypt_object(StoredObject(read_at, stored.size), cipher, iv)
        except NotFoundError:
            raise CorruptionError(
                f"{self.where}: the backup is corrupt: the metadata file {file_name}, which "
                f"{META_NAME} needs, is missing"
            ) from None

    def read_report(self, *, figures_only: bool = False) -> Report | None:
        """Read the backup's report.json, or return None if it has none (br writes no report).

        With `figures_only`, the report's long lists are left empty to save memory. Of an encrypted
        backup, this is the authenticated report with its key, and otherwise the public one.
        """
        if found := self._attachments():
            try:
                report = self._read_full_report(found[0], figures_only=figures_only)
            except CorruptionError as e:
                report = self._sealed_report(found[1], e)
            return replace(report, backupmeta_sha256=found[1], files_sha256=b"")
        public = self._read_plain_report(figures_only=figures_only)
        if public and public.is_public and self._cipher and not self.is_complete():
            return listing.report if (listing := self.read_listing()) else public
        return public

    def _read_full_report(self, attached: Attachments, *, figures_only: bool) -> Report:
        where = f"{self.where}: {FULL_REPORT_NAME}"
        with self.open_index(FULL_REPORT_NAME, attached.report_iv) as stored:
            if stored.sha256() == attached.report_sha256:
                return Report.read(stored.part(0, stored.size), where, figures_only=figures_only)
            if self._storage.salvages_reports and (
                found := _salvage_report(stored, where, attached.head_sha256)
            ):
                return found
            raise ForgedError(
                f"{where}: the file's SHA-256 does not match {META_NAME}, so it is corrupt or was "
                "altered"
            )

    def _sealed_report(self, meta_sha256: bytes, error: CorruptionError) -> Report:
        """Return the copy of the full report's head that report.json has, or raise `error`."""
        listing = self.read_listing()
        if listing is None or listing.report.backupmeta_sha256 != meta_sha256:
            raise error
        is_only_lost = listing.has_ranges and not isinstance(error, ForgedError)
        if not (is_only_lost or self._storage.salvages_reports):
            raise error.advising(way_out(Flag.SKIP_DAMAGED))
        return _as_salvaged(listing.report, has_ranges=listing.has_ranges)

    def read_listing(self) -> Listing | None:
        """Return the sealed field of report.json, or None unless the key authenticates the file.

        backupmeta is not read, and may have another hash than the listing says.
        """
        if self._cipher is None:
            return None
        with suppress(CorruptionError):
            return open_listing(self._public_report(), self._cipher, self.where)
        return None

    def _public_report(self) -> bytes:
        """Return report.json of an encrypted backup, or b"" if it is missing or too large."""
        with suppress(CorruptionError), self.open_index(REPORT_NAME) as stored:
            if stored.size <= _MAX_PUBLIC_REPORT_BYTES:
                return stored.stream().take(stored.size)
        return b""

    def _read_plain_report(self, *, figures_only: bool) -> Report | None:
        name, where = self.object_name(REPORT_NAME), f"{self.where}: {REPORT_NAME}"
        try:
            with open_stored(self._storage, name, _MAX_REPORT_BYTES) as stored:
                try:
                    return parse_report(stored, where, figures_only=figures_only)
                except CorruptionError:
                    if self._storage.salvages_reports and (found := _salvage_report(stored, where)):
                        return found
                    raise
        except NotFoundError:
            return None

    def read_report_head(self, size: int) -> Report | None:
        """Read only the short fields of a report of `size` bytes; return None if that fails."""
        if self._cipher is not None and self.is_marked():
            return listing.report if (listing := self.read_listing()) else None
        with (
            suppress(NotFoundError, CorruptionError),
            self.open_file(REPORT_NAME, 1, size) as reader,
        ):
            reader.expect(0, 0)
            if head := read_head(reader.read_at):
                return Report.read(StoredObject.of_bytes(head).stream(), self.where)
        return None

    def list_files(self) -> tuple[ObjectInfo, ...]:
        """List all objects in the backup directory, with their storage object names."""
        return tuple(self._storage.list(self.name))

    def list_own_files(self, listed: Collection[str] = ()) -> tuple[ObjectInfo, ...]:
        """List the files in the backup directory that bkctl, br or TiKV wrote.

        Files whose names are in `listed` are always included.
        """
        prefix = self.object_name("")
        found = {info.name.removeprefix(prefix): info for info in self.list_files()}
        if REPORT_NAME in found and self._has_own_report():
            listed = {*listed, REPORT_NAME}
        own = select_own_files(found, listed)
        return tuple(info for name, info in found.items() if name in own)

    def _has_own_report(self) -> bool:
        """Return whether bkctl wrote the report.json in this directory.

        In a backup taken by br, a file of that name may belong to the user.
        """
        try:
            return self._was_claimed_by_bkctl() or self.read_report(figures_only=True) is not None
        except CorruptionError:
            return False

    def _was_claimed_by_bkctl(self) -> bool:
        return bool(self._read_claim_fields().keys() - {DELETED_FIELD})

    def _read_claim_fields(self) -> dict[str, Any]:
        """Return the JSON object in the backup's backup.lock file.

        Return an empty dict if the file is missing or is not JSON. br writes plain text there.
        """
        with suppress(ValueError, CorruptionError):
            return decode(self.read_stored_claim() or b"{}", dict[str, Any])
        return {}

    def open_file(self, file_name: str, end: int = 0, size: int = 0) -> RandomReader:
        """Open a backup file for reading, prefetching its last `end` bytes.

        `size` is the file's size, or 0 if unknown. Raise NotFoundError if the file is missing.
        """
        name = self.object_name(file_name)
        return self._storage.open_end(name, end, size) if end else self._storage.open(name)


def parse_report(stored: StoredObject, where: str, *, figures_only: bool = False) -> Report:
    """Parse report.json. Raise CorruptionError, or UnknownFormatError if it is too new."""
    if stored.size > _MAX_REPORT_BYTES:
        raise CorruptionError(f"{where}: the file is larger than {_MAX_REPORT_BYTES} bytes")
    check = ReportCheck()
    stream = ByteStream(stored.read_at, 0, stored.size, check.update)
    stream.peek()
    if check.is_too_new:  # Its fields may have other types.
        stream.read_to_end()
        raise check.refusal(where)
    report = Report.read(stream, where, figures_only=figures_only)
    if check.is_too_new or not (check.is_unchanged or _is_only_reformatted(stored, where)):
        raise check.refusal(where)
    return report


def _is_only_reformatted(stored: StoredObject, where: str) -> bool:
    seal = read_struct(stored.part(0, stored.size), Seal, where, 0)
    report = Report.read(stored.part(0, stored.size), where)
    data = report.to_json(seal)
    # Some fields are derived from others when a report is written.
    return seal.matches(data) and Report.read(StoredObject.of_bytes(data).stream(), where) == report


def _salvage_report(stored: StoredObject, where: str, head_sha256: bytes = b"") -> Report | None:
    if (found := salvage(stored.part(0, stored.size).take(stored.size), head_sha256)) is None:
        return None
    fields, is_checked = found
    report = Report.read(StoredObject.of_bytes(fields).stream(), where)
    return _as_salvaged(report, has_ranges=is_checked)


def _as_salvaged(report: Report, *, has_ranges: bool) -> Report:
    doubt = UncoveredKeys(ALL_KEYS.span, 0, f"the key ranges in {REPORT_NAME} may be corrupt")
    return replace(report, is_salvaged=True, uncertain=report.uncertain if has_ranges else (doubt,))
