"""Through which timestamp a backup has all that the cluster acknowledged, key by key.

    the end                is one that had not come yet when the store was pinned, or that only this
                           machine's clock says had: then what the store's own commits prove counts
    a store in use         has commits on their way whose timestamps are past already
    a region               of whose voters fewer than a majority are available: nobody knows
                           whose log has entries that were not applied: what they commit is missing
                           read past its commit index: has what perhaps never was committed

`bkctl.repository.backup_dir.recovery_point` says what comes of it.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.cluster.raft_apply.replica_status import ReplicaStatus
from bkctl.codec.tso import IN_FLIGHT, LOGICAL_BITS, compose, physical_ms
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.repository.backup_dir.recovery_point import Through
from bkctl.repository.backupmeta.key_set import ALL_KEYS, CoveredKeys, KeyRange, KeySet
from bkctl.store.datadir.last_write import state_of_files

if TYPE_CHECKING:
    from bkctl.backup.incremental.base_selection import Base
    from bkctl.backup.model.context import Job, ReadPlan
    from bkctl.cluster.open_store import OpenStore
    from bkctl.cluster.stores import Stores
    from bkctl.regions.plan import BackupRange

_GC_LIFE_TIME = 600.0
"""Seconds that TiDB keeps old versions, if nobody told it otherwise."""

_DAY = (86400 * 1000) << LOGICAL_BITS
"""No clock is wrong by so much without anybody noticing."""


def with_through(
    covered: Iterable[CoveredKeys], job: Job, read: ReadPlan, newest: int
) -> tuple[CoveredKeys, ...]:
    """What is covered, with what it is complete through; `newest` is the newest commit seen."""
    end_ts = _known_end(job, newest)
    lowered = _lowered(job, read, end_ts)
    told = Through.of(
        [(end_ts, ALL_KEYS), *((limit, KeySet.of([keys])) for keys, limit in lowered)]
    )
    return told.told(covered)


def with_states(job: Job, read: ReadPlan) -> ReadPlan:
    """The plan, its ranges marked with the store's state where another one may show other data.

    An unfinished backup that is taken up again keeps what it has of those only from the same state.
    """
    scope = job.scope
    end_ts = scope.end_ts
    if not scope.has_plain_keys and _known_end(job, MAX_TS) >= end_ts:
        incomplete = KeySet.of(keys for keys, _ in _lowered(job, read, end_ts))
        if not incomplete:
            return read
    else:
        incomplete = ALL_KEYS
    state = (_state_of(job),)

    def marked(brange: BackupRange) -> BackupRange:
        keys = KeyRange(brange.raw_start_key, brange.raw_end_key)
        return replace(brange, as_of=state) if incomplete.within(keys) else brange

    plan = replace(read.plan, ranges=tuple(map(marked, read.plan.ranges)))
    return replace(read, plan=plan)


def _state_of(job: Job) -> int:
    """A number that differs where a store was written to since, or is another one."""
    digest = hashlib.sha256()
    for source in job.stores.sources:
        here = "" if source.place else state_of_files(source.path)
        digest.update(f"{source.ident} {here or time.time_ns()}\n".encode())
    return int.from_bytes(digest.digest()[:8], "big")


def is_end_proven(job: Job, newest: int) -> bool:
    """Whether the stores surely had all up to the end; `newest` is the newest commit seen."""
    return _known_end(job, newest) >= job.scope.end_ts


def _known_end(job: Job, newest: int) -> int:
    """Up to when the stores surely had all that they were to have when they were pinned."""
    scope = job.scope
    end_ts = scope.end_ts
    if scope.has_plain_keys:
        return end_ts  # they are as of when the store was read, whatever the end is called
    if is_clock_behind(job, newest):
        return 1  # an end that seems to be of now may be long past, and its versions collected
    pinned = compose(int(job.begun * 1000))
    alive = min((_alive_at(source, job.begun) for source in job.stores.sources), default=pinned)
    if len(job.stores.sources) == 1:
        alive = max(alive, min(newest, pinned))  # files' times may be those of a copy
    # Garbage collection may have taken the newest commits: earlier backups tell how late it was.
    reached, yesterday = (
        max(job.base.reached, job.base.through.least(job.base.there)),
        pinned - _DAY,
    )
    if is_older(job.stores, job.base):
        reached = yesterday = 0
    proven = max(newest - IN_FLIGHT, reached)
    if end_ts <= min(alive - IN_FLIGHT, max(proven, yesterday)):
        return end_ts
    return max(1, min(end_ts, alive - IN_FLIGHT, proven))


def is_clock_behind(job: Job, newest: int) -> bool:
    """Whether this machine's now is so long past for a store that versions of then may be gone."""
    if job.knows_gc or job.scope.has_plain_keys:
        return False
    written_at = [source.written_at for source in job.stores.sources]
    if newest != MAX_TS:
        written_at.append(physical_ms(newest) / 1000)
    return max(written_at) > job.begun + _GC_LIFE_TIME


def is_older(stores: Stores, base: Base) -> bool:
    """Whether a store has fewer writes than when the base was taken of it, as an older copy has."""
    known = {each.store_id: each.lineage.last_sequence for each in base.lineages}
    return any(
        source.lineage is not None
        and source.lineage.last_sequence < known.get(source.ident.store_id, 0)
        for source in stores.sources
    )


def _alive_at(source: OpenStore, begun: float) -> int:
    """When a store was surely still written to, as a TSO."""
    written_at = begun if source.is_live else source.written_at or begun
    return compose(int(min(begun, written_at) * 1000))


def _lowered(job: Job, read: ReadPlan, end_ts: int) -> Iterator[tuple[KeyRange, int]]:
    """The ranges of the plan that are complete through less than the others, and through when."""
    limits = _limits(job, read)
    for brange in (*read.plan.ranges, *read.plan.unchanged):
        limit = limits.get(brange.region.id, limits.get(0, end_ts))
        if limit < end_ts:
            yield KeyRange(brange.raw_start_key, brange.raw_end_key), limit


def _limits(job: Job, read: ReadPlan) -> Mapping[int, int]:
    """By region what it is complete through, where that is not the end; 0 stands for all others."""
    stores = job.stores
    if any(source.is_log_ignored for source in stores.sources):
        return {0: 0}
    found = dict.fromkeys(read.minority, 0)
    if job.is_part:
        return found  # all that the voters of others decided is applied
    if stores.choices is not None:
        for choice in stores.choices.values():
            if choice.best is not None and choice.region_id not in found:
                replica_status = choice.best.replica_status
                if replica_status.through is not None and not choice.has_majority:
                    found[choice.region_id] = replica_status.through
        return found
    for replica_status in stores.replica_statuses:
        if (limit := _limit_of(replica_status)) is not None:
            found[replica_status.region_id] = limit
    return found


def _limit_of(replica_status: ReplicaStatus) -> int | None:
    """Through when a region of a store that is read alone is complete; None for no limit."""
    is_assumed = (
        replica_status.applied_to > replica_status.commit and len(replica_status.voters) > 1
    )
    if is_assumed or replica_status.role == "learner":
        return 0
    return replica_status.through
