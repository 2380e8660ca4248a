"""Compute, per key range, the timestamp up to which a backup has every acknowledged write.

This recovery point is earlier than the backup's end timestamp in these cases:

- The end timestamp was still in the future when the store snapshot was taken, or only this
machine's clock shows that it had passed. The store's own commits then set the limit.

- The store is running, and can have commits in flight whose timestamps are already in the past.

- A Region has no Raft quorum, so its recovery point is unknown.

- The keys are uncertain because a store is damaged, so their recovery point is unknown.

- A Region's Raft log has unapplied entries, whose commits are missing from the backup.

- A Region was read beyond its commit index, and can contain writes that were never committed.

The first two do not apply to a Region that is read at a settled TSO (`settled_regions`).

`bkctl.repository.backup_dir.recovery_point` describes how the result is used.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.tso import IN_FLIGHT, LOGICAL_BITS, compose, physical_ms
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.repository.backup_dir.recovery_point import UNKNOWN_TIME, RecoveryPoints
from bkctl.repository.backupmeta.covered_keys import CoveredKeys
from bkctl.source.plan.absent_stores import unmapped_minority
from bkctl.source.plan.settled_regions import running_quorums, settled_regions
from bkctl.store.datadir.last_write import state_of_files

if TYPE_CHECKING:
    from bkctl.raft.open_store import OpenStore
    from bkctl.raft.stores import Stores
    from bkctl.regions.plan import BackupRange
    from bkctl.source.model.base import BaseBackup
    from bkctl.source.model.context import Reading, ReadPlan

__all__ = [
    "has_last_writes",
    "is_clock_behind",
    "is_complete_at_end_ts",
    "is_older_than_base",
    "last_active_ts",
    "running_quorums",
    "settled_regions",
    "with_recovery_points",
    "with_store_states",
]

_GC_LIFE_TIME = 600.0
"""TiDB's default GC life time, in seconds."""

_MAX_CLOCK_ERROR = (86400 * 1000) << LOGICAL_BITS
"""One day as a TSO difference; a larger clock error is assumed not to go unnoticed."""


def with_recovery_points(
    covered: Iterable[CoveredKeys], reading: Reading, read: ReadPlan, newest_commit_ts: int
) -> tuple[CoveredKeys, ...]:
    """Add a recovery point to each key range that a backup covers, and return the ranges.

    The recovery point is the latest timestamp up to which the range has no missing writes.
    """
    end_ts, limited_ranges = _limits(reading, read, newest_commit_ts)
    recovery_points = RecoveryPoints.of(
        [(end_ts, ALL_KEYS), *((limit, KeySet.of([keys])) for keys, limit in limited_ranges)]
    )
    return recovery_points.annotate(covered)


def with_store_states(reading: Reading, read: ReadPlan) -> ReadPlan:
    """Mark the planned key ranges that a resumed backup can reuse only if no store has changed.

    A range is marked if writes from before the backup's end timestamp may still arrive in it. The
    mark is a digest of the stores' current state, which a resumed backup compares with their state
    at that time. Return a copy of the plan `read` with these marks.
    """
    scope = reading.scope
    end_ts, limited_ranges = _limits(reading, read, MAX_TS)
    if not scope.has_plain_keys and end_ts >= scope.end_ts:
        incomplete = KeySet.of(keys for keys, _ in limited_ranges)
        if not incomplete:
            return read
    else:
        incomplete = ALL_KEYS
    state = (_store_state_digest(reading),)

    def marked(brange: BackupRange) -> BackupRange:
        keys = brange.raw_keys
        return replace(brange, as_of=state) if incomplete.within(keys) else brange

    plan = replace(read.plan, ranges=tuple(map(marked, read.plan.ranges)))
    return replace(read, plan=plan)


def _store_state_digest(reading: Reading) -> int:
    """Return a 64-bit digest that changes when any of the stores is written to or replaced."""
    digest = hashlib.sha256()
    for source in reading.stores.sources:
        file_state = "" if source.place else state_of_files(source.path)
        digest.update(f"{source.ident} {file_state or time.time_ns()}\n".encode())
    return int.from_bytes(digest.digest()[:8], "big")


def is_complete_at_end_ts(reading: Reading, newest_commit_ts: int) -> bool:
    """Return whether the stores are guaranteed to contain every write up to the end timestamp."""
    return _guaranteed_end_ts(reading, newest_commit_ts) >= reading.scope.end_ts


def has_last_writes(reading: Reading, read: ReadPlan, newest_commit_ts: int) -> bool:
    """Return whether all stores are stopped, and the plan has every write that they acknowledged.

    Even then, the backup is not known to be complete up to its end timestamp: the stores may be
    copies, whose cluster kept running.
    """
    stores = reading.stores
    if any(source.is_live for source in stores.sources) or reading.is_part:
        return False
    replicas = [each for each in stores.replica_statuses if each.has_data]
    is_alone = bool(replicas) and all(len(each.voters) == 1 for each in replicas)
    return (
        (stores.is_final if stores.choices is not None else is_alone)
        and not (read.lost or read.uncertain or _recovery_points_by_region(reading, read))
        and newest_commit_ts <= reading.scope.end_ts
        and not is_clock_behind(reading, newest_commit_ts)
        and not is_older_than_base(stores, reading.base)
    )


def _guaranteed_end_ts(reading: Reading, newest_commit_ts: int) -> int:
    """Return the timestamp up to which the backup is sure to contain every committed write.

    The result is at most the backup's end timestamp. It can be earlier, for example if a store was
    stopped before that time.
    """
    scope = reading.scope
    end_ts = scope.end_ts
    if scope.has_plain_keys:
        return end_ts  # unversioned data is as of the time of reading, whatever `end_ts` is
    if is_clock_behind(reading, newest_commit_ts):
        # `end_ts` may be far older than it seems, and GC may have removed its versions.
        return UNKNOWN_TIME
    snapshot_ts = compose(int(reading.start_time * 1000))
    active_ts = min(
        (last_active_ts(source, reading.start_time) for source in reading.stores.sources),
        default=snapshot_ts,
    )
    if len(reading.stores.sources) == 1:
        # A copy's file times are unreliable.
        active_ts = max(active_ts, min(newest_commit_ts, snapshot_ts))
    # GC may have removed the newest commits, so earlier backups also show what time was reached.
    earlier_backups_ts, trusted_clock_ts = (
        max(reading.base.reached, reading.base.through.least(reading.base.covered_keys)),
        snapshot_ts - _MAX_CLOCK_ERROR,
    )
    if is_older_than_base(reading.stores, reading.base):
        earlier_backups_ts = trusted_clock_ts = 0
    confirmed_ts = max(newest_commit_ts - IN_FLIGHT, earlier_backups_ts)
    if end_ts <= min(active_ts - IN_FLIGHT, max(confirmed_ts, trusted_clock_ts)):
        return end_ts
    reached_ts = max(min(active_ts - IN_FLIGHT, confirmed_ts), _inherited_ts(reading))
    return max(UNKNOWN_TIME, min(end_ts, reached_ts))


def _inherited_ts(reading: Reading) -> int:
    """Return the timestamp up to which the base backup is known to have every write.

    Return 0 if the stores may have lost writes since that backup. The result matters if TiKV
    crashed less than `IN_FLIGHT` after the base backup: the stopped stores alone then guarantee
    only an earlier timestamp.
    """
    base = reading.base
    sequences = {each.store_id: each.lineage.last_sequence for each in base.lineages}
    has_advanced = all(
        source.ident.store_id in sequences
        and source.lineage.last_sequence >= sequences[source.ident.store_id]
        for source in reading.stores.sources
    )
    return base.through.least(base.covered_keys) if has_advanced else 0


def is_clock_behind(reading: Reading, newest_commit_ts: int) -> bool:
    """Return whether the local clock lags the stores' last write by more than the GC life time.

    If so, a backup timestamp taken from this clock may be so old that GC has removed its versions.
    """
    if reading.knows_gc or reading.scope.has_plain_keys:
        return False
    written_at = [source.written_at for source in reading.stores.sources]
    if newest_commit_ts != MAX_TS:
        written_at.append(physical_ms(newest_commit_ts) / 1000)
    return max(written_at) > reading.start_time + _GC_LIFE_TIME


def is_older_than_base(stores: Stores, base: BaseBackup) -> bool:
    """Return whether a store is an older copy than the one from which the base backup was taken.

    Such a store has had fewer writes than the base backup recorded.
    """
    base_sequences = {each.store_id: each.lineage.last_sequence for each in base.lineages}
    return any(
        source.lineage.last_sequence < base_sequences.get(source.ident.store_id, 0)
        for source in stores.sources
    )


def last_active_ts(source: OpenStore, started_at: float) -> int:
    """Return the last time, as a TSO, at which the store is known to have been accepting writes."""
    written_at = started_at if source.is_live else source.written_at or started_at
    return compose(int(min(started_at, written_at) * 1000))


def _limits(
    reading: Reading, read: ReadPlan, newest_commit_ts: int
) -> tuple[int, list[tuple[KeyRange, int]]]:
    """Return the backup's general recovery point, and the planned key ranges with an earlier one.

    Each range comes with its recovery point, the latest timestamp up to which it has all writes.
    """
    guaranteed_ts, settled = (
        _guaranteed_end_ts(reading, newest_commit_ts),
        settled_regions(reading, read),
    )
    end_ts = reading.scope.end_ts if settled else guaranteed_ts
    by_region = _recovery_points_by_region(reading, read)
    limited = [(each.keys, 0) for each in read.uncertain]
    for brange in (*read.plan.ranges, *read.plan.unchanged):
        recovery_point = by_region.get(brange.region.id, by_region.get(0, end_ts))
        if brange.region.id not in settled:
            recovery_point = min(recovery_point, guaranteed_ts)
        if recovery_point < end_ts:
            limited.append((brange.raw_keys, recovery_point))
    return end_ts, limited


def _recovery_points_by_region(reading: Reading, read: ReadPlan) -> Mapping[int, int]:
    """Return the recovery point of each Region whose backup may lack recent writes, by Region ID.

    A recovery point is the timestamp up to which no write is missing. A recovery point of 0 means
    that any write may be missing. An entry for Region ID 0 applies to all unlisted Regions.
    """
    stores = reading.stores
    # A store that is read without its Raft log beside others supplies only uncertain keys.
    if all(source.is_log_ignored for source in stores.sources):
        return {0: 0}
    if unmapped_minority(reading, read):
        return {0: 0}
    by_region = dict.fromkeys(read.minority, 0)
    if reading.is_part:
        return by_region  # every entry that replica selection found to be committed is applied
    if stores.choices is not None:
        for choice in stores.choices.values():
            if choice.best is not None and choice.region_id not in by_region:
                replica_status = choice.best.replica_status
                if replica_status.through is not None and not choice.has_majority:
                    by_region[choice.region_id] = replica_status.through
        return by_region
    for replica_status in stores.replica_statuses:
        if (recovery_point := _replica_recovery_point(replica_status)) is not None:
            by_region[replica_status.region_id] = recovery_point
    return by_region


def _replica_recovery_point(replica_status: ReplicaStatus) -> int | None:
    """Return the timestamp up to which a Region replica is sure to have every committed write.

    Return None if its Raft state gives no sign of missing writes. Return 0 if the replica cannot be
    trusted for any timestamp, as with a learner. Use this only when backing up a single store.
    """
    may_have_uncommitted_writes = (
        replica_status.applied_to > replica_status.commit and len(replica_status.voters) > 1
    )
    if may_have_uncommitted_writes or replica_status.role == "learner":
        return 0
    return replica_status.through
