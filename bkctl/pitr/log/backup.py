"""Open a br log backup, and read the versions that were committed in a range of keys and times."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterator, Set
from contextlib import contextmanager
from copy import copy
from functools import cached_property, partial
from itertools import chain, islice
from pathlib import Path

from msgspec.structs import astuple, replace

from bkctl.codec.memcomparable import decode, encode
from bkctl.codec.tso import compose, describe_ts
from bkctl.errors import CorruptionError, DamagedBackupError, StorageError, UsageError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import MAX_TS, TS_SIZE, decode_ts, encode_ts
from bkctl.pitr.log.compactions import Compactions, LostLogRecords
from bkctl.pitr.log.damage import Bounds, DamageCheck, LogSalvage
from bkctl.pitr.log.file_times import ALL_TIMES, TimestampRange, end_of
from bkctl.pitr.log.ingested import IngestedRows
from bkctl.pitr.log.keys import NO_LOG_KEYS, LogKeys
from bkctl.pitr.log.metadata import LogPart, list_metadata
from bkctl.pitr.log.migrations import read_migrations
from bkctl.pitr.log.part_index import PartIndex
from bkctl.pitr.log.part_reader import DamagedLogError, PartReader, Records
from bkctl.pitr.log.restores import Restore, read_restores
from bkctl.pitr.log.seen_flushes import SeenFlushes, losses
from bkctl.pitr.log.sorting import sort_batches
from bkctl.pitr.log.spool import Progress, Spool
from bkctl.pitr.log.unlisted import UnlistedFiles
from bkctl.pitr.log.versions import LogVersion, commits_of, join_values, oldest_start, sortable
from bkctl.process.folders import PrivateFolder
from bkctl.process.host.sqlite_files import sqlite_files_in
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.catalog.checks import CheckRecords, log_subject
from bkctl.repository.catalog.listing import RootBackupDir, root_name
from bkctl.repository.catalog.logs.log_backup import (
    CHECKPOINT_FOLDER,
    NO_CHECKPOINT,
    read_log_range,
    read_store_checkpoints,
    read_truncation,
)
from bkctl.repository.catalog.logs.log_entries import unknown_entry_warnings
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.storage.base import Storage
from bkctl.storage.spec import StorageSpec

# Longer than any key that TiKV accepts.
AFTER_ALL_KEYS = b"\xff" * (1 << 14)
_DAY = compose(86_400_000)


class LogBackup:
    """A br log backup. It has all commits in (`range.start_ts`, `range.end_ts`].

    `cluster_id` is 0 if the log does not record it. The storage must stay open during reads.
    With its `spec`, workers can open it too.
    """

    def __init__(
        self,
        storage: Storage,
        backup_dir: BackupDir,
        keys: LogKeys,
        spec: StorageSpec | None = None,
    ) -> None:
        """Read the log's time range; see `open_log` for the errors."""
        self._storage, self._backup_dir, self.keys = storage, backup_dir, keys
        self.where, self.spec = backup_dir.where, spec
        self._ingested: dict[tuple[str, ...], IngestedRows] = {}
        meta = read_log_meta(backup_dir)
        self._migrations = migrations = read_migrations(storage, backup_dir)
        self.cluster_id, self.task_start_ts = meta.cluster_id, meta.start_version
        self.range = read_log_range(
            storage,
            backup_dir,
            meta.start_version,
            migrations.truncated_to,
            lambda: end_of(list_metadata(storage, backup_dir)),
        )
        self.salvage: LogSalvage | None = None
        self.spool: Spool | None = None
        self._seen: SeenFlushes | None = None
        self._needed_ts, self._changed_after = MAX_TS, 0

    @cached_property
    def index(self) -> PartIndex:
        """The parts that the log's metadata lists."""
        # Listed after the checkpoint was read, so a running task cannot leave a gap before it.
        storage, backup_dir, start_ts = self._storage, self._backup_dir, self.range.start_ts
        names = list_metadata(storage, backup_dir)
        compactions = Compactions(storage, backup_dir, self._migrations, names, start_ts)
        index = PartIndex(backup_dir, names, compactions)
        _ = self.restores  # A truncation removes their records too.
        if read_truncation(backup_dir) > start_ts:
            raise StorageError(f"{self.where}: br log truncate has just run; repeat the command")
        # A directory that is no longer mounted would look like a log without commits.
        if storage.stat(backup_dir.object_name(META_NAME)) is None:
            raise StorageError(f"{self.where}: the log backup has vanished; check its storage")
        return index

    @cached_property
    def unlisted(self) -> UnlistedFiles:
        """The data files that no metadata lists."""
        storage, backup_dir, index = self._storage, self._backup_dir, self.index
        return UnlistedFiles(
            storage, backup_dir, index, lambda: index.add(list_metadata(storage, backup_dir))
        )

    @cached_property
    def restores(self) -> list[Restore]:
        """The runs of `br restore` during the task. `versions` lacks the rows that they loaded."""
        return read_restores(self._storage, self._backup_dir, self._migrations.restores)

    def ingested(self, after_ts: int, through_ts: int) -> IngestedRows:
        """Return the files of the restores that finished in (`after_ts`, `through_ts`]."""
        own = self._finished(after_ts, through_ts)
        if (names := tuple(each.name for each in own)) not in self._ingested:
            self._ingested[names] = IngestedRows.of(file for each in own for file in each.files)
        return self._ingested[names]

    def _finished(self, after_ts: int, through_ts: int) -> list[Restore]:
        return [e for e in self.restores if e.files and after_ts < e.times.last <= through_ts]

    def ingested_batches(self, files: IngestedRows, keys: KeyRange) -> Iterator[PairBatch]:
        """Yield the pairs that `files` have in `keys`; raise DamagedLogError unless salvaging."""
        return files.batches(self._backup_dir, keys, self.salvage.add if self.salvage else None)

    def metadata_digest(self, after_ts: int, through_ts: int) -> str:
        """Identify the `.meta` files and restores with commits in (`after_ts`, `through_ts`].

        The result does not change when the log grows, or is truncated before that time.
        """
        digest = self.index.digest(after_ts + 1, through_ts)
        for each in self._finished(after_ts, through_ts):
            digest = hashlib.sha256(f"{digest} {each.name} {len(each.files)}".encode()).hexdigest()
        return digest

    def store_checkpoints(self) -> dict[str, int]:
        """Read the checkpoint that each store has saved; see `read_store_checkpoints`."""
        with self._reporting_corruption():
            return read_store_checkpoints(self._storage, self._backup_dir)

    def warnings(self) -> list[str]:
        """Return the warnings that concern every use of the log."""
        return unknown_entry_warnings(self._storage, self._backup_dir)

    def checked_by(self, repository: Storage) -> LogBackup:
        """Return a view for which a flush is damage if `repository` has seen it, and it is gone."""
        view = self._view(self.salvage, self._needed_ts)
        subject = log_subject(self.cluster_id, self.task_start_ts)
        view._seen = SeenFlushes(CheckRecords(repository), subject)
        return view

    def salvaging(self, salvage: LogSalvage) -> LogBackup:
        """Return a view of the log whose reads skip damaged files, and record them in `salvage`."""
        return self._view(salvage, self._needed_ts)

    def needed_through(self, ts: int) -> LogBackup:
        """Return a view of the log whose reads skip damage that affects only times after `ts`.

        A command looks at later commits for hints, but such damage must not make `ts` unreadable.
        """
        return self._view(self.salvage, ts)

    @contextmanager
    def spooling(self, work_dir: Path | None) -> Iterator[LogBackup]:
        """Yield a view of the log that keeps what it downloads, and its index, below `work_dir`."""
        with PrivateFolder("bkctl-spool-", work_dir) as folder, sqlite_files_in(folder):
            view = self._view(self.salvage, self._needed_ts)
            view.spool = Spool(self._backup_dir, folder / "parts")
            yield view

    def check_bounds(
        self, after_ts: int, through_ts: int, keys: KeySet, *, values: bool = True
    ) -> None:
        """Read the parts of `keys` in a time range, and have `index` ignore wrong key bounds.

        Without `values`, the parts of the default CF are not read.
        """
        if not keys or after_ts >= through_ts:
            return
        self.prefetch(after_ts, through_ts, keys, values=values)
        with self._reporting_corruption():
            for each in keys.ranges:
                bounds = Bounds(after_ts + 1, through_ts, *encoded_range(*astuple(each)))
                found = self._records(self.damage_check(), bounds, values=values)
                wrong = {part.extent: part for part, records, _ in found if not part.spans(records)}
                for part in wrong.values():
                    self.index.drop_bounds(part)

    def only_changed(self, after_ts: int, through_ts: int, keys: KeySet) -> LogBackup:
        """Return a view whose reads omit the keys without a write in (`after_ts`, `through_ts`].

        It knows the writes to `keys`, and to those of earlier calls, which must have equal times.
        Older parts are skipped by their key bounds, which only `check_bounds` verifies.
        """
        reader, check = PartReader(self._backup_dir, self.keys, self.spool), self.damage_check()
        newest, oldest = encode_ts(through_ts), encode_ts(after_ts)
        with self._reporting_corruption():
            for each in keys.ranges:
                bounds = Bounds(after_ts + 1, through_ts, *encoded_range(*astuple(each)))
                for _, records in reader.read(self._writes(check, bounds)):
                    self.index.add_changed(
                        key[:-TS_SIZE] for key, _ in records if newest <= key[-TS_SIZE:] < oldest
                    )
        view = self._view(self.salvage, self._needed_ts)
        view._changed_after = after_ts
        return view

    def written_keys(
        self, after_ts: int, through_ts: int, txns: Set[int]
    ) -> Iterator[bytes] | None:
        """Return the raw keys that the transactions `txns` wrote or locked, with repetitions.

        Return None unless all of them committed in (`after_ts`, `through_ts`]. The parts' start
        timestamps have no checksum, so they serve only to find each transaction's commit time.
        Every part of that time is then read.
        """
        reader, check = PartReader(self._backup_dir, self.keys, self.spool), self.damage_check()
        bounds, newest = Bounds(after_ts + 1, through_ts, *encoded_range(b"", b"")), max(txns)
        commits: dict[int, int] = {}
        with self._reporting_corruption():
            parts = self._writes(check, bounds)
            early = (each for each in parts if each.is_sst or each.info.min_start_ts <= newest)
            for _, records in reader.read(early):
                for key, txn in commits_of(records, txns):
                    commits[txn] = decode_ts(key[-TS_SIZE:])
                if len(commits) == len(txns):
                    break
            else:
                return None
        first, last = min(commits.values()), max(commits.values())
        if first <= after_ts or last > through_ts:
            return None
        return self._keys_of(txns, replace(bounds, min_ts=first, max_ts=last))

    def _keys_of(self, txns: Set[int], bounds: Bounds) -> Iterator[bytes]:
        self.prefetch(bounds.min_ts - 1, bounds.max_ts, ALL_KEYS, values=False)
        with self._reporting_corruption():
            for _, records, _ in self._records(self.damage_check(), bounds, values=False):
                yield from (decode(key[:-TS_SIZE]) for key, _ in commits_of(records, txns))

    def prefetch(
        self,
        after_ts: int,
        through_ts: int,
        keys: KeySet,
        progress: Progress | None = None,
        *,
        values: bool = True,
    ) -> None:
        """Download together what `versions` needs for `keys`, and choose those parts in `index`."""
        if self.spool is None or after_ts >= through_ts:
            return
        ranges = [encoded_range(*astuple(each)) for each in keys.ranges]
        choose = partial(self.index.choose, changed_after=self._changed_after)
        with self._reporting_corruption():
            self.unlisted.between(after_ts + 1, through_ts)  # This can load further metadata.
            oldest = choose(after_ts + 1, through_ts, ranges, is_write=True)
            if values and oldest != MAX_TS:
                choose(
                    self._values_since(oldest, after_ts + 1, through_ts),
                    through_ts,
                    ranges,
                    is_write=False,
                )
            self.spool.fetch(self.index.chosen_extents, progress)

    def is_listed_fully(self, after_ts: int, through_ts: int, keys: KeyRange) -> bool:
        """Return whether intact metadata lists all parts with commits to `keys` in a time range."""
        log = self.strict()
        try:
            log._writes(
                log.damage_check(), Bounds(after_ts + 1, through_ts, *encoded_range(*astuple(keys)))
            )
        except DamagedLogError:
            return False
        return True

    def strict(self) -> LogBackup:
        """Return a view of the log whose reads raise an error for any damage."""
        return self._view(None)

    def _view(self, salvage: LogSalvage | None, needed_ts: int = MAX_TS) -> LogBackup:
        view = copy(self)
        view.index, view.unlisted, view.restores = self.index, self.unlisted, self.restores
        view.salvage, view._needed_ts = salvage, needed_ts
        return view

    def check_covers(self, after_ts: int, through_ts: int) -> None:
        """Raise UsageError unless the log has all commits in (`after_ts`, `through_ts`]."""
        first, last = self.range.start_ts, self.range.end_ts
        for ts in (through_ts, after_ts):
            if not first <= ts <= last:
                raise UsageError(
                    f"{self.where}: the log backup does not reach "
                    f"{'back ' if ts < first else ''}to {describe_ts(ts)}; it covers "
                    f"{self.range.describe()}. Specify a time in that range"
                )

    def is_of_cluster(self, cluster_id: int) -> bool:
        """Return whether the log may be of this cluster; an ID of 0 is unknown."""
        return not cluster_id or self.cluster_id in (0, cluster_id)

    def check_cluster(self, cluster_id: int, backup: str) -> None:
        """Raise UsageError if the backup named `backup` is of another cluster than the log."""
        if not self.is_of_cluster(cluster_id):
            raise UsageError(
                f"{self.where}: the log backup is of cluster {self.cluster_id}, but backup "
                f"{backup} is of cluster {cluster_id}; specify a backup and a log of one cluster"
            )

    def has_keys(self, after_ts: int, through_ts: int, start_key: bytes, end_key: bytes) -> bool:
        """Return False if the log shows that `versions` would yield nothing."""
        bounds = Bounds(after_ts + 1, through_ts, *encoded_range(start_key, end_key))
        check = self.damage_check()
        try:
            # A skipped part still shows that the task observes these keys.
            possible = self.index.select(*astuple(bounds), is_write=True, in_order=False)
            listed = check.within_times(possible, bounds)
            writes = self._writes(check, bounds)  # This raises for lost files.
            return next(chain(writes if self.salvage else (), listed), None) is not None
        except DamagedBackupError:
            if through_ts > self._needed_ts:
                return True
            raise
        except CorruptionError as e:
            raise DamagedBackupError(str(e)) from None

    def has_parts(self, after_ts: int, through_ts: int, keys: KeyRange, count: int) -> bool:
        """Return whether at least `count` parts may have commits to `keys` in a time range."""
        bounds = after_ts + 1, through_ts, *encoded_range(keys.start_key, keys.end_key)
        parts = self.index.select(*bounds, is_write=True, in_order=False)
        return after_ts < through_ts and any(islice(parts, count - 1, count))

    def versions(
        self,
        after_ts: int,
        through_ts: int,
        start_key: bytes = b"",
        end_key: bytes = b"",
        work_dir: Path | None = None,
    ) -> Iterator[LogVersion]:
        """Yield the commits in (`after_ts`, `through_ts`] of the raw keys `[start_key, end_key)`.

        They come in key order, and then oldest first. An empty `end_key` is unbounded. All needed
        log data is verified before the first version is yielded. Raise UsageError if the log does
        not cover the time range or an encryption key is wrong, DamagedBackupError if the log is
        corrupt, or StorageError.
        """
        self.check_covers(after_ts, through_ts)
        if after_ts >= through_ts:
            return
        if through_ts > self._needed_ts:
            yield from self._looking_ahead(after_ts, through_ts, start_key, end_key, work_dir)
            return
        bounds = Bounds(after_ts + 1, through_ts, *encoded_range(start_key, end_key))
        check = self.damage_check(work_dir)
        # A transaction cannot stay open for longer than a day.
        since = max(0, after_ts - _DAY)
        on_missing = check.value_finder(lambda: self.unlisted.between(since, through_ts), bounds)
        with self._reporting_corruption():
            yield from join_values(sort_batches(self._entries(check, bounds), work_dir), on_missing)

    @contextmanager
    def _reporting_corruption(self) -> Iterator[None]:
        try:
            yield
        except DamagedBackupError:
            raise
        except CorruptionError as e:
            raise DamagedLogError(f"{self.where}: the log backup is corrupt: {e}") from None

    def _looking_ahead(
        self, after_ts: int, through_ts: int, start: bytes, end: bytes, work_dir: Path | None
    ) -> Iterator[LogVersion]:
        def read(salvage: LogSalvage | None, ts: int) -> Iterator[LogVersion]:
            return self._view(salvage).versions(after_ts, ts, start, end, work_dir)

        done = 0
        try:
            for version in read(None, through_ts):
                done += 1
                yield version
        except DamagedLogError:
            deque(read(self.salvage, max(after_ts, self._needed_ts)), maxlen=0)
            yield from islice(read(LogSalvage(), through_ts), done, None)

    def damage_check(self, work_dir: Path | None = None) -> DamageCheck:
        """Return a checker that finds records in data files that no `.meta` file lists."""

        def listed(bounds: Bounds, is_write: bool) -> Iterator[list[bytes]]:
            reader = PartReader(self._backup_dir, self.keys, self.spool)
            parts = self.index.select(*astuple(bounds), is_write=is_write)
            return bounds.entries(reader, check.intact(check.within_times(parts, bounds)))

        reader = PartReader(self._backup_dir, self.keys, self.spool)
        check = DamageCheck(self.where, reader, listed, self.salvage, work_dir)
        return check

    def _parts(self, check: DamageCheck, bounds: Bounds, *, is_write: bool) -> Iterator[LogPart]:
        parts = self.index.select(
            *astuple(bounds), is_write=is_write, changed_after=self._changed_after
        )
        return check.intact(check.within_times(parts, bounds))

    def _writes(self, check: DamageCheck, bounds: Bounds) -> Iterator[LogPart]:
        check.check_metadata(self.index.corrupt(bounds.min_ts, bounds.max_ts), self.unlisted)
        times = TimestampRange(bounds.min_ts, bounds.max_ts)
        unknown = (each for each in self.restores if each.problem and each.times.overlaps(times))
        holes = [LostLogRecords(each.name, each.problem, each.times) for each in unknown]
        holes += self._vanished(times)
        if self.range.lacks_checkpoint:
            holes.append(
                LostLogRecords(CHECKPOINT_FOLDER, NO_CHECKPOINT, ALL_TIMES, has_schemas=True)
            )
        check.check_holes(self.index.holes(times.first, times.last) + holes, bounds, self.range)
        unlisted = self.unlisted.between(bounds.min_ts, bounds.max_ts)
        recovered = list(check.recovered(unlisted, bounds))
        return chain(recovered, self._parts(check, bounds, is_write=True))

    def _vanished(self, times: TimestampRange) -> list[LostLogRecords]:
        if self._seen is None:
            return []
        lost = losses(self._seen.absent(times, self.index.names), self.range, self._migrations)
        if lost:
            self.index.check_not_merged()
        return lost

    def records(self, bounds: Bounds, *, is_write: bool) -> Iterator[tuple[LogPart, Records]]:
        """Yield the parts of one CF with their records within `bounds`, in the log's own form."""
        reader, check = PartReader(self._backup_dir, self.keys, self.spool), self.damage_check()
        newest, oldest = encode_ts(bounds.max_ts), encode_ts(bounds.min_ts)
        with self._reporting_corruption():
            parts = (
                self._writes(check, bounds)
                if is_write
                else self._parts(check, bounds, is_write=False)
            )
            for part, records in reader.read(parts):
                timely = (e for e in records if e[1] and newest <= e[0][-TS_SIZE:] <= oldest)
                yield part, [each for each in timely if bounds.start <= each[0] < bounds.end]

    def _entries(self, check: DamageCheck, bounds: Bounds) -> Iterator[list[bytes]]:
        for part, records, own in self._records(check, bounds):
            yield sortable(self._needed(part, records), *astuple(own), is_write=part.is_write)

    def _records(
        self, check: DamageCheck, bounds: Bounds, *, values: bool = True
    ) -> Iterator[tuple[LogPart, Records, Bounds]]:
        """Yield the records of both CFs' parts, each time with the bounds of the wanted ones."""
        reader = PartReader(self._backup_dir, self.keys, self.spool)
        # A long value is logged under its start timestamp, which can be before the time range.
        min_start_ts = None
        for part, records in reader.read(self._writes(check, bounds)):
            oldest = oldest_start(records) if part.is_sst else part.info.min_start_ts
            min_start_ts = oldest if min_start_ts is None else min(min_start_ts, oldest)
            yield part, records, bounds
        if values and min_start_ts is not None:
            older = replace(
                bounds, min_ts=self._values_since(min_start_ts, bounds.min_ts, bounds.max_ts)
            )
            for part, records in reader.read(self._parts(check, older, is_write=False)):
                yield part, records, older

    def _values_since(self, min_start_ts: int, min_ts: int, max_ts: int) -> int:
        """Return the time from which the commits in `[min_ts, max_ts]` can have long values."""
        since = min(min_start_ts, min_ts)
        if self.index.has_guesses:
            # This loads the metadata of each data file of these times.
            self.unlisted.between(max(since, min_ts - _DAY), max_ts)
        return since

    def _needed(self, part: LogPart, records: Records) -> Records:
        is_older = self._changed_after and part.possible_times[0] <= self._changed_after
        return self.index.only_changed(records) if is_older else records


def open_log(
    storage: Storage, keys: LogKeys = NO_LOG_KEYS, spec: StorageSpec | None = None
) -> LogBackup:
    """Open the br log backup at the root of `storage`, which was opened from `spec`.

    Raise UsageError if there is none or bkctl cannot read its format, DamagedBackupError if it is
    corrupt, or StorageError.
    """
    try:
        return LogBackup(storage, find_log(storage), keys, spec)
    except CorruptionError as e:
        raise DamagedBackupError(str(e)) from None


def find_log(storage: Storage) -> BackupDir:
    """Return the directory at the root of `storage`; raise UsageError if it has no backupmeta."""
    if storage.stat(META_NAME) is None:
        raise UsageError(
            f"{storage.url}: there is no log backup ({META_NAME} is missing); specify the URL that "
            "br log start was given"
        )
    return RootBackupDir(storage, root_name(storage))


def read_log_meta(backup_dir: BackupDir) -> BackupMeta:
    """Read a log backup's backupmeta; raise UsageError if it is that of another kind of backup."""
    meta = backup_dir.read_meta()
    if meta.end_version or not meta.start_version:
        raise UsageError(
            f"{backup_dir.where} is not a log backup; specify the URL that br log start was given"
        )
    return meta


def encoded_range(start_key: bytes, end_key: bytes) -> tuple[bytes, bytes]:
    """Return the bounds of a range of raw user keys, encoded as the keys in a log are."""
    return encode(start_key), encode(end_key) if end_key else AFTER_ALL_KEYS
