"""Find the DROP or TRUNCATE that has removed the selected tables or partitions.

Jobs that follow each other closely count as one statement, if one moment has all their tables.
TiDB runs a job for each table of a DROP TABLE, and a dump drops each table before it loads it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence

from msgspec import Struct

from bkctl.codec.tso import compose
from bkctl.errors import Advice, UsageError
from bkctl.tidb.schema.drop_jobs import DAY, DROP_VIEW, Drop, DropJobs
from bkctl.tidb.schema.identifiers import quoted
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.table_filter import TableFilter

TablesAt = Callable[[int], Sequence[TableInfo]]
"""Returns the selected tables as of a TSO, or as of the newest known time before it.

Without such a time, it returns the oldest known ones.
"""

_Parts = set[tuple[str, str]]
"""Pairs of a table's name, and a partition's name or ""."""

_LONGEST_PAUSE, _HOUR = compose(600_000), compose(3_600_000)
_MOST_REPEATS = 30
"""The number of statements that are listed for the same tables, which a job may empty all day."""


class SeveralMomentsError(UsageError):
    """Several statements have removed selected rows, and the advice has a command for each."""


class Statement(Struct, frozen=True):
    """The jobs of one statement, oldest first, and each selected table's last `earlier` drop."""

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
    - `is_after_log`: whether the log must reach the statement's end for a new search.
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


class _Series:
    """The jobs of one statement while they are collected, and the `parts` that they removed."""

    def __init__(self) -> None:
        self.drops, self.parts, self.finished_ts = list[Drop](), _Parts(), 0

    def add(self, drop: Drop, parts: _Parts) -> None:
        self.drops.append(drop)
        self.parts |= parts
        self.finished_ts = max(self.finished_ts, drop.finished_ts)

    def accepts(self, drop: Drop, parts: _Parts) -> bool:
        """Return whether `drop` has removed other rows, of tables that the first job still saw."""
        # Jobs and tables get their IDs from one counter.
        return not parts & self.parts and all(id < self.drops[0].job_id for id in drop.old_ids)

    def repeats(self, other: _Series) -> bool:
        """Return whether this is the `other` statement a day later, as a nightly job runs it."""
        own, old = self.drops[0], other.drops[0]
        is_alike = own.type == old.type and self.parts == other.parts
        return is_alike and abs(own.submitted_ts - old.submitted_ts - DAY) <= _HOUR

    @property
    def statement(self) -> Statement:
        return Statement(tuple(self.drops))


def find_statement(jobs: DropJobs, tables_at: TablesAt, at: int | None) -> Statement | None:
    """Return the statement of the selection that was running `at` a TSO, or else the newest one.

    Raise UsageError if none was running then, or if the user may also mean an earlier one.
    """
    drops, found, later_ids = jobs.newest_first(), list[tuple[Drop, _Parts]](), set[int]()
    for drop in drops:
        # IDs can be removed twice only if FLASHBACK has returned their rows in between.
        is_undone = at is None and drop.old_ids and drop.old_ids <= later_ids
        if not is_undone and (parts := _parts(drop, jobs, tables_at)):
            found.append((drop, parts))
            later_ids |= drop.old_ids
    found.reverse()
    if at is not None:
        chosen = _running_at(found, at)
    else:
        series = _in_series(found)
        last = max(series, key=lambda each: each.drops[-1].intact_ts, default=None)
        _check_renamed(drops, last.statement if last else None, jobs, tables_at)
        if last is None:
            return None
        _check_one_moment(chosen := last, series, jobs.wanted)
    start_ts = chosen.drops[0].intact_ts
    newest = {part: drop for drop, parts in found if drop.intact_ts < start_ts for part in parts}
    earlier = sorted(set(newest.values()), key=lambda each: each.intact_ts, reverse=True)
    return Statement(tuple(chosen.drops), tuple(earlier))


def _in_series(found: Iterable[tuple[Drop, _Parts]]) -> list[_Series]:
    """Group the jobs into statements. Both are in the order of their first steps."""
    series, recent = list[_Series](), list[_Series]()
    views: dict[str, _Series] = {}
    for drop, parts in found:
        recent = [e for e in recent if drop.submitted_ts <= e.finished_ts + _LONGEST_PAUSE]
        if views.get(drop.name.lower()) in recent:
            continue  # A dump replaces each view with a placeholder, and later drops that too.
        if (own := next((each for each in recent if each.accepts(drop, parts)), None)) is None:
            series.append(own := _Series())
            recent.append(own)
        own.add(drop, parts)
        if drop.type == DROP_VIEW:
            views[drop.name.lower()] = own
    return series


def _running_at(found: Sequence[tuple[Drop, _Parts]], at: int) -> _Series:
    if any(drop.intact_ts == at for drop, _ in found):
        return _in_series(each for each in found if each[0].intact_ts >= at)[0]
    for each in _in_series(found):
        if each.drops[0].submitted_ts <= at <= each.finished_ts:
            return each
    raise UsageError(
        "--before-drop and --at cannot be used together, unless a DROP or TRUNCATE of the selected "
        "tables was running at that time"
    ).advising(Advice("To select the time by the DROP or TRUNCATE", {"at": None}))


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


def other_tables(rules: Sequence[str]) -> dict[str, object]:
    """Return the values of an `Advice` that changes --filter, which --rename must match."""
    # Without --rename, --replace would hit the live tables instead of their copies.
    return {"tables": rules, "rename": None, "replace": None}


def _parts(drop: Drop, jobs: DropJobs, tables_at: TablesAt) -> _Parts:
    """Return what `drop` has removed of the selection."""
    wanted = jobs.wanted
    if not drop.table:
        if not wanted.may_take_from(drop.database):
            return set()
        tables = [
            e
            for e in tables_at(drop.intact_ts)
            if e.id in drop.old_ids or (drop.is_unfinished and e.database.id == drop.database_id)
        ]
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
    drops: Iterable[Drop], newest: Statement | None, jobs: DropJobs, tables_at: TablesAt
) -> None:
    """Raise UsageError if a selected table was renamed, and then dropped after `newest`."""
    wanted = jobs.wanted
    later = [
        each
        for each in drops
        if each.table
        and not each.is_of_partitions
        and (newest is None or each.intact_ts > newest.drops[-1].intact_ts)
        and wanted.may_take_from(each.database)
        and not wanted.takes(each.database, each.table)
    ]
    if not later:
        return
    ids = jobs.named_ids | {each.id for each in tables_at(0)}
    if (drop := next((each for each in later if each.table_id in ids), None)) is None:
        return
    rule = exact_rule(drop.database, drop.table)
    advice = [Advice("To get it under that name", other_tables((rule,)))]
    if newest is not None:
        older = Advice(f"To get the data before the {newest}", _selecting(newest))
        advice.insert(0 if newest.finished_ts > drop.intact_ts - DAY else 1, older)
    raise UsageError(f"--before-drop: a selected table was renamed before the {drop}").advising(
        *advice
    )


def _check_one_moment(last: _Series, series: Sequence[_Series], wanted: TableFilter) -> None:
    """Raise UsageError with a command for each statement, if others than the `last` may be meant.

    The oldest one comes first, because the later ones are often attempts to repair it. Those of a
    nightly job come last.
    """
    if not (rivals := _rivals(last, series, wanted)):
        return
    total, repeats = len(rivals) + 1, [each for each in rivals if each.parts == last.parts]
    unlisted = set(repeats[_MOST_REPEATS // 2 : -_MOST_REPEATS // 2])
    listed = [each for each in rivals if each not in unlisted]
    advice = []
    oldest_first = sorted([*listed, last], key=lambda own: own.drops[0].intact_ts)
    for each in sorted(oldest_first, key=lambda own: any(map(own.repeats, series))):
        selection = _rest(last, listed, wanted) if each is last else _only(each, last, wanted)
        values = _selecting(each.statement) | selection
        advice.append(Advice(f"For the rows before the {each.statement}", values))
    more = f". For {len(unlisted):,} others, take --at from ADMIN SHOW DDL JOBS" * bool(unlisted)
    raise SeveralMomentsError(
        f"--before-drop: {total:,} statements have removed selected rows, and no single moment "
        f"has them all; run the command of each statement whose rows you need{more}"
    ).advising(*advice)


def _rivals(last: _Series, series: Sequence[_Series], wanted: TableFilter) -> list[_Series]:
    """Return the other statements whose rows the user probably wants, oldest first.

    These are the last drop of a named table, and the statements of the preceding day, except for
    yesterday's run of the `last` one. If that has dropped a database, only its tables count.
    """
    rivals, seen = [], set(last.parts)
    for each in (e for e in reversed(series) if e is not last):
        named = [drop for drop in each.drops if wanted.names(drop.database, drop.table)]
        is_gone = each.parts - seen and any(drop.removes_name for drop in named)
        is_recent = each.finished_ts > last.drops[0].intact_ts - DAY and not last.repeats(each)
        if is_gone or (is_recent and (named or last.drops[-1].table or each.parts & last.parts)):
            rivals.append(each)
        seen |= each.parts
    return rivals[::-1]


def _selecting(statement: Statement) -> dict[str, object]:
    # --at alone would lack the rows that were committed while the statement ran.
    return {"before_drop": True, "at": statement.intact_ts}


def _only(own: _Series, last: _Series, wanted: TableFilter) -> dict[str, object]:
    """Return the options that select what `own` has removed, if `last` has removed other parts."""
    if own.parts == last.parts:
        return {}
    rules = tuple(dict.fromkeys(rule for each in own.drops for rule in _rules(each, own, wanted)))
    if wanted.partitions:
        return {"tables": rules, "partition": tuple(sorted({name for _, name in own.parts}))}
    return other_tables(rules)


def _rules(drop: Drop, own: _Series, wanted: TableFilter) -> list[str]:
    """Return the rules for what `drop` has removed, without a database's unselected tables."""
    whole, prefix = exact_rule(drop.database, drop.table), f"{drop.database.lower()}."
    if drop.table or wanted.includes(TableFilter.parse([whole])):
        return [whole]
    names = sorted(name.removeprefix(prefix) for name, _ in own.parts if name.startswith(prefix))
    return [exact_rule(drop.database, each) for each in names] or [whole]


def _rest(last: _Series, others: Sequence[_Series], wanted: TableFilter) -> dict[str, object]:
    """Return the options that leave out what only the `others` have removed."""
    gone = {part for each in others for part in each.parts} - last.parts
    names = {name for _, name in gone} - {name for _, name in last.parts}
    if names - {""}:
        return {"partition": tuple(each for each in wanted.partitions if each not in names)}
    kept = {name for name, _ in last.parts}
    databases = {each.database.lower() for each in last.drops}
    rules = [
        f"!{exact_rule(drop.database, drop.table)}"
        for each in others
        for drop in each.drops
        if drop.name.lower() not in (kept if drop.table else databases)
    ]
    return other_tables(rules) if rules else {}
