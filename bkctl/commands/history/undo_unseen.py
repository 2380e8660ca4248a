"""Decide what `bkctl undo` does about the writes that came after the end of its source.

A statement checks its row's values, so it notices most such writes. It cannot notice one that set
the same value on purpose, or tell a row that has moved to another key from one that is gone.
"""

from __future__ import annotations

from bkctl.clients.sql import SqlClient
from bkctl.codec.tso import format_ts
from bkctl.errors import Advice, UsageError
from bkctl.history.model import History
from bkctl.history.sources.safe_point import Collected
from bkctl.history.sources.stores import StoreHistory
from bkctl.history.undo.steps import Assumption, UndoPlan
from bkctl.source.gc_check import parse_time

_SAFE_POINT = "SHOW GLOBAL STATUS LIKE 'tidb_gc_safe_point'"
"""Unlike a query of `mysql.tidb`, this needs no privilege."""
_NO_LATER_WRITE = (
    "no write after the end of the source has set the wrong values on purpose, or moved a row to "
    "another key"
)


def require_later_writes(history: History, sql: SqlClient) -> None:
    """Raise UsageError if `history` lacks the latest writes, although --pd would show them."""
    if history.is_net or _reaches_present(history):
        return
    cause = f"the source ends at {format_ts(history.end_ts)}"
    if not isinstance(history, StoreHistory):
        remedy = "add --pd"
        if (_safe_point(sql) or 0) > history.end_ts:
            return
    elif history.is_live:
        remedy = "specify a --pd that answers"
    else:
        cause, remedy = "the stores are stopped", "specify --pd instead of the stores"
        if (point := _safe_point(sql)) is None or point > history.start_ts:
            return
    raise UsageError(
        f"cannot apply the undo: {cause}, so it could destroy a later write without noticing; "
        f"{remedy}"
    ).advising(Advice("To print the SQL instead, if PD cannot be reached", {"apply": None}))


def assume_no_later_writes(history: History, plan: UndoPlan) -> None:
    """Add to `plan` what it assumes if `history` lacks the latest writes."""
    if not _reaches_present(history):
        for table in plan.counts:
            plan.add_remark(Assumption(table, None, _NO_LATER_WRITE))


def _reaches_present(history: History) -> bool:
    if isinstance(history, StoreHistory):
        return history.reaches_present
    return isinstance(history, Collected)


def _safe_point(sql: SqlClient) -> int | None:
    """Return the cluster's GC safe point: 0 before the first GC, and None without a GC worker."""
    rows = sql.rows(_SAFE_POINT)
    if not rows:
        return None
    return parse_time(str(rows[0][1])) if rows[0][1] else 0
