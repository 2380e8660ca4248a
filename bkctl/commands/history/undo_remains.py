"""Plan an undo of changes older than the GC safe point, from the versions left in the stores."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.tso import format_ts
from bkctl.commands.history.sources import HistorySources, open_remains
from bkctl.commands.options.selection.table_filter import table_filter
from bkctl.errors import GcPassedError
from bkctl.history.sources.safe_point import STOP_GC
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count, format_names
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.commands.history.selection import Selection
    from bkctl.commands.history.undo_hold import UndoHold
    from bkctl.history.model import History
    from bkctl.history.schemas import PhysicalTable
    from bkctl.history.sources.stores import StoreHistory
    from bkctl.history.undo.analysis.survey import UndoRequest
    from bkctl.history.undo.steps import UndoPlan

UNCERTAIN = (
    "All rows are uncertain, because GC has passed: rows and later writes may be missing, and old "
    "values may be outdated. --apply does not write them; check each statement before you run it"
)
_MAYBE_NEW = "the row was inserted, or GC has removed its old values"
_LARGEST, _ROWS_AT_ONCE = 5, 64


def plan_remains(
    plan: UndoPlan,
    sources: HistorySources,
    selection: Selection,
    fill: Callable[[UndoPlan, History], str],
    hold: UndoHold,
    safe_point: int,
) -> str:
    """Fill the undo `plan` from the versions that survived GC, and return the plan's title.

    Raise GcPassedError if nothing remains of any --txn.
    """
    from bkctl.history.schemas import physical_tables
    from bkctl.history.undo.analysis.survey import UndoRequest

    log.warning(
        "gc_passed",
        f"{STOP_GC}. The GC safe point {format_ts(safe_point)} is past the start of the selection, "
        "so bkctl reads what remains in the stores. Save the output, because any compaction can "
        "remove more. For an exact result, read a log backup with --storage and --log",
    )
    with open_remains(sources, selection.checked_start(), safe_point, plan.omissions) as history:
        history.require_whole(selection.end_ts or 0)
        title, wanted = fill(plan, history), table_filter(selection.tables)
        tables = [each for each in physical_tables(history, wanted) if each.matches(wanted)]
        request = UndoRequest(selection.txns, selection.end_ts or history.end_ts)
        _list_rows_without_past(plan, history, tables, request)
        if missing := ", ".join(map(str, sorted(selection.txns - plan.found_txns))):
            problem = (
                f"--txn {missing}: no such transaction remains in the selected rows; either GC has "
                "removed it, or the ID is wrong"
            )
            if not plan.found_txns:
                raise GcPassedError(f"{problem}. Read a log backup with --storage and --log")
            log.warning("note", problem)
        if not selection.txns:
            _name_largest(plan, history, tables, request.end_ts)
        hold.take_over(history)
    return f"{title}\n{UNCERTAIN}"


def _list_rows_without_past(
    plan: UndoPlan, history: StoreHistory, tables: Sequence[PhysicalTable], request: UndoRequest
) -> None:
    """Add to the plan the selected rows whose earlier versions are no longer in the stores."""
    from bkctl.codec.batches import bounded_batches
    from bkctl.history.model import MOST_BYTES
    from bkctl.history.undo.analysis.column_history import ColumnHistory
    from bkctl.history.undo.statements import TableStatements, condition_of
    from bkctl.history.undo.steps import Conflict
    from bkctl.tidb.tablecodec import TablePart

    deleted = Counter[str]()
    for table in tables:
        rows, name = TablePart(table.id), table.definitions[-1].info.full_name
        found = history.without_past(rows.prefix, rows.end)
        selected = ((key, write) for key, write in found if request.selects(write))
        for writes in bounded_batches(
            selected, lambda each: len(each[1].value or b""), MOST_BYTES, _ROWS_AT_ONCE
        ):
            plan.found_txns |= request.txns & {write.start_ts for _, write in writes}
            images = [(key, write.value) for key, write in writes if write.value]
            deleted[name] += len(writes) - len(images)
            then = table.at(writes[0][1].commit_ts)
            columns = ColumnHistory(replace(table, definitions=[then]), plan.database)
            sql = TableStatements(then, columns)
            for row in sql.decode(images) if images else ():
                plan.add_conflict(Conflict(name, condition_of(row), _MAYBE_NEW, []))
    plan.remaining += (
        (name, f"GC has removed the values of {format_count(count, 'deleted row')} or more")
        for name, count in deleted.items()
        if count
    )


def _name_largest(
    plan: UndoPlan, history: History, tables: Sequence[PhysicalTable], end_ts: int
) -> None:
    """Log the IDs of the largest transactions in an undo plan, for use with --txn.

    The user cannot get them from `bkctl changes`, because GC has passed them.
    """
    from bkctl.history.changes import read_changes
    from bkctl.history.summary import Transactions

    changed = (each for each in tables if each.definitions[-1].info.full_name in plan.counts)
    batches = (batch for each in changed for batch in read_changes(history, each))
    found = (one for one in Transactions(plan.database, batches, None) if one.commit_ts <= end_ts)
    for each in heapq.nlargest(_LARGEST, found, key=lambda one: one.rows):
        names = [private(one.table) for one in each.tables]
        log.info(
            "summary",
            f"--txn {each.start_ts} has changed at least {format_count(each.rows, 'row')} of "
            f"{format_names(names)} at {format_ts(each.commit_ts)}",
        )
