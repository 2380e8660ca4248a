"""Use the Raft log to find planned Regions that cannot be read or may be missing writes."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec import structs

from bkctl.errors import CorruptionError
from bkctl.keys import KeyRange, overlapping
from bkctl.raft.raft_apply.replica_status import Completeness, ReplicaStatus
from bkctl.raft.regions import RegionRecordSource
from bkctl.raft.replica_choice import Choice
from bkctl.regions.check import Mismatch, learners
from bkctl.regions.plan import BackupRange, Plan
from bkctl.repository.backup_dir.report_replica import ReplicaNote


def find_raft_log_failures(plan: Plan, replica_statuses: Iterable[ReplicaStatus]) -> list[Mismatch]:
    """Return the planned key ranges that are unsafe to read because of a problem with the Raft log.

    These belong to Regions whose Raft log bkctl could not apply the way TiKV would. The result is
    in key order.
    """
    ranges = [brange.encoded_keys for brange in plan.ranges]
    troubles: dict[int, str] = {}
    for each in replica_statuses:
        if each.trouble:
            for place in overlapping(ranges, KeyRange(each.start_key, each.end_key)):
                troubles.setdefault(place, each.trouble)
    return [
        Mismatch(plan.ranges[place], CorruptionError.kind, trouble)
        for place, trouble in sorted(troubles.items())
    ]


def replica_notes(
    plan: Plan, replica_statuses: Sequence[ReplicaStatus], store_id: int | None
) -> tuple[ReplicaNote, ...]:
    """Describe the Raft state of each Region replica that the plan reads, for the backup report.

    The notes are in key order. Without replica statuses, only learners get a note, because they may
    be lagging.
    """
    if not replica_statuses:
        return tuple(
            ReplicaNote(region_id, Completeness.UNKNOWN.value, "learner")
            for region_id in learners(plan.ranges, store_id)
        )
    return tuple(_note(replica_status) for replica_status in _of_plan(plan, replica_statuses))


def _of_plan(plan: Plan, replica_statuses: Sequence[ReplicaStatus]) -> Iterator[ReplicaStatus]:
    # Overlapping replicas are either broken or removed; their keys belong to another Region.
    present = sorted(
        (each for each in replica_statuses if not each.is_gone), key=lambda each: each.start_key
    )
    starts = [each.start_key for each in present]
    last_yielded = -1
    for brange in plan.ranges:
        number = max(last_yielded + 1, bisect_left(starts, brange.start_key) - 1)
        while number < len(present) and _begins_before(present[number], brange.end_key):
            if _overlap(brange, present[number]):
                last_yielded = number
                yield present[number]
            number += 1


def _begins_before(replica_status: ReplicaStatus, end_key: bytes) -> bool:
    return not end_key or replica_status.start_key < end_key


def _overlap(brange: BackupRange, replica_status: ReplicaStatus) -> bool:
    return _begins_before(replica_status, brange.end_key) and (
        not replica_status.end_key or brange.start_key < replica_status.end_key
    )


def _note(replica_status: ReplicaStatus) -> ReplicaNote:
    return ReplicaNote(
        replica_status.region_id,
        replica_status.completeness.value,
        replica_status.role,
        replica_status.applied_to,
        replica_status.commit,
        replica_status.last_index,
        replica_status.above,
    )


def chosen_notes(
    plan: Plan, choices: Mapping[int, Choice], sources: Sequence[RegionRecordSource]
) -> tuple[ReplicaNote, ...]:
    """Return report notes on which replica was selected for each planned Region, and why."""
    notes: dict[int, ReplicaNote] = {}
    for brange in plan.ranges:
        choice = choices.get(brange.region.id)
        if choice is None or choice.best is None or brange.region.id in notes:
            continue
        replica_status, best = choice.best.replica_status, choice.best
        is_complete = choice.proved or (choice.has_majority and not replica_status.above)
        replica = Completeness.COMPLETE if is_complete else Completeness.UNKNOWN
        notes[brange.region.id] = structs.replace(
            _note(replica_status),
            replica=replica.value,
            store_id=sources[best.number].ident.store_id,
            why=choice.why,
        )
    return tuple(notes.values())
