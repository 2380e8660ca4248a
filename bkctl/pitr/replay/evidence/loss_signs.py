"""Find the signs that a lost flush leaves in the remaining files of a br log backup.

    schema version    TiDB raises it by one, and the log skips a number
    long value        the log has a prewritten value, but neither its commit nor its rollback
    GC lease          TiDB renews it every minute, and the log lacks several renewals
    no end            the checkpoint is minutes past the last renewal, as in a half-finished copy
    restore           br has announced a restore, and the log has no file of it
    no flush          the checkpoint has advanced for minutes, and the log has no file

They catch long losses, and few single flushes. A sign is a suspicion, which a comparison with a
later backup overrules. Only small key ranges are read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cache, cached_property, partial
from itertools import chain, islice, pairwise

from msgspec import Struct
from msgspec.structs import astuple, replace

from bkctl.codec.tso import compose, format_ts
from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError, DamagedBackupError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import MAX_TS, TS_SIZE, decode_ts
from bkctl.pitr.log.backup import LogBackup, encoded_range
from bkctl.pitr.log.damage import Bounds
from bkctl.pitr.log.metadata import LogPart
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.catalog.logs.log_backup import METADATA_FOLDER
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.tablecodec import MAX_TABLE_ID, META_KEYS, TablePart, string_key

DDL_JOB_TABLE = MAX_TABLE_ID - 2
# TiDB creates mysql.tidb among its first tables.
FIRST_TABLES = range(1, 20)
MOST_RECORDS = 5000
"""The long values of a table are examined only if it has no more records than this."""

_SECOND = compose(1000)
_DAY = 86_400 * _SECOND
_SCHEMA_VERSION = string_key(b"SchemaVersionKey")
# br restore point adds more than this, to make every TiDB load all schemas again.
_LARGEST_SKIP = 100
_LEASE, _LEADER = b"tikv_gc_leader_lease", b"tikv_gc_leader_uuid"
# One renewal can be late, or fail while a server restarts. A flush has two or three by default.
_LATE_RENEWAL, _LEASE_GAP = 90 * _SECOND, 150 * _SECOND
_SILENCE = _FLUSH_INTERVAL = 180 * _SECOND
_LOCK_MARGIN = 30 * _SECOND
_MOST_PARTS, _MOST_TABLES, _MOST_SURVEYED, _MOST_FOLLOWED = 100, 30, 2000, 20


class LossSign(Struct, frozen=True):
    """The `evidence` that the log has lost commits from after `after_ts`."""

    after_ts: int
    evidence: str

    def __str__(self) -> str:
        return (
            f"files with changes from after {format_ts(self.after_ts)} seem to be missing from "
            f"the log backup: {self.evidence}"
        )


class _Renewal(Struct, frozen=True, order=True, gc=False):
    """The earliest time, resolved timestamp and file of the part with a renewal of the lease."""

    part_from: int
    resolved: int
    path: str


class SignFinder:
    """Finds the signs of losses that can affect the time range of `window`.

    `settings` returns the IDs that mysql.tidb may have. Damage hides the signs in its files; a read
    that needs these files reports it.
    """

    def __init__(self, window: LogWindow, settings: Callable[[], Iterable[int]]) -> None:
        self._log, self._settings = window.log.strict(), settings
        self._after, self._at, self._work_dir = window.start_ts, window.end_ts, window.work_dir
        self._ahead = min(self._log.range.end_ts, self._at + _DAY)
        self._surveyed = self._tables = 0

    def first(self, keys: KeySet) -> LossSign | None:
        """Return a sign in TiDB's own data, or in the long values of `keys`, if there is one."""
        if self._after >= self._at:
            return None
        return self._general or _first(partial(self._unfinished_values, keys - META_KEYS))

    def first_of_lost_records(self, keys: KeySet) -> LossSign | None:
        """Return a sign as `first` does, but only one that no outage or failed restore leaves."""
        if self._after >= self._at:
            return None
        return self._skipped_version or _first(partial(self._unfinished_values, keys - META_KEYS))

    @cached_property
    def _skipped_version(self) -> LossSign | None:
        return _first(self._skipped_versions)

    @cached_property
    def _general(self) -> LossSign | None:
        searches: tuple[Callable[[], Iterator[LossSign]], ...] = (
            self._restores_without_files,
            self._skipped_versions,
            self._lapsed_leases,
            self._missing_end,
            partial(self._unfinished_values, META_KEYS | keys_of_ids([DDL_JOB_TABLE])),
        )
        return no_flush(self._log) or next(filter(None, map(_first, searches)), None)

    def _restores_without_files(self) -> Iterator[LossSign]:
        for each in self._log.restores:
            if each.has_no_file and self._after < each.times.first <= self._at:
                evidence = f"it lacks {each.name}, as it also does if br restore died at its start"
                yield LossSign(each.times.first, evidence)

    def _skipped_versions(self) -> Iterator[LossSign]:
        def versions(after_ts: int, through_ts: int) -> Iterator[tuple[int, int]]:
            window = LogWindow(self._log, after_ts, through_ts, self._work_dir)
            for each in window.versions(_SCHEMA_VERSION, _SCHEMA_VERSION + b"\0"):
                if each.value and each.value.isdigit():
                    yield each.commit_ts, int(each.value)

        own = versions(self._after, self._at)
        if (first := next(own, None)) is None:
            return
        later = islice(versions(self._at, self._ahead), 1)
        for (ts, old), (_, new) in pairwise(chain([first], own, later)):
            if 1 < new - old <= _LARGEST_SKIP and ts < self._at:
                yield LossSign(ts, f"TiDB's schema version goes from {old} to {new}")

    def _lapsed_leases(self) -> Iterator[LossSign]:
        """Yield the times without a renewal of the GC lease that no outage explains.

        After a restart of TiDB, the new leader writes its ID. After an outage of TiKV or PD, the
        next part may reach back to the last renewal, or have no new resolved timestamp yet. If it
        does neither, the log is the same as after a loss.
        """
        if self._ahead - max(self._log.range.start_ts, self._after - _LEASE_GAP) <= _LEASE_GAP:
            return
        rows = self._settings_rows
        near = min(self._ahead, self._at + _LATE_RENEWAL)
        leases, leaders = self._renewals(rows, self._after, near)
        if max(leases, default=0) <= self._at:
            others = self._renewals(rows, near, self._ahead)
            leases, leaders = leases | others[0], leaders | others[1]
        if not leases:
            return
        since = max(self._log.range.start_ts, self._after - _LEASE_GAP)
        earlier = self._renewals(rows, since, self._after)[0]
        for last, ts in pairwise([max(earlier, default=since), *sorted(leases)]):
            is_lapsed = ts - last > _LEASE_GAP and last < self._at
            was_running = leases[ts].part_from > last and leases[ts].resolved > last + _LATE_RENEWAL
            is_restart = any(last < each <= ts for each in leaders)
            if is_lapsed and was_running and not is_restart:
                yield LossSign(
                    last,
                    f"it has no renewal of TiDB's GC lease until {format_ts(ts)}, although TiDB "
                    "renews it every minute unless PD or TiKV is down",
                )

    @cached_property
    def _settings_rows(self) -> KeySet:
        return KeySet.of(KeyRange(e.prefix, e.end) for e in map(TablePart, self._settings()))

    def _missing_end(self) -> Iterator[LossSign]:
        """Yield a sign if the files end long before the checkpoint.

        Only a running TiDB advances the checkpoint. It pauses its renewals after a restart, so a
        later flush of the lease's store also shows that the files go on. Each store flushes on its
        own schedule, so the log is complete only up to the earliest of their last flushes.
        After an outage, a healthy log looks the same until the first new renewal is flushed.
        """
        index, end_ts = self._log.index, self._log.range.end_ts
        if not (leases := self._final_renewals()):
            return
        last, flushed = max(leases), dict[str, int]()
        times = max(0, last - _FLUSH_INTERVAL), end_ts + _DAY
        for part in index.select(*times, *encoded_range(b"", b""), is_write=True, in_order=False):
            if (ts := index.flushed_at(part.path)) != MAX_TS:
                store = _store_of(part.path)
                flushed[store] = max(flushed.get(store, 0), ts)
        reached = max(last, flushed.get(_store_of(leases[last].path), 0))
        complete_to = min([reached, *flushed.values()])
        if end_ts - reached > _LEASE_GAP and complete_to < self._at:
            yield LossSign(
                complete_to,
                f"its checkpoint is {format_ts(end_ts)}, but its files end earlier, although a "
                "running TiDB writes every minute. If it is a copy, bring it up to date; if an "
                "outage has just ended, wait three minutes; or read an earlier time",
            )

    def _final_renewals(self) -> dict[int, _Renewal]:
        """Return the log's last renewals, unless they go on to the checkpoint or past the read."""
        log, times = self._log, self._log.range
        if times.end_ts - times.start_ts <= _LEASE_GAP:
            return {}

        def between(after_ts: int, through_ts: int) -> dict[int, _Renewal]:
            return self._renewals(self._settings_rows, max(times.start_ts, after_ts), through_ts)[0]

        near = min(times.end_ts, self._at + _FLUSH_INTERVAL + _LEASE_GAP)
        if between(near - _LEASE_GAP, near):
            return {}
        # The files can end before the base backup does.
        since, step = self._after, _LEASE_GAP
        while since > times.start_ts and not log.has_parts(since, near, ALL_KEYS.span, 1):
            since, step = max(times.start_ts, since - step), 2 * step
        leases = between(since - _LEASE_GAP, near)
        later = pairwise((near, self._ahead, times.end_ts + _DAY))
        return {} if not leases or any(between(*each) for each in later) else leases

    def _renewals(
        self, rows: KeySet, after_ts: int, through_ts: int
    ) -> tuple[dict[int, _Renewal], set[int]]:
        """Return the renewals by their times, and the times at which the leader changed."""
        leases, leaders = dict[int, _Renewal](), set[int]()
        self._log.prefetch(after_ts, through_ts, rows, values=False)
        for keys in rows.ranges if after_ts < through_ts else ():
            bounds = Bounds(after_ts + 1, through_ts, *encoded_range(*astuple(keys)))
            for part, records in self._log.records(bounds, is_write=True):
                for key, value in records:
                    ts = decode_ts(key[-TS_SIZE:])
                    if _LEASE in value:
                        own = _Renewal(part.info.min_ts, part.info.resolved_ts, part.path)
                        leases[ts] = min(leases.get(ts, own), own)
                    elif _LEADER in value:
                        leaders.add(ts)
        return leases, leaders

    def _unfinished_values(self, keys: KeySet) -> Iterator[LossSign]:
        for each in keys.ranges:
            bounds = Bounds(self._after + 1, self._at, *encoded_range(*astuple(each)))
            tables: dict[int, list[Bounds]] = {}
            for part in self._parts(bounds, _MOST_SURVEYED - self._surveyed, is_write=False):
                self._surveyed += 1
                if own := bounds.of_part(part):
                    tables.setdefault(part.info.table_id, []).append(own)
            for found in islice(tables.values(), _MOST_TABLES - self._tables):
                self._tables += 1
                yield from self._unfinished(replace(Bounds.around(found), max_ts=self._at))

    def _unfinished(self, bounds: Bounds) -> Iterator[LossSign]:
        """Yield the long values within `bounds` whose transactions have no end in the log.

        The checkpoint cannot pass a lock, so those that were flushed before it have ended.
        """
        log = self._log
        if not all(self._is_small(bounds, is_write=each) for each in (False, True)):
            return
        values = {
            (key[:-TS_SIZE], decode_ts(key[-TS_SIZE:])): part.path
            for part, records in log.records(bounds, is_write=False)
            if log.index.flushed_at(part.path) + _LOCK_MARGIN < log.range.end_ts
            for key, _ in records
        }
        for each in self._ended(bounds) if values else ():
            values.pop(each, None)
        may_lack_rollbacks = cache(self._may_lack_rollbacks)
        for key, ts in sorted(values, key=lambda each: each[1])[:_MOST_FOLLOWED]:
            # A transaction ends within a day, and can commit after the checkpoint.
            later = Bounds(self._at + 1, max(ts + _DAY, self._at + 1), key, key + b"\xff" * 9)
            if (key, ts) not in self._ended(later) and not may_lack_rollbacks(values[key, ts]):
                yield LossSign(ts, "a transaction has a value, but no commit and no rollback")

    def _may_lack_rollbacks(self, path: str) -> bool:
        """Return whether a complete log may lack the rollbacks of the values in a data file.

        After a pause of the task, a restart or a change of leader, TiKV scans for the commits since
        the checkpoint, and skips rollbacks. The parts of that scan have no resolved timestamp. So a
        value is a sign only if its store's next flush does not reach back to it, and no other store
        has scanned until then.
        """
        index, store = self._log.index, _store_of(path)
        flushed, following, scanned = index.flushed_at(path), (MAX_TS, MAX_TS), None
        times = max(0, flushed - _FLUSH_INTERVAL), flushed + _DAY
        for part in index.select(*times, *encoded_range(b"", b""), is_write=True, in_order=False):
            if (ts := index.flushed_at(part.path)) <= flushed:
                continue
            if _store_of(part.path) == store:
                following = min(following, (ts, min(part.info.min_ts, part.info.resolved_ts)))
            elif not part.info.resolved_ts:
                scanned = min(scanned or ts, ts)
        has_scanned = scanned is not None and scanned <= following[0] + _FLUSH_INTERVAL
        return following[1] <= flushed or has_scanned

    def _ended(self, bounds: Bounds) -> Iterator[tuple[bytes, int]]:
        """Yield the encoded key and the start timestamp of each write record."""
        for _, records in self._log.records(bounds, is_write=True):
            yield from ((key[:-TS_SIZE], decode_uvarint(value, 1)[0]) for key, value in records)

    def _is_small(self, bounds: Bounds, *, is_write: bool) -> bool:
        parts = list(self._parts(bounds, _MOST_PARTS, is_write=is_write))
        return (
            len(parts) < _MOST_PARTS
            and sum(each.info.number_of_entries for each in parts) <= MOST_RECORDS
            and not any(each.is_sst for each in parts)
        )

    def _parts(self, bounds: Bounds, most: int, *, is_write: bool) -> Iterator[LogPart]:
        found = self._log.index.select(*astuple(bounds), is_write=is_write, in_order=False)
        return islice(found, most)


def settings_ids(tables: Iterable[TableInfo]) -> list[int]:
    """Return the ID of mysql.tidb, which a base backup of only some databases does not have."""
    names = {each.id: each.full_name for each in tables}
    found = [id for id, name in names.items() if name == "mysql.tidb"]
    return found or [id for id in FIRST_TABLES if id not in names]


def no_flush(log: LogBackup) -> LossSign | None:
    """Return a sign if the log has no flush at all, although its task has run for minutes."""
    times = log.range
    if times.is_truncated or times.end_ts - times.start_ts <= _SILENCE or log.index.names:
        return None
    if log.has_parts(times.start_ts, times.end_ts, ALL_KEYS.span, 1):
        return None  # A compaction has replaced them.
    if log.unlisted.between(times.start_ts, times.end_ts):
        return None  # That is damage, which a read reports or skips.
    evidence = f"{METADATA_FOLDER} is empty, although a running TiDB writes every minute"
    return LossSign(times.start_ts, evidence)


def _store_of(path: str) -> str:
    return "".join(path.split("/")[3:4])  # v1/DATE/HOUR/STORE


def _first(search: Callable[[], Iterator[LossSign]]) -> LossSign | None:
    try:
        return next(search(), None)
    except (CorruptionError, DamagedBackupError):
        return None
