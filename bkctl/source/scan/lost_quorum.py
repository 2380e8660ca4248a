"""Keep a retry under `--allow-minority` from reading Regions that have lost their quorum meanwhile.

The report lists the Regions without a quorum as of the first plan, so it would not name these.
"""

from __future__ import annotations

from msgspec.structs import replace

from bkctl.keys import KeySet
from bkctl.regions.check import NOT_LEADER
from bkctl.source.model.context import ReadPlan
from bkctl.source.results import RangeFailure

_LOST = (
    "the Region lost its quorum during the backup; run the backup again, so that its report lists "
    "the Region as read from a minority"
)


def minority_keys(read: ReadPlan) -> KeySet:
    """Return the data keys that a plan reads without a quorum."""
    minority = set(read.minority)
    return KeySet.of(each.data_keys for each in read.plan.ranges if each.region.id in minority)


def refuse_lost_quorums(read: ReadPlan, reported: KeySet) -> ReadPlan:
    """Return a retry's plan, in which the ranges that have lost their Raft quorum fail.

    The keys in `reported` are exempt, because they were already reported as lacking a quorum.
    """
    minority = set(read.minority)
    lost = [
        RangeFailure(each, NOT_LEADER, _LOST)
        for each in read.ranges
        if each.region.id in minority and not reported.has(each.data_keys)
    ]
    return replace(read, refused=(*read.refused, *lost)) if lost else read
