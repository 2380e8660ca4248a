"""Has TiDB complete the loaded tables of a restore: indexes, checks, counters and statistics.

Every step can be interrupted and repeated. An index that is already built is recognized by its ID,
which is higher than those that the table was created with.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from bkctl.clients.sql import StatementRejectedError
from bkctl.restore.cluster.checkpoint import Checkpoint
from bkctl.restore.left_sql import LeftSql, Phase
from bkctl.restore.tidb.objects.create_tables import NewTables
from bkctl.restore.tidb.objects.next_ids import raise_counters, with_ids_in_use
from bkctl.restore.tidb.objects.references import Reference, above_children
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.progress import Progress, Stage, TableProgress
from bkctl.restore.tidb.session import LimitError, RestoreSession
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.rewrite.write_rules import UTC, WriteRules, describe_full_counter
from bkctl.tidb.schema import repair_statements as repair
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.partial_indexes import NO_INDEX
from bkctl.tidb.schema.table_info import Index, Name, Table
from bkctl.user_data import private, unmarked

_DUPLICATE_ENTRY, _UNKNOWN_INDEX, _NEEDS_FAST_CHECK = 1062, 1176, 8273
_OTHER_VALUES = (8134, 8223)  # An index entry differs from its row.
_WEAK_PRIMARY = "former_primary_key"
_INVALID_QUERY = (1054, 1064, _UNKNOWN_INDEX)  # also an unknown column, or a syntax error

MOST_ANALYZED_BYTES = 16 << 30


def changing_indexes(table: Table, record: TableProgress) -> set[str]:
    """Return the lower-case names of the indexes that a restore may add or drop after the load."""
    names = {index.name.folded for index in _plan(table, "", record).indexes}
    return names | {repair.free_index_name(table), _WEAK_PRIMARY} if names else names


def _plan(table: Table, name: str, record: TableProgress) -> repair.Rebuild:
    indexes = [index for index in table.indexes if index.id in record.rebuilt]
    return repair.plan_rebuild(replace(table, cache_table_status=0), name, indexes)


def _is_like(built: Index, index: Index) -> bool:
    """Return whether an index that TiDB has built has the columns and the kind of `index`."""
    return (built.is_unique, not built.condition) == (index.is_unique, not index.condition) and [
        (each.name.folded, each.length) for each in built.columns
    ] == [(each.name.folded, each.length) for each in index.columns]


class TableCompleter:
    """Runs SQL to rebuild indexes, check rows and set ID counters, before tables are renamed.

    `check_seconds` is the time spent in ADMIN CHECK TABLE. `counters` has the definitions of the
    completed tables with the counter values that they must have. `changed` has a message for each
    table whose row count differs because it was in use, under its final name, and for each check
    that a limit of the cluster has stopped.

    The rows of such a table are always counted, and those of the others if `counts_rows`.
    ADMIN CHECK TABLE runs for the tables `to_check`, and `checked` has those that have passed it.
    """

    def __init__(
        self,
        sql: RestoreSession,
        tables: NewTables,
        checkpoint: Checkpoint[Progress],
        is_replicated: Callable[[ChosenTable], bool],
        *,
        to_check: Collection[TableName],
        counts_rows: bool,
    ) -> None:
        self._to_check, self._counts_rows = to_check, counts_rows
        self._sql, self._tables, self._checkpoint = sql, tables, checkpoint
        self._is_replicated = is_replicated
        self.changed: list[str] = []
        self._omitted: list[LeftSql] = []
        self.check_seconds, self.checked = 0.0, set[TableName]()
        self.counters: dict[TableName, Table] = {}

    def complete(
        self,
        each: ChosenTable,
        record: TableProgress,
        found: Table,
        has_doubted_counters: bool,
        children: Collection[Reference],
    ) -> str:
        """Rebuild a loaded table's missing indexes, check the table, and raise its ID counters.

        `found` is its current schema in the cluster. Return a description of the problem, or "" on
        success. `has_doubted_counters` means that the backup's ID counters may be wrong.
        `children` are the foreign keys by which live tables refer to it.
        """
        is_checked, known = record.stage >= Stage.CHECKED and not record.findings, len(self.changed)
        self._omitted, record.omitted = [], ()
        try:
            if not is_checked:
                with self._sql.in_zone(self._zone_of_rebuild(each, record)):
                    record.is_exact = self._rebuild_indexes(each, record, found)
            if problem := self._problem_with(each, record.rows, is_checked=is_checked):
                return problem
            with self._checkpoint.changing():
                record.findings = tuple(map(unmarked, self.changed[known:]))
                record.omitted = tuple(self._omitted)
                if each.new_name in self._to_check and not record.findings:
                    record.stage = Stage.CHECKED
                record.keep_notes(self._tables.notes[each.new_name])
            if not each.table.temp_table_type:
                self._raise_counters(each, found, children, doubted=has_doubted_counters)
        except StatementRejectedError as e:
            return f"cannot rebuild the restored table's indexes or set its ID counters: {e}"
        return ""

    def _zone_of_rebuild(self, each: ChosenTable, record: TableProgress) -> str:
        rules, notes = WriteRules(each.table), self._tables.notes[each.new_name]
        zoned = *rules.zoned_indexes, *rules.zoned_filters
        if not any(index in zoned for index in _plan(each.table, "", record).indexes):
            return UTC
        notes.append(
            f"its indexes were built in the server's time zone, {self._sql.server_zone}; if the "
            "application uses another one, drop and add those on generated values in that zone"
        )
        return self._sql.server_zone

    def _name(self, each: ChosenTable) -> str:
        return quoted(*self._tables.temporary_name(each))

    def _run(self, statements: Iterable[str]) -> None:
        for statement in statements:
            self._sql.rows(statement)

    def _rebuild_indexes(self, each: ChosenTable, record: TableProgress, found: Table) -> bool:
        """Build the indexes that were not loaded; return False if any is no longer unique.

        `found` is the table's current definition. A unique index that the rows violate becomes an
        ordinary one, with a note, so that no row is dropped.
        """
        name, table = self._name(each), each.table
        rebuild, is_exact = _plan(table, name, record), True
        present = {index.name.folded: index for index in found.indexes}
        stand_in = repair.free_index_name(table)
        cleanup = [f"ALTER TABLE {name} DROP INDEX {quoted(stand_in)}"] * (stand_in in present)
        for statement in rebuild.before:
            try:
                self._sql.rows(statement)
            except StatementRejectedError as e:
                # An earlier run may have dropped the index in order to replace it.
                if e.code != _UNKNOWN_INDEX:
                    raise
        for index in rebuild.indexes:
            own = present.get(index.name.folded)
            if own is not None and own.id > record.last_index_id and _is_like(own, index):
                # A primary key's stand-in is dropped last. Any other is that of a later index.
                if cleanup and index.is_primary and _is_like(present[stand_in], index):
                    self._run(cleanup)
                    cleanup = []
                continue
            statements = repair.replace_index(table, name, index)
            if cleanup and _is_like(present[stand_in], index):
                # Its replacement is built, and it may have been dropped.
                statements, cleanup = statements[1 if own else 2 :], []
            elif own is None:
                statements = [repair.add_index(table, name, index)]
            else:
                statements, cleanup = [*cleanup, *statements], []
            try:
                self._run(statements)
            except StatementRejectedError as e:
                # A changefeed fails if a table loses its last unique key.
                must_stay = not table.is_clustered and self._is_replicated(each)
                if e.code != _DUPLICATE_ENTRY or must_stay:
                    raise
                record.repairs += (self._weaken(each, index, present.keys()),)
                is_exact = False
        self._run(cleanup)
        # Otherwise another index may take the place of the primary key, and must stay visible.
        if is_exact:
            self._run(rebuild.after)
        return is_exact

    def _weaken(self, each: ChosenTable, index: Index, present: Collection[str]) -> LeftSql:
        """Replace a unique index by an ordinary one, and note and return how to get it back.

        `present` has the names of the table's indexes before the rebuild.
        """
        table, name, final = each.table, self._name(each), quoted(*each.new_name)
        # An index on an expression has been dropped already.
        if index.name.folded in present and not repair.is_expression(table, index):
            self._sql.rows(f"ALTER TABLE {name} DROP INDEX {quoted(index.name.text)}")
        own = Name(_WEAK_PRIMARY) if index.is_primary else index.name
        weak = replace(index, name=own, is_unique=False, is_primary=False, is_global=False)
        if not (index.is_primary and _WEAK_PRIMARY in present):
            self._sql.rows(repair.add_index(table, name, weak))
        statements = repair.replace_index(table, final, index)
        if index.is_primary:
            drop = f"ALTER TABLE {final} DROP INDEX {quoted(own.text)}"
            statements = [repair.add_index(table, final, index), drop]
        note = (
            f"index {private(ascii(index.name.text))} is not unique, because rows conflict; list "
            f"them with: {private(repair.duplicates_query(table, final, index))}; remove the "
            f"outdated ones, and run: {private('; '.join(statements))}"
        )
        self._tables.notes[each.new_name].append(note)
        when = "List the conflicting rows, remove the outdated ones, and then run the rest:"
        own_sql = repair.duplicates_query(table, final, index), *statements
        return LeftSql(Phase.REPAIR, own_sql, when, is_deferred=True)

    def _problem_with(self, each: ChosenTable, rows: int, *, is_checked: bool) -> str:
        """Check that a table has `rows` rows; run ADMIN CHECK TABLE too, unless it `is_checked`.

        Return a description of the problem, or an empty string if the table passes.
        """
        name, count, is_in_place = self._name(each), rows, each.new_name in self._tables.in_place
        try:
            if is_in_place or self._counts_rows:
                query = f"SELECT COUNT(*) FROM {quoted(*each.new_name)}{NO_INDEX}"
                with self._unless_limited(each, f"that it has {rows:,} rows", query):
                    count = int(self._sql.rows(f"SELECT COUNT(*) FROM {name}{NO_INDEX}")[0][0])
            if count != rows and is_in_place:
                self.changed.append(
                    f"table {each.display_name} has {count:,} rows, but {rows:,} were restored; "
                    "check the rows that other clients wrote to it during the restore"
                )
            elif count != rows:
                return f"the restored table has {count:,} rows, but the backup has {rows:,}"
            # TiDB cannot check temporary tables, and stores no rows of them.
            is_wanted = each.new_name in self._to_check and not each.table.temp_table_type
            if is_wanted and is_checked:
                self.checked.add(each.new_name)
            elif is_wanted:
                started_at = time.monotonic()
                statement = f"ADMIN CHECK TABLE {quoted(*each.new_name)}"
                try:
                    with self._unless_limited(each, "its indexes", statement):
                        self._check_in_zone(each)
                        self.checked.add(each.new_name)
                finally:
                    self.check_seconds += time.monotonic() - started_at
        except StatementRejectedError as e:
            return f"the restored table failed TiDB's check: {e}"
        return ""

    @contextmanager
    def _unless_limited(self, each: ChosenTable, what: str, statement: str) -> Iterator[None]:
        """Leave a check to the user, as `statement`, if a limit of the cluster stops it."""
        try:
            yield
        except LimitError as e:
            self.changed.append(
                f"table {each.display_name} is restored, but TiDB has not checked {what}, because "
                f"{e}. Then run: {private(statement)}"
            )
            when = "When the cluster's limits allow it, run:"
            self._omitted.append(LeftSql(Phase.REPAIR, (statement,), when, is_deferred=True))

    def _check_in_zone(self, each: ChosenTable) -> None:
        """Check a table in the server's time zone if its index entries can depend on that.

        Sessions in other zones may have written them, so only the other indexes have to pass.
        """
        rules = WriteRules(each.table)
        zoned = [
            index
            for index in each.table.indexes
            if index in (*rules.zoned_indexes, *rules.zoned_filters)
        ]
        try:
            with self._sql.in_zone(self._sql.server_zone if zoned else UTC):
                self._check_table(each)
        except StatementRejectedError as e:
            if not zoned or e.code not in _OTHER_VALUES:
                raise
            self._check_indexes(each, zoned)
            self._tables.notes[each.new_name].append(
                f"its indexes {private(', '.join(e.name.text for e in zoned))} do not match the "
                f"rows in the server's time zone, {self._sql.server_zone}, and are assumed to be "
                "from sessions in another one; run ADMIN CHECK TABLE in the application's time zone"
            )

    def _check_table(self, each: ChosenTable) -> None:
        """Run ADMIN CHECK TABLE, and raise StatementRejectedError if it fails."""
        if not self._check(f"ADMIN CHECK TABLE {self._name(each)}"):
            self._check_indexes(each, ())

    def _check_indexes(self, each: ChosenTable, omitted: Collection[Index]) -> None:
        """Check a table's indexes one by one, and note those that TiDB cannot check."""
        for index in repair.stored_indexes(each.table):
            statement = f"ADMIN CHECK INDEX {self._name(each)} {quoted(index.name.text)}"
            if index not in omitted and not self._check(statement):
                note = (
                    f"TiDB cannot compare the partial index {private(ascii(index.name.text))} with "
                    "the rows"
                )
                self._tables.notes[each.new_name].append(note)

    def _check(self, statement: str) -> bool:
        """Run an ADMIN CHECK statement; return False if a partial index makes it impossible.

        Only TiDB's fast mode can check a partial index. That mode does not work if a name contains
        a backquote or `*/`, and TiDB does not use it for prefix and multi-valued indexes.
        """
        try:
            self._sql.rows(statement)
            return True
        except StatementRejectedError as e:
            if e.code not in (*_INVALID_QUERY, _NEEDS_FAST_CHECK):
                raise
            is_fast = e.code == _NEEDS_FAST_CHECK
        self._sql.rows(f"SET SESSION tidb_enable_fast_table_check = {'ON' if is_fast else 'OFF'}")
        try:
            self._sql.rows(statement)
        except StatementRejectedError as e:
            if e.code != _NEEDS_FAST_CHECK and not (is_fast and e.code in _INVALID_QUERY):
                raise
            return False
        finally:
            self._sql.rows("SET SESSION tidb_enable_fast_table_check = DEFAULT")
        return True

    def _raise_counters(
        self, each: ChosenTable, found: Table, children: Collection[Reference], *, doubted: bool
    ) -> None:
        """Raise a table's ID counters, and note the required values in `counters`.

        If the backup's counters are `doubted`, all are raised above the IDs in the rows.
        """
        name = self._name(each)
        own = with_ids_in_use(self._sql, name, each.table, is_doubted=doubted)
        wanted = self.counters[each.new_name] = above_children(self._sql, name, own, children)
        if wanted != own:
            tables = ", ".join(sorted({".".join(one.child) for one in children}))
            note = (
                f"its ID counter was raised above the IDs that rows of {private(tables)} still have"
            )
            self._tables.notes[each.new_name].append(note)
        if each.had_full_counter:
            self._tables.notes[each.new_name] += describe_full_counter(
                wanted, quoted(*each.new_name)
            ) or [
                f"its next AUTO_INCREMENT value is {private(wanted.auto_inc_id)}, after the "
                "highest ID in use, because the block of IDs that TiDB had reserved ends beyond "
                "the table's limit"
            ]
        raise_counters(self._sql, name, wanted, found)


def analyze(sql: RestoreSession, name: str, size: int, deadline: float) -> str:
    """Analyze the table with the quoted `name` by the `deadline`. Return why not, or ""."""
    why = f"it is larger than {MOST_ANALYZED_BYTES >> 30} GiB"
    if size <= MOST_ANALYZED_BYTES:
        # TiDB 8.3 and later analyze only the columns that queries have used, and a new table has
        # had no queries. Version 1 of the statistics rejects the clause.
        for columns in (" ALL COLUMNS", ""):
            try:
                sql.rows_until(deadline, f"ANALYZE TABLE {name}{columns}")
                return ""
            except StatementRejectedError as e:
                why = str(e)
    return why


def count_partitions(sql: RestoreSession, name: str, table: Table) -> Iterator[tuple[int, int]]:
    """Yield the ID and the row count of each partition of the table with the quoted `name`."""
    # A checked index is less to read than the rows, if it has exactly the partition's entries.
    hint = NO_INDEX * any(each.condition or each.is_global for each in table.indexes)
    for each in table.partitions:
        query = f"SELECT COUNT(*) FROM {name} PARTITION ({quoted(each.name.text)}){hint}"
        yield each.id, int(sql.rows(query)[0][0])
