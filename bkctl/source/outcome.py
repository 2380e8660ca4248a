"""Sum up a scan: its record counts, and the missing, lost and uncertain keys.

A backup's report and the doctor's prediction of it are both made from this.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.tso import IN_FLIGHT, compose, format_ts, is_in_future
from bkctl.keys import ALL_KEYS, KeySet
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.regions.check import NOT_LEADER, REGION_NOT_FOUND
from bkctl.repository.backup_dir.report import NoteKind, RangeError
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys, disjoint_lost_keys
from bkctl.source.plan.absent_stores import absent_store_notes, unmapped_minority
from bkctl.source.results import RunResult
from bkctl.user_data import unmarked

if TYPE_CHECKING:
    from bkctl.source.model.context import Reading, ReadPlan
    from bkctl.source.results import RangeFailure

_ELSEWHERE = ("leader is on store", "applying", "unavailable", "witness")

CLOCK_IS_BEHIND = (
    f"{NoteKind.LATER_WRITES}, so one of the clocks is wrong; GC may have removed versions that "
    "the backup needs, so it has no recovery point. Correct the clock, or specify --pd or "
    "--gc-safe-point"
)
_ENDS_IN_FUTURE = f"{NoteKind.FUTURE_END}, so the backup lacks the commits between now and then"


class ScanOutcome(Struct, frozen=True, kw_only=True):
    """The result of reading stores; each field has the same meaning as in a backup's report."""

    lost: tuple[UncoveredKeys, ...] = ()
    uncertain: tuple[UncoveredKeys, ...] = ()
    uncovered: tuple[UncoveredKeys, ...] = ()
    minority: tuple[int, ...] = ()
    errors: tuple[RangeError, ...] = ()
    repairs: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    total_kvs: int = 0
    total_bytes: int = 0


def outcome_of(reading: Reading, read: ReadPlan, result: RunResult) -> ScanOutcome:
    """Summarize which keys of the plan `read` were scanned, and which are missing or damaged."""
    lost = disjoint_lost_keys((*read.lost, *result.lost), ALL_KEYS)
    return ScanOutcome(
        lost=lost,
        uncertain=disjoint_lost_keys(
            (*result.uncertain, *read.uncertain), ALL_KEYS - KeySet.of(e.keys for e in lost)
        ),
        uncovered=read.cover.uncovered,
        minority=read.minority or unmapped_minority(reading, read),
        errors=failures_to_errors(result.failures),
        repairs=tuple(dict.fromkeys((*read.repairs, *result.repairs))),
        notes=(
            *read.notes,
            *absent_store_notes(reading.stores),
            *later_commit_notes(reading, result),
            *((_ENDS_IN_FUTURE,) if _ends_in_future(reading, result) else ()),
        ),
        total_kvs=sum(file.total_kvs for file in result.files),
        total_bytes=sum(file.total_bytes for file in result.files),
    )


def _settled_ts(reading: Reading) -> int:
    cluster = reading.request.cluster
    return 0 if cluster is None or cluster.settled is None else cluster.settled.ts


def _ends_in_future(reading: Reading, result: RunResult) -> bool:
    """Return whether running stores can still commit before the end, by every clock at hand."""
    end_ts = reading.scope.end_ts
    return (
        not reading.scope.has_plain_keys
        and max(_settled_ts(reading), result.newest_ts) < end_ts < MAX_TS
        and is_in_future(end_ts, reading.start_time)
        and any(source.is_live for source in reading.stores.sources)
    )


def end_after_later_commits(reading: Reading, result: RunResult) -> int:
    """Return an end timestamp that includes the commits which a slow clock has left out, or 0."""
    # If the end is PD's time, later commits can be those of stores that stopped during this run.
    is_by_pd = reading.scope.end_ts == _settled_ts(reading)
    now = time.time() if is_by_pd else reading.start_time
    newest, clock = result.newest_ts, compose(int(now * 1000) + 1)
    is_stopped = not any(source.is_live for source in reading.stores.sources)
    is_ahead = is_stopped and max(clock, reading.scope.end_ts) < newest < MAX_TS - IN_FLIGHT
    # A transaction with async commit can have left only locks, and be a little later still.
    return newest + IN_FLIGHT if is_ahead else 0


def later_commit_notes(reading: Reading, result: RunResult) -> list[str]:
    """Return a warning if a slow clock has left out the last commits of stopped stores."""
    if not (end_ts := end_after_later_commits(reading, result)):
        return []
    return [
        f"{NoteKind.LATER_COMMITS}{format_ts(result.newest_ts)}, which is ahead of this "
        f"machine's clock, and the backup lacks those after {format_ts(reading.scope.end_ts)}. To "
        f"save them, take another backup with --end-ts {end_ts}"
    ]


def is_refused(reading: Reading, read: ReadPlan) -> bool:
    """Return whether no scan may start, because the stores lack keys that the user requires."""
    return bool(read.cover.uncovered) and not reading.request.allow_gaps


def refusal_outcome(reading: Reading, read: ReadPlan) -> ScanOutcome:
    """Return the outcome of a plan that is not scanned, because the stores lack required keys."""
    outcome = outcome_of(reading, read, RunResult(failures=list(read.refused)))
    return replace(outcome, errors=(*uncovered_to_errors(outcome.uncovered), *outcome.errors))


def failures_to_errors(failures: Iterable[RangeFailure]) -> tuple[RangeError, ...]:
    """Return a report error for each failed key range."""
    return tuple(
        RangeError(
            failure.backup_range.region.id,
            failure.backup_range.raw_start_key,
            failure.backup_range.raw_end_key,
            failure.kind,
            failure.message,
        )
        for failure in failures
    )


def uncovered_to_errors(uncovered: Iterable[UncoveredKeys]) -> tuple[RangeError, ...]:
    """Return a report error for each requested key range that is missing from the backup.

    The error kind is TiKV's "not leader" if the data is on another store, and otherwise TiKV's
    "region not found".
    """
    return tuple(
        RangeError(
            each.region_id,
            each.keys.start_key,
            each.keys.end_key,
            NOT_LEADER if unmarked(each.reason).startswith(_ELSEWHERE) else REGION_NOT_FOUND,
            f"not covered: {each.reason}",
        )
        for each in uncovered
    )
