"""Decide which checkpoints of the per-store backups are valid, and which of them to use.

A checkpoint's `as_of` starts with the Raft state of the replica that it was read from. It is valid
in two cases:

- It is final: a Raft quorum of a running cluster selected the replica after the end timestamp, so
  the replica had every write of the backup. Nothing that happens later changes that. `as_of` then
  ends with `_FINAL` and the highest and lowest possible recovery points of the range.
- The replica is identical to the one that is selected now (`Quorum.accepts`).

The checkpoints of an offline cluster are never final. Its unacknowledged writes differ between sets
of replicas, so ranges from different sets could contain half of a transaction.

Stores that saw different Region boundaries can finish key ranges that overlap in part. An SST file
cannot be cut, so each checkpoint is used entirely or not at all.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence

from msgspec import Struct

from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.backup.parts.quorum import Quorum, is_from_store
from bkctl.backup.parts.state import AsOf, PartState
from bkctl.backup.publish.run_summary import add_finished
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.raft.regions import Refusal
from bkctl.regions.plan import BackupRange, Plan
from bkctl.regions.spans import (
    Span,
    count_completed,
    find_containing_range,
    span_of,
    subtract_spans,
)
from bkctl.repository.backup_dir.checkpoint import FinishedRange
from bkctl.repository.backup_dir.report import PartNote
from bkctl.source.checkpoints import filter_valid_checkpoints, finished_span
from bkctl.source.results import RunResult

_STATE_SIZE = 5
_FINAL = 1


class StoreCheckpoint(Struct, frozen=True):
    """A finished key range, with the store that backed it up or skipped it as unchanged."""

    store_id: int
    record: FinishedRange
    span: Span
    is_skipped: bool = False

    @property
    def is_presumed(self) -> bool:
        """Whether the run that backed up this range had to infer if a transaction committed."""
        return any(lock.is_presumed for lock in self.record.decided_locks)

    @property
    def is_final(self) -> bool:
        """Whether the range stays valid whichever replicas are selected later."""
        return self.record.as_of[_STATE_SIZE:-2] == (_FINAL,) and not self.is_presumed

    @property
    def recovery_point(self) -> int:
        """The timestamp up to which the checkpoint alone shows that no write is missing."""
        return self.record.as_of[-1] if self.is_final else 0

    @property
    def latest_recovery_point(self) -> int:
        """An upper bound on the timestamp up to which this key range can be reported as complete.

        It is needed because a later run may reuse this checkpoint, while its report describes a
        newer store snapshot than the range was read from.
        """
        return self.record.as_of[-2] if self.is_final else MAX_TS


def as_final(state: AsOf, recovery_point: int, latest: int = MAX_TS) -> AsOf:
    """Return a checkpoint's Raft `state`, marked as valid whichever replica is selected later.

    The key range has every write up to the timestamp `recovery_point`. No later report may claim
    that for a timestamp after `latest`.
    """
    return (*state, _FINAL, latest, recovery_point)


def read_finished(
    folder: PartsFolder,
    quorum: Quorum,
    ranges: Sequence[BackupRange],
    has_plain_keys: bool,
    must_verify: Callable[[StoreCheckpoint], bool] = lambda checkpoint: True,
) -> list[StoreCheckpoint]:
    """Return the valid checkpoints to use from the stores of `quorum`, in key order.

    They do not overlap. `ranges` is the plan of the entire cluster. The files of a checkpoint are
    verified by their hashes if `must_verify` returns true for it.
    """
    found = [
        StoreCheckpoint(store_id, record, finished_span(record, has_plain_keys), is_skipped)
        for store_id in (state.store_id for state in quorum.states)
        for is_skipped, read in ((False, folder.records), (True, folder.unchanged))
        for record in read(store_id)
        if is_from_store(record, store_id) and not (is_skipped and record.files)
    ]
    valid = valid_checkpoints(found, quorum, ranges)
    intact: set[int] = set()
    while True:
        used = without_overlaps(valid)
        unknown = [
            each.record for each in used if id(each.record) not in intact and must_verify(each)
        ]
        intact.update(map(id, filter_valid_checkpoints(folder.backup_dir, unknown)))
        damaged = set(map(id, unknown)) - intact
        if not damaged:
            return used
        valid = [each for each in valid if id(each.record) not in damaged]


def valid_checkpoints(
    found: Iterable[StoreCheckpoint], quorum: Quorum, ranges: Sequence[BackupRange]
) -> list[StoreCheckpoint]:
    """Return the checkpoints in `found` that the combined backup can use.

    A checkpoint qualifies if it lies within one of the planned `ranges`, and was read from a
    replica identical to the one that `quorum` selects. So does a checkpoint that is marked as valid
    for any replica, unless a qualifying checkpoint relies on an inferred transaction outcome.
    """

    def is_current(checkpoint: StoreCheckpoint) -> bool:
        planned = find_containing_range(checkpoint.span, ranges)
        return planned is not None and quorum.accepts(checkpoint.record, planned.region.id)

    judged = [(each, is_current(each)) for each in found if each.span[0] < each.span[1]]
    # An inferred outcome holds only among the replicas that it was inferred from.
    may_mix = not any(current and each.is_presumed for each, current in judged)
    valid = [each for each, current in judged if current or (may_mix and each.is_final)]
    return sorted(valid, key=lambda each: not each.is_final)


def without_overlaps(checkpoints: Sequence[StoreCheckpoint]) -> list[StoreCheckpoint]:
    """Return the checkpoints that together cover the most keys exactly once, in key order."""
    return [checkpoints[n] for n in select_disjoint([each.span for each in checkpoints])]


def select_disjoint(spans: Sequence[Span]) -> list[int]:
    """Return the indexes of non-overlapping key ranges in `spans` that cover the most keys.

    The result is in key order. If a subset covers the union of all `spans` exactly once, such a
    subset is returned. Among equal ranges, the first is used. This is weighted interval scheduling,
    in which a range's weight is the number of intervals between adjacent boundaries that it
    contains.
    """
    rank = {key: n for n, key in enumerate(sorted({key for span in spans for key in span}))}
    order = sorted(range(len(spans)), key=lambda n: (spans[n][1], n))
    ends = [spans[n][1] for n in order]
    best, before = [0], list[int]()
    for at, number in enumerate(order):
        start, end = spans[number]
        before.append(bisect_right(ends, start, hi=at))
        best.append(max(best[at], best[before[at]] + rank[end] - rank[start]))
    selected, count = list[int](), len(order)
    while count:
        if best[count] == best[count - 1]:
            count -= 1
        else:
            selected.append(order[count - 1])
            count = before[count - 1]
    return selected[::-1]


class Gathered(Struct, frozen=True):
    """The combined progress of a backup in which each store is backed up separately (`--part`).

    - `result`: the files of the finished key ranges.
    - `left`: the key ranges that are not backed up yet. The `store_index` of each selects the
      store that must back it up.
    - `refused`: the key ranges that are unsafe to read from any store, each with the reason.
    - `total`: the number of key ranges that must be read.
    - `done`: how many of those are finished.
    - `unchanged`: the key ranges that have no changes, and so need not be read.
    - `used`: the checkpoints that the backup consists of.
    """

    result: RunResult
    left: tuple[BackupRange, ...]
    refused: tuple[tuple[BackupRange, Refusal], ...]
    total: int
    done: int
    unchanged: tuple[BackupRange, ...]
    notes: tuple[PartNote, ...]
    used: tuple[StoreCheckpoint, ...]


def gather(parts_folder: PartsFolder, quorum: Quorum, plan: Plan, has_plain_keys: bool) -> Gathered:
    """Combine the checkpoints of all per-store backups into the result of the entire backup.

    The result lists the SST files of the finished key ranges, and the ranges that are still
    missing.
    """
    used = read_finished(parts_folder, quorum, plan.ranges, has_plain_keys)
    refusals = quorum.regions.refused
    missing = list(subtract_spans(plan.ranges, [each.span for each in used]))
    refused = tuple(
        (each, refusals[each.region.id]) for each in missing if each.region.id in refusals
    )
    left = tuple(each for each in missing if each.region.id not in refusals)
    result = RunResult()
    add_finished(result, (each.record for each in used))
    result.files.sort(key=lambda file: (file.start_key, file.name))
    # Only ranges that were skipped entirely count as unchanged.
    untouched = {each.span for each in used if each.is_skipped}
    unchanged = tuple(brange for brange in plan.ranges if span_of(brange) in untouched)
    total = len(plan.ranges) - len(unchanged)
    done = count_completed(plan.ranges, [each.span for each in used]) - len(unchanged)
    notes = tuple(_note(state, used) for state in quorum.states)
    return Gathered(result, left, refused, total, done, unchanged, notes, tuple(used))


def _note(state: PartState, used: Iterable[StoreCheckpoint]) -> PartNote:
    own = [each.record for each in used if each.store_id == state.store_id]
    ranges, files = len({each.region_id for each in own}), sum(len(each.files) for each in own)
    return PartNote(state.store_id, state.host, state.pinned_ms / 1000, ranges, files)
