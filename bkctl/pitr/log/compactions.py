"""Read a log compaction's SST files in place of the original log data that br has deleted.

    v1/compactions/NAME/metas/*.cmeta    the subcompactions: their source parts and SST files
    v1/compactions/NAME/outputs/*.sst    all records of the sources, sorted, without duplicates

`tikv-ctl compact-log-backup` deletes nothing, so the original data is read until br has merged the
compaction into `v1/migrations/BASE`, or a source file is gone. TiDB's meta keys are never
compacted.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from functools import cached_property, reduce
from operator import xor

from msgspec import Struct

from bkctl.codec.proto.log_backup_pb2 import (
    DataFileInfo,
    LogFileSubcompaction,
    LogFileSubcompactions,
)
from bkctl.errors import CorruptionError, StorageError
from bkctl.pitr.log.file_times import ALL_TIMES, TimestampRange, span_of, times_of
from bkctl.pitr.log.metadata import LogPart, is_log_path, is_valid, read_parts, read_whole
from bkctl.pitr.log.migrations import Compaction, Edit, Migrations
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.own_files import LOG_DATA_FOLDER
from bkctl.repository.backupmeta.proto_fields import parsed
from bkctl.repository.catalog.logs.log_backup import BASE, LogRange, list_log_files
from bkctl.storage.base import Storage, map_concurrently

COMPACTIONS_FOLDER = f"{LOG_DATA_FOLDER}/compactions"
_HASH_IN_NAME = re.compile(r"/[0-9A-F]{16}_[0-9A-F]{16}_([0-9A-F]{16})_[\d_]+\.cmeta$", re.I)
_FILES_AT_A_TIME, _SAMPLES = 32, 16


class LostLogRecords(Struct, frozen=True):
    """A time range `times` in which a log backup has lost records.

    `problem` says what is wrong with the file `name`. The records may belong to any table and, if
    `has_schemas` is set, to TiDB's meta keys.
    """

    name: str
    problem: str
    times: TimestampRange
    has_schemas: bool = False

    def describe(self, log: LogRange) -> str:
        """Return a message that states the loss and which times of the log remain usable."""
        first, last = max(self.times.first, log.start_ts + 1), min(self.times.last, log.end_ts)
        usable = [LogRange(log.start_ts, first - 1), LogRange(last, log.end_ts)]
        ranges = " and ".join(each.describe() for each in usable if each.start_ts < each.end_ts)
        lost = f"{self.problem}, so changes from {LogRange(first, last).describe()} may be missing"
        if not ranges:
            return lost
        return f"{lost}; with a base backup from the same range, it leaves usable {ranges}"


class Compactions:
    """Tracks which log data files br has deleted, and which compacted SST files replace them.

    `metadata` names the log's `.meta` files, and `start_ts` is the start of the log.
    """

    def __init__(
        self,
        storage: Storage,
        backup_dir: BackupDir,
        migrations: Migrations,
        metadata: Iterable[str],
        start_ts: int,
    ) -> None:
        self._storage, self._backup_dir = storage, backup_dir
        self._migrations, self._start_ts = migrations, start_ts
        self._metadata = {each.meta for each in migrations.edits}.intersection(metadata)
        self._deletable = {path for each in migrations.edits for path in each.files}
        self._unchecked, self._unopened = list(migrations.edits), list(migrations.compactions)
        self._begun = {BASE}
        self._unread: dict[str, TimestampRange] = {}
        self._complete: list[Compaction] = []
        self._replaced: set[str] = set()
        self._holes: list[LostLogRecords] = []
        self._folders: dict[str, Collection[str]] = {}

    def new_parts(self, times: TimestampRange) -> Iterator[LogPart]:
        """Yield the compacted SST files needed to read `times` that no earlier call has yielded."""
        edits = [each for each in self._unchecked if each.times.overlaps(times)]
        self._unchecked = [each for each in self._unchecked if not each.times.overlaps(times)]
        executed = [each for each in edits if self._was_executed(each)]
        self._begun.update(each.migration for each in executed)
        wider = span_of([times, *(each.times for each in executed)])
        for compaction in [each for each in self._unopened if self._is_needed(each, wider)]:
            self._unopened.remove(compaction)
            self._open(compaction)
        self._holes += filter(None, map(self._hole_of, executed))
        names = [name for name, own in self._unread.items() if own.overlaps(times)]
        for first in range(0, len(names), _FILES_AT_A_TIME):
            batch = names[first : first + _FILES_AT_A_TIME]
            for name, found in zip(batch, map_concurrently(self._read, batch), strict=True):
                del self._unread[name]
                for each in found:
                    sources = (source.path for source in each.meta.sources)
                    self._replaced.update(self._deletable.intersection(sources))
                    yield from sst_parts(each)

    def replaces(self, path: str) -> bool:
        """Return whether the data file `path` is deleted, and compacted SST files replace it.

        Only the SST files that `new_parts` has yielded so far are considered.
        """
        return path in self._replaced and not self._exists(path)

    def holes(self, times: TimestampRange) -> list[LostLogRecords]:
        """Return the losses in `times` where br deleted log data that no compaction has copied.

        Call `new_parts` for `times` first.
        """
        return [each for each in (*self._holes, *self._lost_base) if each.times.overlaps(times)]

    def check_not_merged(self) -> None:
        """Raise StorageError if br has merged migrations since the log's metadata was read."""
        if self._storage.stat(self._backup_dir.object_name(BASE)) != self._migrations.base:
            raise StorageError(
                f"{self._backup_dir.where}: br is removing compacted files from the log backup; "
                "repeat the command"
            )

    def _was_executed(self, edit: Edit) -> bool:
        return edit.meta not in self._metadata or not all(map(self._exists, edit.files))

    def _is_needed(self, compaction: Compaction, times: TimestampRange) -> bool:
        return compaction.migration in self._begun and compaction.times.overlaps(times)

    def _open(self, compaction: Compaction) -> None:
        names, problem = list_subcompactions(self._storage, self._backup_dir, compaction)
        self._unread |= {name: times_of(name) & compaction.times for name in names}
        if not problem:
            self._complete.append(compaction)
        elif compaction.migration == BASE:
            self._holes.append(LostLogRecords(compaction.folder or BASE, problem, compaction.times))

    def _hole_of(self, edit: Edit) -> LostLogRecords | None:
        """Describe the loss if `edit` deleted log data that no compaction has; else return None."""
        if any(each.times.overlaps(edit.times) for each in self._complete):
            return None
        if edit.meta in self._metadata:
            listed = {part.path for part in read_parts(self._backup_dir, edit.meta)}
            if all(path in listed or self._exists(path) for path in edit.files):
                return None
        compactions = self._migrations.compactions
        is_compacted = any(each.migration == edit.migration for each in compactions)
        problem = f"has removed data of {edit.meta}, and no complete compaction has its records"
        return LostLogRecords(edit.migration, problem, edit.times, has_schemas=not is_compacted)

    def _read(self, name: str) -> list[LogFileSubcompaction]:
        try:
            return read_subcompactions(self._backup_dir, name)
        except CorruptionError:
            self._holes.append(LostLogRecords(name, "is corrupt", self._unread[name]))
            return []

    @cached_property
    def _lost_base(self) -> list[LostLogRecords]:
        """The losses of log data that a missing `v1/migrations/BASE` file implies.

        The sign is a compaction that no migration mentions and whose source files are gone. A
        running or interrupted compaction has no migration either, but its source files exist.
        """
        if self._migrations.base and self._migrations.base.size:
            return []
        known = {each.folder for each in self._migrations.compactions}
        holes = []
        for name in self._storage.list_folders(self._backup_dir.object_name(COMPACTIONS_FOLDER)):
            if (folder := f"{COMPACTIONS_FOLDER}/{name}/metas") in known:
                continue
            names = sorted(_list(self._storage, self._backup_dir, folder), reverse=True)
            if any(map(self._lacks_sources, names[:: len(names) // _SAMPLES + 1])):
                problem = f"is missing, although br has deleted the sources of {folder}"
                # It may also have had a truncation point.
                holes.append(
                    LostLogRecords(
                        BASE, problem, TimestampRange(0, span_of(map(times_of, names)).last)
                    )
                )
        return holes

    def _lacks_sources(self, name: str) -> bool:
        try:
            found = read_subcompactions(self._backup_dir, name)
        except CorruptionError:
            return False  # An interrupted compaction can leave a truncated file.
        return any(
            times_of(path).first > self._start_ts
            and path not in self._deletable
            and not self._exists(path)
            for each in found
            for path in (source.path for source in each.meta.sources)
        )

    def _exists(self, path: str) -> bool:
        folder = path.rpartition("/")[0]
        if folder not in self._folders:
            is_safe = is_log_path(folder)
            listed = list_log_files(self._storage, self._backup_dir, folder) if is_safe else {}
            self._folders[folder] = set(listed)
        return path in self._folders[folder]


def list_subcompactions(
    storage: Storage, backup_dir: BackupDir, compaction: Compaction
) -> tuple[list[str], str]:
    """Return the names of a compaction's `.cmeta` files, and a message if some are missing.

    The message is "" if the files match the size or hash that the migration records.
    """
    sizes = _list(storage, backup_dir, compaction.folder)
    hashes = [int(match[1], 16) for match in map(_HASH_IN_NAME.search, sizes) if match]
    if compaction.size:
        is_complete = sum(sizes.values()) == compaction.size
    elif compaction.hash:
        is_complete = len(hashes) == len(sizes) and reduce(xor, hashes, 0) == compaction.hash
    else:
        is_complete = bool(sizes)
    problem = f"does not have the .cmeta files that the compaction in {compaction.migration} wrote"
    return list(sizes), "" if is_complete else problem


def _list(storage: Storage, backup_dir: BackupDir, folder: str) -> dict[str, int]:
    listed = list_log_files(storage, backup_dir, folder) if is_log_path(folder) else {}
    return {name: size for name, size in listed.items() if name.endswith(".cmeta")}


def read_subcompactions(backup_dir: BackupDir, name: str) -> list[LogFileSubcompaction]:
    """Return the content of a `.cmeta` file; raise CorruptionError if it is corrupt."""
    where = f"{backup_dir.where}: {name}"
    found = list(parsed(LogFileSubcompactions, read_whole(backup_dir, name), where).subcompactions)
    times = span_of(
        TimestampRange(each.meta.input_min_ts, each.meta.input_max_ts) for each in found
    )
    is_intact = times_of(name) in (times, ALL_TIMES) and all(
        each.sst_outputs and all(part.is_sst and is_valid(part) for part in sst_parts(each))
        for each in found
    )
    if not (found and is_intact):
        raise CorruptionError(f"{where}: the file is truncated or corrupt")
    return found


def sst_parts(subcompaction: LogFileSubcompaction) -> Iterator[LogPart]:
    """Yield a `LogPart` for each SST file of a subcompaction, so that it is read like log data.

    TiKV 8.5 does not store whether the source files put or delete records. All SST files are
    treated as puts, which is safe: a delete has an empty value, and readers skip such records.
    """
    meta = subcompaction.meta
    for file in subcompaction.sst_outputs:
        info = DataFileInfo(
            sha256=file.sha256,
            min_ts=meta.input_min_ts,
            max_ts=meta.input_max_ts,
            start_key=meta.min_key,
            end_key=meta.max_key,
            cf=meta.cf,
            type=1,
            table_id=meta.table_id,
            length=file.size,
        )
        yield LogPart(file.name, file.size, info)
