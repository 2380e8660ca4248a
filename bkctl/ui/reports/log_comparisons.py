"""Show the comparison of a log with a later backup or with stores, as text and as JSON."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from bkctl.codec.tso import format_ts
from bkctl.pitr.replay.comparing.differences import ReplayFault
from bkctl.ui.metrics.outcome import Failure
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.human import format_count
from bkctl.ui.terminal.keys import describe_key
from bkctl.user_data import private, private_key
from bkctl.verify.against.replay_report import (
    Cause,
    DifferingKind,
    Handled,
    LogComparison,
    ReplayFinding,
)

_MAX_SHOWN, _MAX_NAMED = 30, 5
_FAULTS = {
    ReplayFault.MISSING: "missing",
    ReplayFault.EXTRA: "not deleted",
    ReplayFault.WRONG: "with a wrong value",
}
_HANDLED = {
    Handled.REBUILT: "indexes that the log lacks, and that restore --tidb rebuilds",
    Handled.UNUSED_INDEX: "tables in which only a dropped or unfinished index differs",
    Handled.DROPPED: "dropped or truncated, so their old keys were not compared",
    Handled.NOT_IN_BASE: "not compared, because the base does not have them",
    Handled.IN_NEITHER: "in neither backup, so br's --filter excludes them or their DROP is lost",
}
_REMEDIES = {
    Cause.FILTER: "start a log backup task without --filter, and then take a backup",
    Cause.IMPORT: "take a backup after each import or restore",
    Cause.BEFORE_BASE: "check the base and the later backup with bkctl verify --against",
    Cause.NOT_LOGGED: (
        "unless these rows were imported, find out what removed log files (such as a lifecycle "
        "rule), and check the task's filter and errors with br log status"
    ),
}


def comparison_document(found: LogComparison) -> dict[str, object]:
    """Return as JSON how a replayed log backup differs from a later backup or from stores.

    Keys are raw user keys in hexadecimal.
    """
    naming.use(found.names)
    return {
        "base": found.base,
        "later": found.later,
        "start_ts": found.start_ts,
        "end_ts": found.end_ts,
        "complete": found.is_complete,
        "read_keys": found.keys,
        "differing_keys": found.differing_keys,
        "undecided_keys": sum(each.tally.total for each in found.undecided),
        "findings": list(map(_finding_document, found.findings)),
        "undecided": list(map(_finding_document, found.undecided)),
        "handled": {
            reason.value: list(map(private, names)) for reason, names in found.handled.items()
        },
    }


def _finding_document(found: ReplayFinding) -> dict[str, object]:
    tally = found.tally
    return {
        "subject": found.subject.value,
        "table_id": found.table_id or None,
        "table": private(found.table) or None,
        "index": private(found.index) or None,
        **{fault.value: tally.counts.get(fault, 0) for fault in ReplayFault},
        "cause": found.cause.value,
        "first_commit_ts": tally.first_ts or None,
        "last_commit_ts": tally.last_ts or None,
        "examples": [
            {
                "key": private_key(each.raw_key),
                "name": describe_key(each.raw_key),
                "fault": each.fault.value,
                "commit_ts": each.commit_ts or None,
            }
            for each in tally.examples
        ],
    }


def comparison_failures(name: str, comparisons: Sequence[LogComparison]) -> Iterator[Failure]:
    """Yield a failure for each table or index that the log backup `name` would restore wrongly.

    The failures are reported to hook commands and metrics.
    """
    for found in comparisons:
        for each in found.findings:
            yield Failure("corruption", f"{name}: compared with {_later(found)}: {_head(each)}")


def comparison_lines(comparisons: Sequence[LogComparison]) -> Iterator[str]:
    """Yield the report lines on comparing a replayed log backup with later backups or stores.

    They say what was compared, which data differs, and what to do about it.
    """
    for found in comparisons:
        naming.use(found.names)
        yield from _lines(found)
    wrong = [each for each in comparisons if each.findings]
    if not wrong:
        return
    yield "what to do:"
    for found in wrong:
        if found.later and found.is_undecided:
            yield (
                f"  either {found.later} or {found.base} plus this log is wrong for the tables "
                "above; keep both, and take a full backup now"
            )
            continue
        yield (
            f"  do not rely on {found.base} plus this log for the tables above; for later times, "
            + (f"restore from {found.later}" if found.later else "take a new backup now")
        )
    causes = {each.cause for found in wrong for each in found.findings}
    if Cause.UNKNOWN in causes:
        causes.add(Cause.NOT_LOGGED)
    yield from (f"  {remedy}" for cause, remedy in _REMEDIES.items() if cause in causes)


def _lines(found: LogComparison) -> Iterator[str]:
    is_whole = found.is_complete and not (found.undecided or Handled.NOT_IN_BASE in found.handled)
    verb = "equals" if is_whole else "equals the compared part of"
    count = f", in {format_count(found.differing_keys, 'key')}" if found.findings else ""
    yield (
        f"backup {found.base} plus the log {'differs from' if found.findings else verb} "
        f"{_later(found)} at {format_ts(found.end_ts)}{count}"
    )
    for each in found.findings[:_MAX_SHOWN]:
        yield f"  {_head(each)}"
        if cause := _cause(each):
            yield f"    {cause}"
        for example in each.tally.examples:
            yield f"    {describe_key(example.raw_key)}: {_FAULTS[example.fault]}"
    if len(found.findings) > _MAX_SHOWN:
        yield f"  and {len(found.findings) - _MAX_SHOWN:,} more findings (see --json)"
    for reason, names in found.handled.items():
        more = len(names) - _MAX_NAMED
        rest = f" and {more:,} more (see --json)" if more > 0 else ""
        yield f"  notice: {_HANDLED[reason]}: {', '.join(map(private, names[:_MAX_NAMED]))}{rest}"
    if found.undecided:
        total = sum(each.tally.total for each in found.undecided)
        yield (
            f"  notice: {format_count(total, 'differing key')} cannot be decided, because "
            f"{_later(found)} may lack the last commits before that time, or may have only later "
            "versions"
        )
    for each in found.undecided[:_MAX_NAMED]:
        yield f"    {_head(each)}, such as {describe_key(each.tally.examples[0].raw_key)}"


def _later(found: LogComparison) -> str:
    return f"backup {found.later}" if found.later else "the stores"


def _head(found: ReplayFinding) -> str:
    table = private(found.table) or f"with ID {found.table_id}"
    label = {
        DifferingKind.ROWS: f"rows of table {table}",
        DifferingKind.INDEX: f"entries of index {private(found.index) or '?'} of table {table}",
        DifferingKind.SCHEMA: f"definition or ID counters of table {table}",
        DifferingKind.META: "TiDB's meta keys",
    }[found.subject]
    counts = found.tally.counts
    return f"{label}: " + ", ".join(
        f"{counts[e]:,} {_FAULTS[e]}" for e in ReplayFault if e in counts
    )


def _cause(found: ReplayFinding) -> str:
    first, last = format_ts(found.tally.first_ts), format_ts(found.tally.last_ts)
    when = f"at {first}" if first == last else f"from {first} to {last}"
    if found.cause is Cause.NOT_LOGGED:
        return f"the log lacks commits {when}"
    if found.cause is Cause.BEFORE_BASE:
        return f"the base lacks commits {when}, or an import used old timestamps"
    return found.evidence
