"""Finds the restored rows that live tables have lost, and plans the SQL that puts them back.

That concerns a copy of single partitions, and a copy of a table that was truncated, or dropped and
created again. A live row always stays. An old row with one of its unique keys stays in the copy.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence

from bkctl.clients.pd import PdClient
from bkctl.clients.sql import StatementRejectedError
from bkctl.restore.left_sql import LeftSql, Phase
from bkctl.restore.tidb.model import TablesRequest
from bkctl.restore.tidb.objects.backed_up_tables import physical_ids
from bkctl.restore.tidb.objects.create_tables import NewTables, folded, read_tables
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.put_back import PutBack
from bkctl.restore.tidb.session import RestoreSession, sql_phase
from bkctl.tidb.rewrite.rename_rules import TableName, shown_name
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.table_info import Table
from bkctl.user_data import private


class LostRows:
    """Compares the restored tables with the live tables that have their old names.

    `problems` are about old rows that the user wants back, but that the SQL does not put back.
    """

    def __init__(
        self, request: TablesRequest, pd: PdClient, sql: RestoreSession, source_cluster: int | None
    ) -> None:
        self._pd, self._sql, self._dropped = pd, sql, request.dropped_ids
        self._replaces, self._is_same_cluster = request.replaces, source_cluster == pd.cluster_id
        wanted = request.into.what.tables
        # Otherwise, the user may only want to look at a copy.
        self._is_wanted = self._dropped is not None or bool(wanted and wanted.partitions)
        self._statements: list[str] = []
        self.problems: list[str] = []

    @property
    def left_sql(self) -> LeftSql:
        """The statements for all tables."""
        what = "the old rows back into the live tables, once and in one session:"
        comment = f"Put {what}" if self._is_wanted else f"Only if you want to, put {what}"
        return LeftSql(Phase.ROWS, tuple(self._statements), comment, not self._is_wanted)

    def lost_ids(self, chosen: Sequence[ChosenTable]) -> dict[TableName, set[int]]:
        """Return the table and partition IDs whose rows the cluster has lost, by old table name."""
        live = read_tables(self._pd, (e.old_name for e in chosen)) if self._is_same_cluster else {}
        return {each.old_name: self._lost(each, live.get(each.old_name)) for each in chosen}

    def _lost(self, each: ChosenTable, live: Table | None) -> set[int]:
        lost = {*each.source_ids}
        if live is not None and self._is_same_cluster:
            lost -= {*physical_ids(live)}
        elif not self._is_same_cluster and self._dropped is None:
            return set()  # The IDs of another cluster tell nothing.
        if not self._dropped:
            return lost
        # A partition can also lose its ID by REORGANIZE, or by a routine DROP before the accident.
        if (by_statement := lost & self._dropped) and each.table.id not in by_statement:
            return by_statement
        is_replaced = self._is_same_cluster and each.table.id in lost
        return lost if by_statement or is_replaced else set()

    def plan(self, tables: NewTables, copies: Sequence[ChosenTable], seconds: float) -> None:
        """Write the statements and notes for the `copies`. All counts together take `seconds`."""
        may_be_lost = not self._replaces and (self._is_same_cluster or self._is_wanted)
        restored = {folded(each.new_name) for each in tables.remaining}
        by_name = {
            folded(each.old_name): each
            for each in copies
            if each.partition_ids or (may_be_lost and each.has_rows)
            if folded(each.old_name) not in restored
        }
        found = read_tables(self._pd, by_name) if by_name else {}
        lost = {name: self._lost(by_name[name], table) for name, table in found.items()}
        live = {
            name: table
            for name, table in found.items()
            if table.kind == "table" and not table.temp_table_type
            if by_name[name].partition_ids
            or (lost[name] if self._is_wanted else by_name[name].table.id in lost[name])
        }
        deadline = time.monotonic() + seconds
        for name, has_parents in _parents_first(live):
            each = by_name[name]
            is_renamed = each.new_name in tables.published
            now = quoted(*(each.new_name if is_renamed else tables.temporary_name(each)))
            with sql_phase(f"TiDB is examining the rows of {each.display_name}"):
                put_back = PutBack(
                    self._sql,
                    each,
                    now,
                    live[name],
                    is_same_cluster=self._is_same_cluster,
                    lost=lost[name],
                    has_parents=has_parents,
                )
                self._statements += (statements := put_back.statements())
                if not statements:
                    problem = (
                        "no statements put its rows back into the live table; see its notes, and "
                        "copy the rows with INSERT ... SELECT"
                    )
                else:
                    problem = self._count(each, now, put_back, deadline) if lost[name] else ""
            tables.notes[each.new_name] += put_back.notes
            if problem and self._is_wanted:
                self.problems.append(f"table {each.display_name}: {problem}")
            elif problem and statements:
                tables.notes[each.new_name].append(problem)

    def _count(self, each: ChosenTable, now: str, put_back: PutBack, deadline: float) -> str:
        """Note the live rows and the colliding keys. Return why old rows may stay out, or ""."""

        def count(rows: str) -> int:
            found = self._sql.rows_until(deadline, f"SELECT LOW_PRIORITY COUNT(*) FROM {rows}")
            return sum(int(number) for (number,) in found)

        live, keys = shown_name(each.old_name), put_back.colliding(now)
        query = f"SELECT * FROM {put_back.colliding(quoted(*each.new_name), if_different=True)}"
        listing = f"To list the differing rows, also after the statements, run: {private(query)}"
        try:
            colliding = count(keys) if keys else 0
            different = colliding and count(put_back.colliding(now, if_different=True))
        except StatementRejectedError as e:
            return f"its rows whose keys collide in {live} were not counted ({e}). {listing}"
        try:
            rows = f"{count(put_back.live_rows):,}"
        except StatementRejectedError as e:
            rows = f"not counted ({e})"
        put_back.notes.append(f"rows in the live table {live}, which all stay: {rows}")
        if different:
            return (
                f"keys that collide in {live}: {colliding:,}, of which {different:,} have other "
                f"values there. The statements leave those old rows in the copy. {listing}"
            )
        if keys:  # The application can take more keys until the statements run.
            equal = ", all in equal rows" * bool(colliding)
            put_back.notes.append(f"keys that collide so far: {colliding:,}{equal}. {listing}")
        return ""


def _parents_first(tables: Mapping[TableName, Table]) -> Iterator[tuple[TableName, bool]]:
    """Yield the tables' names, each with whether all of its parents among them have come before."""
    parents = {
        name: {(key.database.folded or name[0], key.table.folded) for key in table.foreign_keys}
        for name, table in tables.items()
    }
    while parents:
        ready = [name for name, own in parents.items() if parents.keys().isdisjoint(own - {name})]
        for name in ready or [next(iter(parents))]:
            yield name, parents.keys().isdisjoint(parents[name])
            del parents[name]
