"""Apply the assignment of keys to replicas to a backup plan, and describe it to the user."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from bkctl.errors import CorruptionError
from bkctl.keys import ALL_KEYS, KeySet
from bkctl.regions.check import Mismatch
from bkctl.regions.plan import Plan, make_plan
from bkctl.regions.region_map import whole_key_space
from bkctl.repository.backupmeta.covered_keys import KeyReasons
from bkctl.source.model.key_coverage import limited_to
from bkctl.source.plan.assignment import Assignment

_MAX_REASONS = 10


def reassigned(
    plan: Plan, assignment: Assignment, window: tuple[bytes, bytes], *, is_raw: bool
) -> Plan:
    """Return the plan with its ranges split, so that each is read from its assigned store."""
    if assignment.adopted:
        whole = make_plan(None, *window, whole_key_space(), is_raw)
        adopted = limited_to(whole, assignment.adopted, is_raw).ranges
        ranges = sorted((*plan.ranges, *adopted), key=lambda each: each.start_key)
        gaps = limited_to(plan, assignment.gaps, is_raw).gaps
        plan = replace(plan, ranges=tuple(ranges), gaps=gaps)
    moved = KeySet.of(keys for each in assignment.moved for keys in each.ranges)
    if not moved:
        return plan
    ranges = list(limited_to(plan, ALL_KEYS - moved, is_raw).ranges)
    for store_index, keys in enumerate(assignment.moved):
        ranges += (
            replace(each, store_index=store_index) for each in limited_to(plan, keys, is_raw).ranges
        )
    return replace(plan, ranges=tuple(sorted(ranges, key=lambda each: each.start_key)))


def refuse_doubtful(plan: Plan, assignment: Assignment) -> Iterator[Mismatch]:
    """Yield an error for each planned key range that has no up-to-date, undamaged replica."""
    if not ((assignment.lost or assignment.uncertain) and plan.ranges):
        return
    lost, uncertain = KeyReasons(assignment.lost), KeyReasons(assignment.uncertain)
    pieces = limited_to(plan, assignment.doubtful, plan.ranges[0].is_raw).ranges
    for piece in pieces:
        keys = [piece.raw_keys]
        cause = (lost.of(keys) or uncertain.of(keys))[0]
        yield Mismatch(piece, CorruptionError.kind, f"{cause.reason}; {NO_REPLICA}")


NO_REPLICA = (
    "no other store has a current, undamaged replica of these keys. Run bkctl doctor with the same "
    "--db or --topology for details, or add --skip-damaged to save the readable keys"
)


def describe_repairs(assignment: Assignment) -> tuple[str, ...]:
    """Return a warning for each piece of damage that was worked around, naming the files."""
    messages: list[str] = []
    for store in assignment.stores:
        messages += store.repairs
        if store.error:
            messages.append(f"store {store.path} is left out: {store.error}")
        if len(assignment.stores) == 1:
            continue
        reasons = list(
            dict.fromkeys((*(e.reason for e in (*store.lost, *store.uncertain)), *store.faults))
        )
        messages += (
            f"store {store.path} is damaged, so other replicas are used where possible: {reason}"
            for reason in reasons[:_MAX_REASONS]
        )
        if len(reasons) > _MAX_REASONS:
            messages.append(
                f"store {store.path} is damaged in {len(reasons) - _MAX_REASONS:,} more places; "
                "bkctl doctor lists them"
            )
    return tuple(messages)
