"""Print the transactions and DDL statements of a time range as text or JSON."""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from bkctl.codec.tso import LOGICAL_BITS, format_ts
from bkctl.ui.terminal.human import format_count
from bkctl.ui.terminal.output import OutputRows, Page, print_json_lists
from bkctl.ui.terminal.printable import printable
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.history.ddl import Ddl
    from bkctl.history.model import History
    from bkctl.history.summary import CommittedTransaction, Transactions

_LARGEST = 5
# A transaction is marked if it is this many times larger than the median, and at most this many
# times smaller than the largest.
_LARGE_FACTOR = 10
_MAX_STATEMENT = 300
_DDL_FIELDS = ("commit_ts", "database", "statement", "restore_ts")
_FIELDS = ("start_ts", "commit_ts", "time", "rows", "tables", "updated_columns")
_HEADER = f"  {'committed':24}  {'transaction':18}  {'rows':>9}  changes"


def print_transactions(
    page: Page, history: History, transactions: Transactions, ddl: Sequence[Ddl]
) -> None:
    """Print a line per transaction and DDL statement in commit order.

    The transactions that changed the most rows, and the totals, follow at the end.
    """
    largest = transactions.largest(_LARGEST)
    most = largest[0].rows if largest else 0
    large = max(transactions.median_rows() * _LARGE_FACTOR, most // _LARGE_FACTOR)
    count = rows = 0

    def lines() -> Iterator[tuple[int, str, bool]]:
        nonlocal count, rows
        for each in transactions:
            count, rows = count + 1, rows + each.rows
            yield each.commit_ts, _line(each), each.rows >= large

    if largest or ddl:
        page.line(page.dim(_HEADER))
    statements = [(each.commit_ts, _ddl_line(each), False) for each in ddl]
    for _, line, is_large in heapq.merge(lines(), statements):
        page.line(page.bold(f"* {line}") if is_large else f"  {line}")
    if count > _LARGEST:
        page.line("")
        page.line("largest:")
        for each in largest:
            page.line(f"  {_line(each)}")
    what = "net difference" if history.is_net else format_count(count, "transaction")
    page.line(
        f"total: {what}, {format_count(rows, 'row')}, {format_count(len(ddl), 'DDL statement')}, "
        f"after {_time(history.start_ts)} up to {_time(history.end_ts)}"
    )


def print_transactions_json(
    history: History, transactions: Transactions, ddl: Sequence[Ddl], fields: Mapping[str, object]
) -> None:
    """Print the transactions and DDL statements as a JSON document, with timestamps as strings."""
    window = [(str(history.start_ts), str(history.end_ts), history.is_net)]
    rows = (
        (
            None if history.is_net else str(each.start_ts),
            str(each.commit_ts),
            _time(each.commit_ts),
            each.rows,
            {
                one.table: {
                    "inserted": one.inserted,
                    "updated": one.updated,
                    "deleted": one.deleted,
                }
                for one in each.tables
            },
            {one.table: one.columns for one in each.tables if one.updated},
        )
        for each in transactions
    )
    statements = [(str(e.commit_ts), e.database, e.statement, str(e.restore_ts)) for e in ddl]
    print_json_lists(
        [
            ("time_ranges", OutputRows(("start_ts", "end_ts", "net"), window)),
            ("transactions", OutputRows(_FIELDS, rows, data=_FIELDS)),
            ("ddl", OutputRows(_DDL_FIELDS, statements, data=_DDL_FIELDS)),
        ],
        fields,
    )


def describe_ddl(ddl: Ddl) -> str:
    """Return a DDL statement and its time on one line."""
    return f"DDL at {_time(ddl.commit_ts)}: {private(_statement(ddl))}"


def _line(transaction: CommittedTransaction) -> str:
    tables = []
    for each in transaction.tables:
        columns = "unknown columns" if each.columns is None else ", ".join(each.columns)
        updated = f"updated ({columns})" if columns else "updated"
        counts = {"inserted": each.inserted, updated: each.updated, "deleted": each.deleted}
        listed = ", ".join(f"{count:,} {name}" for name, count in counts.items() if count)
        tables.append(printable(f"{each.table}: {listed}"))
    id = transaction.start_ts or "(net difference)"
    return f"{_time(transaction.commit_ts)}  {id:<18}  {transaction.rows:9,}  {'; '.join(tables)}"


def _ddl_line(ddl: Ddl) -> str:
    return f"{_time(ddl.commit_ts)}  {'DDL':18}  {'':9}  {printable(_statement(ddl))}"


def _statement(ddl: Ddl) -> str:
    text = " ".join(ddl.statement.split())
    text = text if len(text) <= _MAX_STATEMENT else f"{text[:_MAX_STATEMENT]}…"
    text = f"{ddl.database}: {text}" if ddl.database else text
    return f"{text}  (to restore the state before it: --at {ddl.restore_ts})"


def _time(ts: int) -> str:
    return format_ts(ts >> LOGICAL_BITS << LOGICAL_BITS)
