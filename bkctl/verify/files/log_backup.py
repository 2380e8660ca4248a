"""Check the metadata and the data files of a br log backup."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from contextlib import nullcontext
from itertools import groupby, pairwise
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.tso import format_ts
from bkctl.errors import CorruptionError, StorageError, seen_from
from bkctl.mvcc.format.keys import MAX_TS, TS_SIZE, decode_ts
from bkctl.mvcc.format.write import parse_write
from bkctl.pitr.log.backup import AFTER_ALL_KEYS, LogBackup, read_log_meta
from bkctl.pitr.log.compactions import Compactions, LostLogRecords, list_subcompactions
from bkctl.pitr.log.damage import Bounds, LogSalvage, Missing
from bkctl.pitr.log.file_times import TimestampRange, times_of
from bkctl.pitr.log.ingested import CopiedFile
from bkctl.pitr.log.keys import NO_LOG_KEYS, LogKeys
from bkctl.pitr.log.metadata import LogPart, list_metadata, read_parts
from bkctl.pitr.log.migrations import Migrations, read_migrations
from bkctl.pitr.log.part_reader import DamagedLogError, PartReader, Records
from bkctl.pitr.log.restores import Restore, read_restores
from bkctl.pitr.log.seen_flushes import Flush, SeenFlushes, losses
from bkctl.pitr.log.unlisted import DataFile, data_file
from bkctl.pitr.replay.evidence.loss_signs import (
    DDL_JOB_TABLE,
    FIRST_TABLES,
    MOST_RECORDS,
    LossSign,
    SignFinder,
    no_flush,
)
from bkctl.pitr.replay.evidence.missing_stores import BaseStores, missing_store
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.hashing_reader import HashingReader
from bkctl.repository.backup_dir.own_files import LOG_DATA_FOLDER
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.catalog.checks import CheckRecords, log_subject
from bkctl.repository.catalog.logs.log_backup import (
    BASE,
    METADATA_FOLDER,
    LogRange,
    list_log_files,
    read_log_range,
    read_truncation,
)
from bkctl.storage.base import NotFoundError, Storage, UnreadableFileError
from bkctl.tidb.tablecodec import MAX_TABLE_ID, table_prefix
from bkctl.user_data import private_key
from bkctl.verify.files.file import Finding


class LogCheck(Struct):
    """The result of checking a br log backup; `range` is None if it cannot be determined.

    The range ends before the first damage. `vanished` are the `findings` about files that an
    earlier check saw. `unrecorded` is the error that kept the files' names from being remembered.
    `signs` are the `findings` that only suggest lost files, and `overruled` is a sign that is none.
    If the check `lacks_key`, it has only hashed the stored bytes, which show few signs.
    """

    range: LogRange | None = None
    files: int = 0
    files_read: int = 0
    checked_bytes: int = 0
    findings: list[Finding] = []
    notices: list[str] = []
    vanished: list[Finding] = []
    signs: list[Finding] = []
    unrecorded: str = ""
    overruled: LossSign | None = None
    lacks_key: bool = False


class _FileTimes(Struct, frozen=True):
    is_write: bool
    min_ts: int
    max_ts: int


class LogChecker:
    """Checks one log backup.

    The sizes of all data files are checked, and the SHA-256 of those that `reads` accepts. With
    `deep`, their records are also checked, and with `joins`, that every Put has its value.
    The names of the `.meta` files are compared with those in `records`, and added to them.
    Signs of lost files count from the time that `unchecked_after` returns, unless it `allows_gaps`.
    The log must have every store of the backup `last_base`.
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
        records: CheckRecords | None = None,
        unchecked_after: Callable[[LogBackup], int] = lambda log: log.range.start_ts,
        last_base: Callable[[LogBackup], BaseStores | None] = lambda log: None,
        allows_gaps: bool = False,
    ) -> None:
        self._unchecked_after, self._allows_gaps = unchecked_after, allows_gaps
        self._last_base = last_base
        self._records, self._flushes = records, list[Flush]()
        self._storage, self._backup_dir, self._keys = storage, backup_dir, keys
        self._reads, self._deep, self._joins, self._work_dir = reads, deep, joins, work_dir
        self._reader = PartReader(backup_dir, keys)
        self._found = LogCheck()
        self._table_ids = Counter[int]()  # with their numbers of records
        self._damaged_from = MAX_TS
        self._has_restores, self._missing_keys = False, set[str]()
        self._first_needed = 0  # The oldest start timestamp of a commit in the range.
        # The parts of each missing file, reduced to their times.
        self._absent: dict[str, list[_FileTimes]] = {}

    def run(self) -> LogCheck:
        """Run the checks and return their result.

        Raise UsageError if a needed key is missing or wrong or the format is unknown, and
        StorageError if the storage fails.
        """
        storage, backup_dir, found = self._storage, self._backup_dir, self._found
        try:
            migrations = read_migrations(storage, backup_dir)
            meta = read_log_meta(backup_dir)
            task_start_ts = meta.start_version
            times = read_log_range(storage, backup_dir, task_start_ts, migrations.truncated_to)
            self._first_needed = times.start_ts
            # TiKV writes a data file before its metadata, so this order is safe while it runs.
            names, listed_to = list_metadata(storage, backup_dir), times.end_ts
            unlisted = self._check_files(names, times, migrations)
            latest = read_migrations(storage, backup_dir)
            if max(read_truncation(backup_dir), latest.truncated_to) > times.start_ts:
                times = read_log_range(storage, backup_dir, task_start_ts, latest.truncated_to)
        except CorruptionError as e:
            self._report(META_NAME, e)
            return found
        if self._records is not None:
            seen = SeenFlushes(self._records, log_subject(meta.cluster_id, task_start_ts))
            self._check_seen(seen, names, replace(times, end_ts=listed_to), latest)
        self._check_restores(times, migrations)
        self._report_absent(times)
        if unlisted:
            self._check_unlisted(unlisted, times)
        if self._joins and not found.findings:
            self._check_values(times)
        if not found.findings:
            self._check_signs()
        found.range = replace(
            times, end_ts=max(times.start_ts, min(times.end_ts, self._damaged_from - 1))
        )
        found.notices.insert(0, self._describe(times, found.range.end_ts))
        return found

    def _describe(self, times: LogRange, intact_to: int) -> str:
        found = self._found
        why = " (truncated there)" if times.is_truncated else ""
        text = f"br log backup from {format_ts(times.start_ts)}{why} to {format_ts(times.end_ts)}"
        if found.findings:
            after = f" after {format_ts(intact_to)}" if intact_to > times.start_ts else ""
            return f"{text}; it is damaged{after}, so not all of this range is usable"
        if times.start_ts == times.end_ts:
            return f"{text}; its checkpoint has not advanced, so it has no changes yet"
        if found.files_read < found.files:
            return f"{text}; not all of its data files were read"
        if found.lacks_key:
            return f"{text}; only the hashes of its data files were checked"
        return (
            f"{text}; any time in this range can be restored from an earlier backup that also "
            f"ends in it, except for {'restored tables, ' if self._has_restores else ''}indexes "
            "and rows that were ingested after that backup"
        )

    def _check_seen(
        self, seen: SeenFlushes, names: dict[str, int], log: LogRange, migrations: Migrations
    ) -> None:
        """Report the `.meta` files that an earlier check saw, and remember the present ones."""
        for each in losses(seen.absent(_commit_times(log), names), log, migrations):
            self._add(each.name, each.describe(log), each.times.first)
            self._found.vanished.append(self._found.findings[-1])
        try:
            seen.update(self._flushes, log, migrations)
        except StorageError as e:
            self._found.unrecorded = str(e)

    def _check_files(
        self, names: dict[str, int], times: LogRange, migrations: Migrations
    ) -> list[DataFile]:
        """Check the log data files that `.meta` files list, and return the unlisted data files."""
        sizes = list_log_files(self._storage, self._backup_dir, LOG_DATA_FOLDER)
        seen: set[str] = set()
        for name in names:
            try:
                listed = read_parts(self._backup_dir, name)
            except NotFoundError:
                continue  # A truncation has removed it; otherwise its data files are unlisted.
            except CorruptionError as e:
                self._report(name, e, times_of(name).first)
                continue
            if listed:
                self._flushes.append(Flush.of(name, listed))
            for part in listed:
                self._table_ids[part.info.table_id] += part.info.number_of_entries
                if part.is_write and part.info.max_ts > times.start_ts:
                    self._first_needed = min(self._first_needed, part.info.min_start_ts)
            for path, of_file in groupby(listed, lambda part: part.path):
                if path in seen:
                    continue
                seen.add(path)
                if (size := sizes.pop(path, None)) is None:
                    self._note_absent(list(of_file))
                else:
                    self._found.files += 1
                    self._check_file(list(of_file), size)
        self._check_compactions(times, migrations, list(names), sizes)
        return [file for path, size in sizes.items() if (file := data_file(path, size))]

    def _check_compactions(
        self, log: LogRange, migrations: Migrations, names: list[str], sizes: dict[str, int]
    ) -> None:
        """Check the SST files into which br has compacted log data files, which they replace."""
        storage, backup_dir, times = self._storage, self._backup_dir, _commit_times(log)
        compactions = Compactions(storage, backup_dir, migrations, names, log.start_ts)
        first = self._first_needed if log.is_truncated else 0
        for part in compactions.new_parts(TimestampRange(first, MAX_TS)):
            self._table_ids[part.info.table_id] += MOST_RECORDS + 1
            if (size := sizes.get(part.path)) is None:
                self._note_absent([part])
            else:
                self._found.files += 1
                self._check_file([part], size)
        for path in list(filter(compactions.replaces, self._absent)):
            del self._absent[path]
        compactions.check_not_merged()
        for hole in compactions.holes(times):
            self._add(hole.name, hole.describe(log), hole.times.first)
        for each in migrations.compactions:
            if each.migration == BASE or not each.times.overlaps(times):
                continue
            if problem := list_subcompactions(storage, backup_dir, each)[1]:
                self._found.notices.append(
                    f"{each.folder} {problem}; br restore point needs them, and so does bkctl once "
                    "br has deleted the original data files"
                )

    def _check_restores(self, log: LogRange, migrations: Migrations) -> None:
        for each in read_restores(self._storage, self._backup_dir, migrations.restores):
            if not each.times.overlaps(_commit_times(log)):
                continue
            if each.problem:
                what = LostLogRecords(each.name, each.problem, each.times).describe(log)
                self._add(each.name, what, each.times.first)
                continue
            has_files = not each.is_point and each.times.last <= log.end_ts
            if has_files:
                self._check_ingested(each)
            self._has_restores |= not has_files
            ids, last = sorted(each.table_ids), each.times.last
            end = "did not finish" if last == MAX_TS else f"finished at {format_ts(last)}"
            state = (
                "have their files in the log" if has_files else "need a base backup from after it"
            )
            self._found.notices.append(
                f"a {each.command} began at {format_ts(each.times.first)} and {end}; the tables "
                f"and partitions that it loaded ({len(ids):,}, IDs {min(ids, default=0)} to "
                f"{max(ids, default=0)}) {state}"
            )
        self._found.notices += (
            "only the hashes of a restore's encrypted files were checked; reading them needs the "
            f"backups' key with the fingerprint {each}, as --crypter.key-file"
            for each in sorted(self._missing_keys)
        )

    def _check_ingested(self, restore: Restore) -> None:
        """Check the SST files that a finished restore has copied into the log."""
        found, checked = self._found, set[str]()
        for file in restore.files:
            before = len(found.findings)
            for copy in (each for each in (file.writes, *file.values) if each.name not in checked):
                checked.add(copy.name)
                found.files += 1
                if problem := self._problem_of(copy):
                    self._add(copy.name, problem, restore.times.last)
            if self._deep and len(found.findings) == before and self._reads(file.writes.name):
                try:
                    deque(file.batches(self._backup_dir, file.keys), maxlen=0)
                except DamagedLogError as e:
                    self._add(e.path, e.what, restore.times.last)

    def _problem_of(self, file: CopiedFile) -> str:
        stored = self._storage.stat(self._backup_dir.object_name(file.name))
        if stored is None:
            return "is missing"
        if file.size and stored.size != file.size:
            return f"has {stored.size} bytes, not {file.size}"
        if not self._reads(file.name):
            return ""
        self._found.files_read += 1
        self._found.checked_bytes += stored.size
        log = self._backup_dir
        if lacks_key := bool(file.key_check) and not (self._deep or file.cipher(log)):
            self._missing_keys.add(file.key_check)
        try:
            with nullcontext() if lacks_key else file.opened(log), log.open_file(file.name) as data:
                if HashingReader(data).digest() != file.sha256:
                    return "is corrupt: its SHA-256 does not match the metadata"
        except NotFoundError:
            return "is missing"
        except DamagedLogError as e:
            return e.what
        except UnreadableFileError as e:
            return e.FINDING
        return ""

    def _note_absent(self, parts: list[LogPart]) -> None:
        self._absent[parts[0].path] = [
            _FileTimes(part.is_write, part.info.min_ts, part.info.max_ts) for part in parts
        ]

    def _report_absent(self, times: LogRange) -> None:
        """Report the log data files that a `.meta` file lists but that do not exist.

        Files that are not needed after a truncation of the log are not reported, because a
        truncation can delete data files before their `.meta` files.
        """
        for path, parts in self._absent.items():
            needed = [
                part
                for part in parts
                if not times.is_truncated
                or part.max_ts >= (times.start_ts if part.is_write else self._first_needed)
            ]
            if needed:
                self._found.files += 1
                self._add(path, "is missing", min(part.min_ts for part in needed))

    def _check_unlisted(self, files: list[DataFile], times: LogRange) -> None:
        """Report the unlisted data `files` that a restore needs, which suggests a lost `.meta`.

        A file is needed if it has a commit, or a committed value, that no listed file has.
        """
        log = LogBackup(self._storage, self._backup_dir, self._keys)
        # Damage to the listed files is reported already.
        check = log.salvaging(LogSalvage()).damage_check(self._work_dir)
        bounds = Bounds(times.start_ts + 1, times.end_ts, b"", AFTER_ALL_KEYS)
        older = replace(bounds, min_ts=self._first_needed)
        harmless = len(files)
        for unlisted in log.unlisted.examine(filter(older.of_file, files)):
            lost = list(check.missing([unlisted], bounds))
            if not lost:
                values = check.missing([unlisted], older, is_write=False)
                lost = [each for each in values if self._is_committed(log, each)]
            if lost:
                first = min(lost, key=lambda each: each.ts)
                self._add(first.path, f"{first.what}; a .meta file may be lost", first.ts)
                harmless -= 1
        if harmless:
            self._found.notices.append(
                f"data files that no metadata lists, but that no time in the range needs, were "
                f"ignored ({harmless:,}); a running or interrupted flush leaves such files"
            )

    def _is_committed(self, log: LogBackup, values: Missing) -> bool:
        """Return whether a commit in the log needs a default CF value from an unlisted data file.

        `values` has the key range and the timestamp of the values that no listed file has.
        """
        salvage, keys, times = LogSalvage(), values.keys, log.range
        after_ts = max(times.start_ts, values.ts)
        view = log.salvaging(salvage)
        for _ in view.versions(
            after_ts, times.end_ts, keys.start_key, keys.end_key, self._work_dir
        ):
            pass
        return salvage.has_spare_values

    def _check_file(self, parts: list[LogPart], size: int) -> None:
        path, recorded, found = parts[0].path, parts[0].file_size, self._found
        min_ts = min(part.info.min_ts for part in parts)
        if recorded and size != recorded:
            self._add(path, f"has {size} bytes, not {recorded}", min_ts)
            return
        if not self._reads(path):
            return
        found.files_read += 1
        found.checked_bytes += size
        has_no_key = self._keys == NO_LOG_KEYS and not self._deep
        try:
            if has_no_key and all(part.info.encryption.checksum for part in parts):
                found.lacks_key = True
                for part in parts:
                    self._reader.check_stored(part)
                return
            for part, records in self._reader.read(parts):
                if self._deep:
                    _check_records(part, records)
        except DamagedLogError as e:
            if self._storage.stat(self._backup_dir.object_name(path)) is None:
                found.files, found.files_read = found.files - 1, found.files_read - 1
                self._note_absent(parts)
            else:
                self._add(path, e.what, min_ts)
        except UnreadableFileError as e:
            self._add(path, e.FINDING, min_ts)
        except CorruptionError as e:
            self._report(path, e, min_ts)

    def _check_signs(self) -> None:
        """Report a sign of lost flushes. Most need the records of TiDB's small tables."""
        log, found = LogBackup(self._storage, self._backup_dir, self._keys), self._found
        small = [id for id, count in self._table_ids.items() if id > 0 and count <= MOST_RECORDS]
        base = self._last_base(log)
        sign = None if found.files else no_flush(log)
        if sign is None and base is not None:
            sign = missing_store(log, base)
        if sign is None and found.files and found.files_read == found.files and not found.lacks_key:
            log.index.only_tables = {0, DDL_JOB_TABLE, *FIRST_TABLES, *small}
            window = LogWindow(log, self._unchecked_after(log), log.range.end_ts, self._work_dir)
            settings = [id for id in FIRST_TABLES if id in self._table_ids]
            sign = SignFinder(window, lambda: settings).first(keys_of_ids(small))
        if sign is not None and self._allows_gaps:
            found.overruled = sign
        elif sign is not None:
            advice = "Put them back, or take a new backup; --allow-gaps overrules this"
            self._add(METADATA_FOLDER, f"{sign}. {advice}", sign.after_ts + 1)
            found.signs = found.findings[-1:]

    def _check_values(self, times: LogRange) -> None:
        """Report Put records in the log backup whose default CF value is missing.

        The log is read one table at a time, which limits the size of temporary files.
        """
        log = LogBackup(self._storage, self._backup_dir, self._keys)
        starts = [table_prefix(id) for id in sorted(self._table_ids) if 0 < id <= MAX_TABLE_ID]
        for start, end in pairwise([b"", *starts, b""]):
            try:
                for _ in log.versions(times.start_ts, times.end_ts, start, end, self._work_dir):
                    pass
            except CorruptionError as e:
                self._report(LOG_DATA_FOLDER, e)

    def _report(self, name: str, error: CorruptionError, min_ts: int = 0) -> None:
        what = seen_from(error, self._backup_dir.where, name)
        self._add(name, what, min_ts)

    def _add(self, name: str, what: str, min_ts: int) -> None:
        self._found.findings.append(Finding(name, None, what))
        self._damaged_from = min(self._damaged_from, min_ts)


def _commit_times(log: LogRange) -> TimestampRange:
    return TimestampRange(log.start_ts + 1, log.end_ts)


def _check_records(part: LogPart, records: Records) -> None:
    """Raise CorruptionError if a log record is outside the key or time bounds in its metadata.

    `part` is the section of a data file that holds `records`. Readers skip sections by these
    bounds, so they would miss such a record.
    """
    info, has_writes = part.info, part.is_write and part.adds_versions
    for key, value in records:
        is_within = (
            info.min_ts <= decode_ts(key[-TS_SIZE:]) <= info.max_ts
            and (not info.end_key or info.start_key <= key <= info.end_key)
            and not (has_writes and value and parse_write(value).start_ts < info.min_start_ts)
        )
        if not is_within:
            raise CorruptionError(
                f"the record with key {private_key(key)} is outside the keys or times that the "
                f"metadata gives for the part at byte {info.range_offset}"
            )
