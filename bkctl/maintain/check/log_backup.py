"""Check the metadata and the data files of a br log backup."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import groupby, pairwise
from pathlib import Path

from msgspec import Struct

from bkctl.codec.tso import format_ts
from bkctl.errors import CorruptionError
from bkctl.maintain.check.file import Finding
from bkctl.mvcc.format.keys import TS_SIZE, decode_ts
from bkctl.mvcc.format.write import parse_write
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.own_files import LOG_DATA_FOLDER
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.catalog.log_backup import LogRange, list_log_files, read_log_range
from bkctl.repository.log.backup import LogBackup, read_log_meta
from bkctl.repository.log.keys import NO_LOG_KEYS, LogKeys
from bkctl.repository.log.metadata import Part, list_metadata, read_migrations, read_parts
from bkctl.repository.log.part_reader import DamagedLogError, PartReader, Records
from bkctl.storage.base import Storage
from bkctl.tidb.tablecodec import MAX_TABLE_ID, table_prefix


class LogCheck(Struct):
    """The result of checking a br log backup; `range` is None if it cannot be determined."""

    range: LogRange | None = None
    files: int = 0
    files_read: int = 0
    checked_bytes: int = 0
    findings: list[Finding] = []
    notices: list[str] = []


class LogChecker:
    """Checks one log backup.

    The sizes of all data files are checked, and the SHA-256 of those that `reads` accepts. With
    `deep`, their records are also checked, and with `joins`, that every Put has its value.
    """

    def __init__(
        self,
        storage: Storage,
        backup_dir: BackupDir,
        keys: LogKeys,
        reads: Callable[[str], bool],
        *,
        deep: bool,
        joins: bool,
        work_dir: Path | None = None,
    ) -> None:
        self._storage, self._backup_dir, self._keys = storage, backup_dir, keys
        self._reads, self._deep, self._joins, self._work_dir = reads, deep, joins, work_dir
        self._reader = PartReader(backup_dir, keys)
        self._found = LogCheck()
        self._table_ids: set[int] = set()

    def run(self) -> LogCheck:
        """Run the checks and return their result.

        Raise UsageError if a needed key is missing or wrong, and StorageError if the storage fails.
        """
        storage, backup_dir, found = self._storage, self._backup_dir, self._found
        try:
            migrations = read_migrations(storage, backup_dir)
            start_ts = max(read_log_meta(backup_dir).start_version, migrations.truncated_to)
            found.range = times = read_log_range(storage, backup_dir, start_ts)
        except CorruptionError as e:
            self._report(META_NAME, e)
            return found
        found.notices.append(
            f"br log backup from {format_ts(times.start_ts)} to {format_ts(times.end_ts)}; any "
            "time in this range can be restored from an earlier backup that also ends in it"
        )
        if migrations.unsupported:
            found.notices.append(
                f"{migrations.unsupported}, so only br can restore from this log backup, and "
                "missing data files and values cannot be detected"
            )
        self._check_files(may_lack_files=bool(migrations.unsupported))
        if self._joins and not found.findings and not migrations.unsupported:
            self._check_values(times)
        return found

    def _check_files(self, *, may_lack_files: bool) -> None:
        # TiKV writes a data file before its metadata, so this order is safe while the task runs.
        names = list_metadata(self._storage, self._backup_dir)
        sizes = list_log_files(self._storage, self._backup_dir, LOG_DATA_FOLDER)
        for name in names:
            try:
                listed = read_parts(self._backup_dir, name)
            except CorruptionError as e:
                self._report(name, e)
                continue
            self._table_ids.update(part.info.table_id for part in listed)
            for path, of_file in groupby(listed, lambda part: part.path):
                self._found.files += 1
                size = sizes.pop(path, None)
                if size is not None:
                    self._check_file(list(of_file), size)
                elif not may_lack_files:
                    self._found.findings.append(Finding(path, None, "is missing"))
        if not self._found.findings:
            self._note_unlisted(sizes)

    def _note_unlisted(self, names: Iterable[str]) -> None:
        if unlisted := [name for name in names if name.endswith(".log")]:
            self._found.notices.append(
                f"data files that no metadata lists were ignored ({len(unlisted):,}, such as "
                f"{min(unlisted)}); a running or interrupted flush leaves such files, but so does "
                "the loss of a .meta file"
            )

    def _check_file(self, parts: list[Part], size: int) -> None:
        path, recorded, found = parts[0].path, parts[0].file_size, self._found
        if recorded and size != recorded:
            found.findings.append(Finding(path, None, f"has {size} bytes, not {recorded}"))
            return
        if not self._reads(path):
            return
        found.files_read += 1
        found.checked_bytes += size
        has_no_key = self._keys == NO_LOG_KEYS and not self._deep
        try:
            if has_no_key and all(part.info.encryption.checksum for part in parts):
                for part in parts:
                    self._reader.check_stored(part)
                return
            for part, records in self._reader.read(parts):
                if self._deep:
                    _check_records(part, records)
        except DamagedLogError as e:
            found.findings.append(Finding(path, None, e.what))
        except CorruptionError as e:
            self._report(path, e)

    def _check_values(self, times: LogRange) -> None:
        """Read all versions, one table at a time, which limits the size of temporary files."""
        log = LogBackup(self._storage, self._backup_dir, self._keys)
        starts = [table_prefix(id) for id in sorted(self._table_ids) if 0 < id <= MAX_TABLE_ID]
        for start, end in pairwise([b"", *starts, b""]):
            try:
                for _ in log.versions(times.start_ts, times.end_ts, start, end, self._work_dir):
                    pass
            except CorruptionError as e:
                self._report(LOG_DATA_FOLDER, e)

    def _report(self, name: str, error: CorruptionError) -> None:
        what = str(error).removeprefix(f"{self._backup_dir.where}: ").removeprefix(f"{name}: ")
        self._found.findings.append(Finding(name, None, what))


def _check_records(part: Part, records: Records) -> None:
    """Raise CorruptionError if a record is outside the bounds by which readers skip parts."""
    info, has_writes = part.info, part.is_write and part.adds_versions
    for key, value in records:
        is_within = (
            info.min_ts <= decode_ts(key[-TS_SIZE:]) <= info.max_ts
            and (not info.end_key or info.start_key <= key <= info.end_key)
            and not (has_writes and value and parse_write(value).start_ts < info.min_start_ts)
        )
        if not is_within:
            raise CorruptionError(
                f"the record with key {key.hex().upper()} is outside the keys or times that the "
                f"metadata gives for the part at byte {info.range_offset}"
            )
