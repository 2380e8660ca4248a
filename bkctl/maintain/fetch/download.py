"""Fetch and verify a backup's files into the directory where a new store is built.

    linked     hard-linked, if the backup and the target are on the same file system
    kept       hard-linked to a file from an earlier restore (see `local_files`)
    fetched    copied, because the file is remote or must not be linked
    rewritten  reduced to the requested key range, or cleared of GC fences

The backup's files are only read. Several files are fetched concurrently, each in chunks, so memory
use does not grow with their size or number.
"""

from __future__ import annotations

import hashlib
import os
import stat
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CancelledError, CorruptionError, StorageError, UsageError, seen_from
from bkctl.keys import KeyRange, KeySet
from bkctl.maintain.fetch.local_files import LocalFileCache
from bkctl.mvcc.check.entry_bounds import EntryBounds
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.process import heartbeat
from bkctl.process.files.access import FILE_MODE, lets_group_read
from bkctl.process.files.reads import exists
from bkctl.process.folders import write_failure
from bkctl.process.threads import Threads
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import plain_reader
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.entries.file_stats import file_column_family
from bkctl.sst.write.range_filter import write_key_range
from bkctl.storage.base import (
    NotFoundError,
    RandomReader,
    Storage,
    UnreadableFileError,
    end_to_fetch,
)
from bkctl.storage.scratch import append_iv, open_scratch
from bkctl.verify.files.file import Finding

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.repository.read.repaired_chain import Replacement

_CHUNK = 4 << 20
_MIN_CHUNK = 16 << 10
_QUEUED_PER_JOB = 2
DEFAULT_JOBS = 4


class FetchSettings(Struct, frozen=True):
    """How a restore transfers the backup's files.

    - `verify`: check the files.
    - `jobs`: the number of files to transfer concurrently.
    - `rate_limit`: the maximum bytes per second in total, regardless of the number of replicas.
    - `work_dir`: the directory for temporary files, such as repaired copies of corrupt files.
    - `has_default_jobs`: the user has not chosen `jobs`, so a restore into a cluster chooses.
    """

    verify: bool = True
    jobs: int = DEFAULT_JOBS
    rate_limit: int | None = None
    work_dir: Path | None = None
    has_default_jobs: bool = False


class PlannedFile(Struct, frozen=True):
    """A backup file that a restore or merge must fetch, and which of its keys are needed.

    - `number`: the file's position in the list of files to fetch.
    - `backup`: the name of its backup.
    - `object_name`: the file's name in the storage.
    - `part`: the range of user keys that is needed, or None if the entire file is needed.
    - `window`: the same range as `part`, encoded as RocksDB keys `[lower, upper)`.
    - `repaired`: a local copy of a damaged file's surviving records, to be read in its place.
    - `has_write_records`: whether its values are the write records of transactional data.
    """

    number: int
    backup: str
    object_name: str
    file: BackupFile
    family: str
    window: tuple[bytes, bytes] | None = None
    part: KeyRange | None = None
    repaired: Replacement | None = None
    has_write_records: bool = False

    @property
    def shown_name(self) -> str:
        """The file's name in messages."""
        return f"{self.backup}/{self.file.name}"

    @property
    def keys(self) -> KeyRange:
        """The range of raw user keys to take from the file."""
        return self.part or self.file.keys


def plan_parts(
    backup_dir: BackupDir, file: BackupFile, wanted: KeySet, number: int, *, is_raw: bool
) -> list[PlannedFile]:
    """Determine which key ranges of a backup file must be fetched to get the `wanted` keys.

    Return one entry per range in which the file overlaps these keys. The entries are numbered
    consecutively, starting at `number`.
    """
    file_keys = file.keys
    parts: list[PlannedFile] = []
    for keys in wanted.within(file_keys).ranges:
        window = None
        if keys != file_keys:
            bounds = EntryBounds(keys.start_key, keys.end_key, 0, MAX_TS, is_raw)
            window = (bounds.lower(), bounds.upper())
        parts.append(
            PlannedFile(
                number + len(parts),
                backup_dir.name,
                backup_dir.object_name(file.name),
                file,
                file_column_family(file),
                window,
                None if window is None else keys,
                has_write_records=not is_raw and file_column_family(file) == "write",
            )
        )
    return parts


class FetchMethod(StrEnum):
    """How a backup file was obtained, for example by download or by hard link."""

    LINKED = "linked"
    KEPT = "kept"
    FETCHED = "fetched"
    REWRITTEN = "rewritten"


class ReadyFile(Struct, frozen=True):
    """The result of fetching a backup file to the local disk.

    - `how`: the method used, such as a download or a hard link.
    - `path`: the local file; None if the backup file is corrupt or has no wanted keys.
    - `finding`: describes the corruption, if any.
    - `cipher`: the key of `path`, if it is an encrypted temporary file.
    """

    planned: PlannedFile
    how: FetchMethod
    path: Path | None
    finding: Finding | None = None
    cipher: Cipher | None = None


class FileFetcher:
    """Downloads or hard-links backup files into a local directory, for a restore.

    - `local_root`: the storage's directory if the storage is local.
    - `staging`: the directory that receives the files.
    - `verify`: check each file's SHA-256.
    - `cipher`: decrypts encrypted files.
    - `scratch`: encrypts the copies as temporary files. It excludes `local_files`.
    - `local_files`: copies from earlier restores, which are reused instead of downloaded.
    - `rate`: the limit in bytes per second, or None for no limit.
    - `take`: called with the byte count before each read, to enforce that limit.
    """

    def __init__(
        self,
        storage: Storage,
        local_root: Path | None,
        staging: Path,
        *,
        verify: bool,
        cipher: Cipher | None = None,
        scratch: Cipher | None = None,
        local_files: LocalFileCache | None = None,
        rate: int | None = None,
        take: Callable[[int], None] = lambda nbytes: None,
    ) -> None:
        assert scratch is None or local_files is None
        self._cipher, self._scratch = cipher, scratch
        self._local_files = local_files
        self._take, self._is_throttled = take, rate is not None
        # Use small chunks at low rates, to avoid bursts.
        self._chunk = _CHUNK if rate is None else max(_MIN_CHUNK, min(_CHUNK, rate // 8))
        self._storage = storage
        self._local_root = local_root
        self._plain_folders: dict[str, bool] = {}
        self._staging = staging
        self._verify = verify
        self._stopping = threading.Event()

    def fetch_all(self, files: Sequence[PlannedFile], jobs: int) -> Iterator[ReadyFile]:
        """Fetch backup files to the local disk, `jobs` at a time, and yield them in order.

        A corrupt file is yielded with its `finding` set. Raise StorageError if the storage fails.
        """
        threads = Threads(jobs, thread_name_prefix="fetch")
        pending: deque[Future[ReadyFile]] = deque()
        try:
            for planned in files:
                if len(pending) >= jobs * _QUEUED_PER_JOB:
                    yield heartbeat.result_of(pending.popleft())
                pending.append(threads.submit(self.fetch, planned))
            while pending:
                yield heartbeat.result_of(pending.popleft())
        finally:
            self._stopping.set()
            with heartbeat.waiting():
                threads.shutdown(wait=True, cancel_futures=True)

    def fetch(self, planned: PlannedFile) -> ReadyFile:
        """Fetch one backup file to the local disk, verify it, and trim it to the wanted keys."""
        path = self._staging / f"{planned.number:08d}.sst"
        try:
            how = self._link_or_copy(planned, path)
            cipher = None if how is FetchMethod.LINKED else self._scratch
            if planned.window is None:
                return ReadyFile(planned, how, path, cipher=cipher)
            part = path.with_suffix(".part")
            with open_scratch(path, cipher) as reader:
                written = write_key_range(
                    reader,
                    planned.shown_name,
                    part,
                    *planned.window,
                    self._check_stopping,
                    cipher=cipher,
                )
            path.unlink()
            if written is None:
                return ReadyFile(planned, FetchMethod.REWRITTEN, None)
            append_iv(part, written.cipher_iv)
            return ReadyFile(planned, FetchMethod.REWRITTEN, part, cipher=cipher)
        except NotFoundError:
            return self._damaged(planned, "is missing")
        except UnreadableFileError as e:
            return self._damaged(planned, e.FINDING)
        except CorruptionError as e:
            return self._damaged(planned, seen_from(e, planned.shown_name))
        except OSError as e:
            raise write_failure(
                path, "the local copy of a backup file cannot be written", e
            ) from None

    def _damaged(self, planned: PlannedFile, what: str) -> ReadyFile:
        (self._staging / f"{planned.number:08d}.sst").unlink(missing_ok=True)
        return ReadyFile(
            planned, FetchMethod.FETCHED, None, Finding(planned.shown_name, None, what)
        )

    def _link_or_copy(self, planned: PlannedFile, path: Path) -> FetchMethod:
        """Link or copy a file, and compare its size and hash with what backupmeta says."""
        file = planned.file
        if planned.repaired is not None:
            with planned.repaired.open() as reader:
                self._copy(reader, path, file)
            return FetchMethod.REWRITTEN
        if not file.cipher_iv and self._link(planned.object_name, path):
            _check_size(file, path.stat().st_size)
            if self._verify:
                _check_hash(file, self._hash_stored(planned.object_name))
            return FetchMethod.LINKED
        if self._local_files is not None and self._take_kept(self._local_files, file, path):
            return FetchMethod.KEPT
        end = 1 if self._is_throttled else end_to_fetch(file.size)
        with self._storage.open_end(planned.object_name, end, file.size) as reader:
            _check_size(file, reader.size)
            self._fetch_from(reader, planned, path)
        return FetchMethod.FETCHED

    def _take_kept(self, local_files: LocalFileCache, file: BackupFile, path: Path) -> bool:
        """Link a matching file from an earlier restore to `path`, and return True on success."""
        if local_files.take(file.sha256, path):
            if self._hash_file(path, self._encrypting(file)) == file.sha256:
                return True
            path.unlink()
            local_files.forget(file.sha256)
        older = local_files.older(file.sha256)
        if older is None or not _link_file(older, path):
            return False
        if not self._checks(file) or self._hash_file(path, self._encrypting(file)) == file.sha256:
            return True
        path.unlink()
        return False

    def _fetch_from(self, reader: RandomReader, planned: PlannedFile, path: Path) -> None:
        file = planned.file
        if self._local_files is None or not file.sha256:
            digest = self._copy(reader, path, file)
            if self._checks(file):
                _check_hash(file, digest)
            return
        partial_path = self._local_files.begin(file.sha256, planned.number)
        is_continued = exists(partial_path) and partial_path.stat().st_size > 0
        digest = self._copy(reader, partial_path, file)
        if is_continued and digest != file.sha256:
            partial_path.unlink()
            digest = self._copy(reader, partial_path, file)
        if self._checks(file) and digest != file.sha256:
            partial_path.unlink()
            _check_hash(file, digest)
        self._local_files.finish(file.sha256, partial_path)
        if not self._local_files.take(file.sha256, path):
            raise StorageError(
                f"{partial_path.parent}: the downloaded copy of {planned.shown_name} has "
                "disappeared; check whether another process removes files from this directory"
            )

    def _link(self, object_name: str, path: Path) -> bool:
        """Hard-link the object to `path`; return False if that is impossible or unsafe."""
        if self._local_root is None:
            return False
        folder, _, _ = object_name.rpartition("/")
        return self._has_no_symlinks(folder) and _link_file(self._local_root / object_name, path)

    def _has_no_symlinks(self, folder: str) -> bool:
        """Return whether the path of a directory in the local storage is free of symbolic links.

        The storage refuses to follow symbolic links, so hard-linking must not follow them either.
        """
        if folder not in self._plain_folders:
            root = os.path.realpath(self._local_root or "")
            real = os.path.realpath(os.path.join(root, folder))
            self._plain_folders[folder] = real == os.path.normpath(os.path.join(root, folder))
        return self._plain_folders[folder]

    def _hash_stored(self, object_name: str) -> bytes:
        """Return the SHA-256 of a linked file. The storage reads it, and so reports a bad disk."""
        digest = hashlib.sha256()
        with self._storage.open(object_name) as reader:
            for offset in range(0, reader.size, self._chunk):
                self._check_stopping()
                self._take(min(self._chunk, reader.size - offset))
                digest.update(reader.read_at(offset, self._chunk))
        return digest.digest()

    def _hash_file(self, path: Path, stored: Callable[[bytes], bytes]) -> bytes:
        """Return the SHA-256 of a local file, for comparison with the hash in backupmeta.

        For an encrypted backup, backupmeta has the hash of the ciphertext. Each chunk is therefore
        passed through `stored` before it is hashed, which encrypts it if necessary.
        """
        digest = hashlib.sha256()
        with path.open("rb", buffering=0) as file:
            while data := file.read(self._chunk):
                self._check_stopping()
                digest.update(stored(data))
        return digest.digest()

    def _encrypting(self, file: BackupFile) -> Callable[[bytes], bytes]:
        """Return a function that turns the file's plaintext, chunk by chunk, into stored bytes."""
        if not file.cipher_iv:
            return lambda data: data
        if self._cipher is None:
            raise UsageError(
                f"{file.name} is encrypted, and no key was specified; use --crypter.method "
                "and --crypter.key-file"
            )
        try:
            return self._cipher.of(file.key_check).at(file.cipher_iv, 0).update
        except ValueError as invalid_iv_error:
            raise CorruptionError(
                f"the file cannot be decrypted: backupmeta records bad data: {invalid_iv_error}"
            ) from None

    def _checks(self, file: BackupFile) -> bool:
        """Return whether to check a file's SHA-256. For an authenticated file, that is a must."""
        return self._verify or bool(file.chunk_tags)

    def _copy(self, reader: RandomReader, path: Path, file: BackupFile) -> bytes:
        """Download a backup file to `path`, resuming after any bytes that are already there.

        Return the SHA-256 of the file as it is stored in the backup. If it is not checked and the
        download starts at the beginning, the hash is not computed.
        """
        digest, encrypt = hashlib.sha256(), self._encrypting(file)
        with open(path, "ab+", buffering=0, opener=_private) as target:
            target.seek(0)
            resume_offset = 0
            while data := target.read(_CHUNK):
                self._check_stopping()
                digest.update(encrypt(data))
                resume_offset += len(data)
            reader.expect(resume_offset, resume_offset if self._is_throttled else reader.size)
            if self._checks(file) or resume_offset:
                reader = _Observed(reader, digest.update)
            # The copy is used only after its whole hash is checked, which covers every chunk.
            plain = plain_reader(reader, replace(file, chunk_tags=b""), self._cipher)
            iv, hidden = (b"", None) if self._scratch is None else self._scratch.begin_file()
            for offset in range(resume_offset, reader.size, self._chunk):
                self._check_stopping()
                self._take(min(self._chunk, reader.size - offset))
                data = plain.read_at(offset, self._chunk)
                _write_all(target.fileno(), data if hidden is None else hidden.update(data))
        append_iv(path, iv)
        return digest.digest()

    def _check_stopping(self) -> None:
        heartbeat.alive()
        if self._stopping.is_set():
            raise CancelledError(0)


class _Observed(RandomReader):
    """A reader that also passes the bytes that it reads to a function."""

    def __init__(self, reader: RandomReader, observe: Callable[[bytes], None]) -> None:
        self._reader, self._observe = reader, observe

    @property
    def size(self) -> int:
        return self._reader.size

    def read_at(self, offset: int, length: int) -> bytes:
        self._observe(data := self._reader.read_at(offset, length))
        return data


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, FILE_MODE)


def _check_size(file: BackupFile, size: int) -> None:
    if file.size and size != file.size:
        raise CorruptionError(
            f"the file has {size} bytes, backupmeta says {file.size}; it is truncated or was "
            "replaced"
        )


def _check_hash(file: BackupFile, digest: bytes) -> None:
    if file.sha256 and digest != file.sha256:
        raise CorruptionError("the file's SHA-256 does not match backupmeta")


def _link_file(source: Path, path: Path) -> bool:
    """Hard-link a regular file to `path`; return False if that is impossible or unsafe."""
    # RocksDB opens ingested files for writing in order to sync them, so they must be writable.
    if not os.access(source, os.W_OK):
        return False
    # A hard link shares the backup file's permissions, which may not let the group read it.
    if lets_group_read() and not source.stat().st_mode & stat.S_IRGRP:
        return False
    try:
        os.link(source, path, follow_symlinks=False)
    except OSError:
        return False
    if stat.S_ISREG(path.lstat().st_mode):
        return True
    path.unlink()
    return False


def _write_all(fd: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]
