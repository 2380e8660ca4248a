"""Find the newest DROP or TRUNCATE statement of the selected tables or partitions."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence

from msgspec import Struct

from bkctl.errors import Advice, UsageError
from bkctl.tidb.schema.drop_jobs import DAY, Drop, DropJobs
from bkctl.tidb.schema.identifiers import quoted
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.table_filter import TableFilter

TablesAt = Callable[[int], Sequence[TableInfo]]
"""Returns the selected tables as of a TSO, or as of the newest known time before it.

Without such a time, it returns the oldest known ones.
"""

_MOST_COMMANDS = 5


class SeveralMomentsError(UsageError):
    """The selected rows need several commands, all of which the user is meant to run."""


class Statement(Struct, frozen=True):
    """The jobs of one statement, oldest first, and the `earlier` drops of other selected tables."""

    drops: tuple[Drop, ...]
    earlier: tuple[Drop, ...] = ()

    @property
    def intact_ts(self) -> int:
        """The last time at which the statement had changed no selected table."""
        return self.drops[0].intact_ts

    @property
    def finished_ts(self) -> int:
        """The time after which no transaction can write to the removed rows."""
        return max(each.finished_ts for each in self.drops)

    def __str__(self) -> str:
        more = len(self.drops) - 1
        return str(self.drops[0]) + (f" (and of {more:,} more)" if more else "")


class Moment(Struct, frozen=True):
    """The data that --before-drop has selected: the `backup`, or the log as of `ts`.

    - `statement`: None if no DDL history has it.
    - `known_until`: the time after which statements are unknown, or 0 if the cluster was asked.
    - `may_be_outdated`: whether the source has newer data of the selection, which would be the
      right one if a statement after `known_until` has removed it.
    - `hidden`: the statement's changes of meta keys up to `ts`, by key and commit timestamp.
    - `is_exact`: whether the data has all rows that the statement has removed.
    - `is_after_log`: whether `ts` is only the time that the log must reach for a new search.
    - `is_idle`: whether the log has no write to the removed rows after the statement's submission.
    """

    ts: int
    backup: str | None
    statement: Statement | None
    known_until: int
    may_be_outdated: bool = False
    hidden: frozenset[tuple[bytes, int]] = frozenset()
    is_exact: bool = False
    is_idle: bool = False
    is_after_log: bool = False


def newest_statement(jobs: DropJobs, tables_at: TablesAt, until: int | None) -> Statement | None:
    """Return the newest statement that began by `until` and concerns the selection, if any.

    Raise UsageError if no single moment has the rows of all selected tables.
    """
    drops = [each for each in jobs.newest_first() if until is None or each.intact_ts <= until]
    found = [(each, parts) for each in drops if (parts := _parts(each, jobs, tables_at))]
    _check_renamed(drops, found[0][0] if found else None, jobs, tables_at)
    if not found:
        return None
    newest, own, earlier = found[0][0], list[Drop](), list[tuple[Drop, set[tuple[str, str]]]]()
    seen: set[tuple[str, str]] = set()
    for drop, parts in found:
        # TiDB runs one job for each table of a DROP TABLE.
        is_same = drop.query == newest.query and drop.intact_ts > newest.intact_ts - DAY
        if parts - seen and is_same and not earlier:
            own.insert(0, drop)
        elif parts - seen:
            earlier.append((drop, parts - seen))
        seen |= parts
    statement = Statement(tuple(own), tuple(drop for drop, _ in earlier))
    _check_one_moment(statement, earlier, jobs.wanted)
    return statement


def first_statement(jobs: DropJobs, tables_at: TablesAt, after: int) -> Statement | None:
    """Return the first job after the TSO `after` that concerns the selection, if any."""
    drops = (each for each in reversed(jobs.newest_first()) if each.intact_ts >= after)
    return next((Statement((each,)) for each in drops if _parts(each, jobs, tables_at)), None)


def selected_ids(table: TableInfo, wanted: TableFilter) -> set[int]:
    """Return the table's ID, and those of its `wanted` partitions that exist."""
    names = wanted.partitions
    return {table.id, *(e.id for e in table.partitions if not names or e.name.lower() in names)}


def has_selected(tables: Iterable[TableInfo], wanted: TableFilter) -> bool:
    """Return whether the selected `tables` have anything left that a statement could remove."""
    return any(not wanted.partitions or selected_ids(each, wanted) != {each.id} for each in tables)


def exact_rule(database: str, table: str) -> str:
    """Return the --filter rule that selects only this table, or for "" the whole database."""
    names = (each if each.isidentifier() else quoted(each) for each in (database, table))
    return ".".join(names) if table else f"{next(names)}.*"


def _parts(drop: Drop, jobs: DropJobs, tables_at: TablesAt) -> set[tuple[str, str]]:
    """Return what `drop` has removed of the selection, as (table name, partition name or "")."""
    wanted = jobs.wanted
    if not drop.table:
        if not wanted.may_take_from(drop.database):
            return set()
        tables = [e for e in tables_at(drop.intact_ts) if e.id in drop.old_ids]
        names = {e.full_name.lower() for e in tables} or (
            {drop.name} if drop.old_ids & jobs.named_ids else set()
        )
        return {(name, each) for name in names for each in wanted.partitions or ("",)}
    if not wanted.takes(drop.database, drop.table):
        return set()
    if not wanted.partitions:
        return {(drop.name.lower(), "")}
    tables = [e for e in tables_at(drop.intact_ts) if e.id == drop.table_id]
    ids = {each.name.lower(): each.id for table in tables for each in table.partitions}
    if not drop.is_of_partitions:
        own = {each for each in wanted.partitions if each in ids or not tables}
    else:
        own = {each for each in wanted.partitions if ids.get(each) in drop.old_ids}
        if drop.old_ids - set(ids.values()):  # These partitions are newer than the definition.
            own |= set(wanted.partitions) & set(re.findall(r"[\w$]+", drop.query.lower()))
    return {(drop.name.lower(), each) for each in own}


def _check_renamed(
    drops: Iterable[Drop], newest: Drop | None, jobs: DropJobs, tables_at: TablesAt
) -> None:
    """Raise UsageError if a selected table was renamed, and then dropped after `newest`."""
    wanted = jobs.wanted
    later = [
        each
        for each in drops
        if each.table
        and not each.is_of_partitions
        and (newest is None or each.intact_ts > newest.intact_ts)
        and wanted.may_take_from(each.database)
        and not wanted.takes(each.database, each.table)
    ]
    if not later:
        return
    ids = jobs.named_ids | {each.id for each in tables_at(0)}
    if (drop := next((each for each in later if each.table_id in ids), None)) is None:
        return
    rule = exact_rule(drop.database, drop.table)
    advice = [Advice("To get it under that name", {"tables": (rule,), "rename": None})]
    if newest is not None:
        advice.append(Advice(f"To get the data before the {newest}", {"at": newest.intact_ts}))
    raise UsageError(f"--before-drop: a selected table was renamed before the {drop}").advising(
        *advice
    )


def _check_one_moment(
    statement: Statement, earlier: Sequence[tuple[Drop, set[tuple[str, str]]]], wanted: TableFilter
) -> None:
    """Raise UsageError if the user probably also wants the rows that `earlier` drops removed.

    That is so for a named table that no longer exists, and for any drop of the preceding day,
    unless the entire database is what was lost.
    """
    newest = statement.drops[-1]

    def is_wanted(drop: Drop) -> bool:
        is_named = wanted.names(drop.database, drop.table)
        is_recent = drop.intact_ts > statement.intact_ts - DAY
        return (is_named and drop.removes_name) or (is_recent and bool(is_named or newest.table))

    if not (lost := [(drop, parts) for drop, parts in earlier if is_wanted(drop)]):
        return
    advice = [
        Advice(f"For the {drop}", _only(drop, parts, wanted))
        for drop, parts in lost[:_MOST_COMMANDS]
    ]
    names = {name for _, parts in lost for _, name in parts}
    if remaining := tuple(each for each in wanted.partitions if each not in names):
        rest: dict[str, object] = {"partition": remaining}
    else:
        rest = {
            "tables": [f"!{exact_rule(drop.database, drop.table)}" for drop, _ in lost],
            "rename": None,
        }
    others = f" and {len(lost) - 1:,} more" if len(lost) > 1 else ""
    raise SeveralMomentsError(
        f"--before-drop: no single moment has all selected rows, because the {lost[0][0]}{others} "
        f"came before the {statement}; get them in separate steps"
    ).advising(*advice, Advice(f"For the rest, before the {newest.kind}", rest))


def _only(drop: Drop, parts: set[tuple[str, str]], wanted: TableFilter) -> dict[str, object]:
    if wanted.partitions:
        return {
            "tables": (exact_rule(drop.database, drop.table),),
            "partition": tuple(sorted({name for _, name in parts})),
        }
    return {"tables": (exact_rule(drop.database, drop.table),), "rename": None}
