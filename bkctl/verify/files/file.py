"""Verify the data files of a backup, by hash or record by record.

    sha256   the file's SHA-256 matches backupmeta
    deep     in addition, it is a valid SST file, its records are valid for a backup, their totals
             match backupmeta, and write records and default CF values match each other

The write CF file and the default CF file of a range are checked together. Each file is read once,
in chunks, with bounded memory.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import CorruptionError, seen_from
from bkctl.mvcc.check.entry_bounds import EntryBounds
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import plain_reader
from bkctl.repository.backup_dir.hashing_reader import HashingReader
from bkctl.repository.backupmeta.meta import ANY_TIME, COMMIT_SUM, BackupFile
from bkctl.sst.check.validation import BlockRecords
from bkctl.sst.check.verify import verify_sst
from bkctl.sst.format.corruption import DamageList
from bkctl.sst.format.properties import TableProperties
from bkctl.storage.base import (
    NotFoundError,
    RandomReader,
    UnreadableFileError,
    open_whole,
)
from bkctl.store.datadir.store_ident import API_V1, has_plain_keys
from bkctl.user_data import private

if TYPE_CHECKING:
    # Imported only for the deep level, because they load NumPy, which hashing does not need.
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.mvcc.check.backup_entries import EntryChecker, References
    from bkctl.mvcc.entries.accounting import Accounting

WRITE, DEFAULT = "write", "default"
WRONG_HASH = "the file's SHA-256 does not match backupmeta"
_CHUNK = 1 << 20

Advance = Callable[[int, int], None]
"""Called periodically with the records and bytes checked since the last call; raises to stop."""


class Finding(Struct, frozen=True):
    """One problem found in a backup file; `offset` is None if the position is unknown."""

    file: str
    offset: int | None
    what: str

    def __str__(self) -> str:
        place = self.file if self.offset is None else f"{self.file}: at offset {self.offset}"
        return f"{place}: {self.what}"


def group_files_by_range(files: Sequence[BackupFile], is_raw: bool) -> list[tuple[BackupFile, ...]]:
    """Group a backup's SST files by key range, and return the groups in key order.

    The files of a group, such as a write CF file and its default CF file, must be checked together.
    """
    ordered = sorted(files, key=lambda file: (file.start_key, file.end_key, file.cf, file.name))
    if is_raw:
        return [(file,) for file in ordered]
    pairs: dict[tuple[bytes, bytes, str], list[BackupFile]] = {}
    seen: Counter[tuple[bytes, bytes, str]] = Counter()
    for file in ordered:
        # A second file with the same column family and range is itself an error, and gets no
        # partner.
        number = seen[place := (file.start_key, file.end_key, file.cf)]
        seen[place] += 1
        pairs.setdefault(_pair_key(file, number), []).append(file)
    return [tuple(pair) for pair in pairs.values()]


def _pair_key(file: BackupFile, number: int) -> tuple[bytes, bytes, str]:
    alone = "" if file.cf in (WRITE, DEFAULT) else file.cf
    return file.start_key, file.end_key, f"{alone}{number}"


class PairCheck:
    """Verifies the SST files that cover one key range of a backup.

    These are usually a write CF file and a default CF file. `run` returns the problems found.
    `checked_bytes` counts the stored bytes that were read.
    """

    def __init__(
        self,
        backup_dir: BackupDir,
        files: Sequence[BackupFile],
        *,
        is_raw: bool,
        deep: bool,
        advance: Advance,
        cipher: Cipher | None = None,
        api_version: int = API_V1,
    ) -> None:
        self._backup_dir = backup_dir
        self._files = files
        self._is_raw, self._deep = is_raw, deep
        self._cipher = cipher
        self._api_version = api_version
        self._advance = advance
        self._references: dict[str, References] = {}
        self.findings: list[Finding] = []
        self.checked_bytes = 0

    def run(self) -> list[Finding]:
        """Verify the SST files of this key range, and return the problems found.

        Raise StorageError if the storage refuses a read, or cannot be reached.
        """
        for file in self._files:
            try:
                self._check_file(file)
            except NotFoundError:
                self._add_finding(file, "is missing")
            except UnreadableFileError as e:
                self._add_finding(file, e.FINDING)
        if self._deep and not self._is_raw and len(self._references) == len(self._files):
            self._check_references()
        return self.findings

    def _add_finding(self, file: BackupFile, what: str) -> None:
        self.findings.append(Finding(file.name, None, what))

    def _check_file(self, file: BackupFile) -> None:
        with open_whole(self._backup_dir.open_file, file.name, file.size) as reader:
            hashing = HashingReader(reader)
            if self._deep:
                self._check_plain(file, hashing)
            else:
                self._read_through(hashing)
            if not file.sha256:
                self._add_finding(file, "backupmeta has no SHA-256 for this file")
            elif hashing.digest() != file.sha256:
                self._add_finding(file, WRONG_HASH)
            self.checked_bytes += reader.size

    def _check_plain(self, file: BackupFile, reader: HashingReader) -> None:
        if file.cipher_iv and self._cipher is None:
            self._add_finding(file, "is encrypted, and cannot be checked without its key")
            return
        try:
            plain = plain_reader(reader, file, self._cipher)
        except CorruptionError as e:
            self._add_finding(file, seen_from(e, file.name))
        else:
            self._check_records(file, plain)

    def _read_through(self, reader: HashingReader) -> None:
        for offset in range(0, reader.size, _CHUNK):
            self._advance(0, len(reader.read_at(offset, _CHUNK)))

    def _check_records(self, file: BackupFile, reader: RandomReader) -> None:
        checker = self._checker(file)
        if checker is None:
            self._add_finding(
                file, f"column family {file.cf!a} is not valid in a transactional backup"
            )
            return
        problems = DamageList(file.name)
        found: list[TableProperties] = []
        on_records = partial(self._check_batch, checker, problems)
        damages = verify_sst(reader, file.name, on_records, found.append)
        damages += problems.all()
        self.findings += [Finding(file.name, damage.offset, damage.what) for damage in damages]
        self._references[file.cf] = checker.references
        if not damages:
            self._check_counts(file, checker.accounting)
            if found[0].user_u64(COMMIT_SUM) not in (None, checker.commit_sum):
                self._add_finding(file, "was written with wrong commit timestamps")

    def _check_batch(
        self, checker: EntryChecker, problems: DamageList, records: BlockRecords
    ) -> None:
        counted = checker.accounting
        kvs, plain_bytes = counted.total_kvs, counted.total_bytes
        for problem in checker.check(records.keys, records.values):
            problems.add(records.offset_of(problem.row), problem.what)
        self._advance(counted.total_kvs - kvs, counted.total_bytes - plain_bytes)

    def _checker(self, file: BackupFile) -> EntryChecker | None:
        from bkctl.mvcc.check.backup_entries import DefaultChecker, RawChecker, WriteChecker

        bounds = EntryBounds(
            file.start_key,
            file.end_key,
            file.start_version,
            file.end_version,
            has_plain_keys(self._is_raw, self._api_version),
            has_backdated=file.start_version == ANY_TIME,
        )
        if self._is_raw:
            return RawChecker(bounds, self._api_version)
        if file.cf == WRITE:
            return WriteChecker(bounds)
        return DefaultChecker(bounds) if file.cf == DEFAULT else None

    def _check_counts(self, file: BackupFile, counted: Accounting) -> None:
        if counted.total_kvs != file.total_kvs:
            self._add_finding(
                file, f"contains {counted.total_kvs} records, backupmeta says {file.total_kvs}"
            )
        if counted.total_bytes != file.total_bytes:
            self._add_finding(
                file,
                (
                    f"contains {counted.total_bytes} uncompressed bytes, backupmeta says "
                    f"{file.total_bytes}"
                ),
            )
        # Some versions of br do not record the checksum of raw files.
        is_recorded = file.crc64xor or not self._is_raw
        if is_recorded and counted.crc64xor != file.crc64xor:
            found, listed = (private(f"{each.crc64xor:016x}") for each in (counted, file))
            self._add_finding(file, f"has crc64xor {found}, backupmeta says {listed}")

    def _check_references(self) -> None:
        from bkctl.mvcc.check.backup_entries import References
        from bkctl.verify.files.references import unmatched_values

        nothing = References()
        wanted = self._references.get(WRITE, nothing)
        if wanted.agree(self._references.get(DEFAULT, nothing)):
            return
        by_family = {file.cf: file for file in self._files}
        for file_name, what in unmatched_values(
            self._backup_dir, by_family.get(WRITE), by_family.get(DEFAULT), self._cipher
        ):
            self.findings.append(Finding(file_name, None, what))
