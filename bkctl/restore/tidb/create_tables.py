"""Creates the tables of a restore in TiDB, under temporary names until they have been checked.

    orders_restoring_1a2b3c_0    while its rows are loaded
    orders                       after the check; all tables are renamed in one statement

A table that TiDB cannot create as it was is left out, and the other tables are restored.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from bkctl.errors import UsageError
from bkctl.restore.tidb.select_tables import ChosenTable, databases_of
from bkctl.tidb.rewrite.check_names import with_unique_check_names
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema import repair_statements as repair
from bkctl.tidb.schema.ddl import (
    add_foreign_key,
    create_database,
    create_statement,
    default_statements,
    quoted,
)
from bkctl.tidb.schema.sequences import restart_statements
from bkctl.tidb.schema.table_info import ForeignKey, Index, Name, Table
from bkctl.tikv.sql import SqlClient, SqlError, StatementRejectedError

_MAX_NAME = 64
_IDS = 1 << 24
_SYNTAX_ERROR, _UNKNOWN_VARIABLE, _DUPLICATE_CHECK_NAME = 1064, 1193, 3822
_DUPLICATE_ENTRY = 1062
_WEAK_PRIMARY = "former_primary_key"
_INVALID_QUERY = (1054, 1064, 1176)  # unknown column, syntax error, unknown index
_NOT_SUPER = (1227, 8121)
# Session variables that some TiDB versions require for creating these kinds of tables.
_ALLOWED = (
    "tidb_enable_list_partition",
    "tidb_enable_table_partition",
    "tidb_enable_global_temporary_table",
)


class NewTables:
    """Creates, checks and renames the restored tables in the target TiDB cluster.

    `left_out` has the reason for each table that is not restored. `notes` lists how each restored
    table differs from the one in the backup. Both are keyed by the table's new name.
    """

    def __init__(self, sql: SqlClient, chosen: Sequence[ChosenTable], stamp: int) -> None:
        """Choose a temporary name for each table to restore, used until it has passed its checks.

        `stamp` is a number that goes into the names and makes them unique to this restore.
        """
        self._sql, self._chosen = sql, chosen
        self._made_databases: list[str] = []
        self._made: dict[TableName, str] = {}
        self._temporary = {
            each.new_name: _temporary_name(each.new_name, stamp % _IDS, number)
            for number, each in enumerate(chosen)
        }
        self.left_out = {each.new_name: each.refusal for each in chosen if each.refusal}
        self.notes = {each.new_name: list(each.notes) for each in chosen}
        self.check_seconds = 0.0

    @property
    def remaining(self) -> list[ChosenTable]:
        """Return the tables, views and sequences that have not been excluded from the restore."""
        return [each for each in self._chosen if each.new_name not in self.left_out]

    @property
    def with_rows(self) -> list[ChosenTable]:
        """Return the tables that are still being restored, without views and sequences."""
        return [each for each in self.remaining if each.has_rows]

    def temporary_name(self, chosen: ChosenTable) -> TableName:
        """Return the (database, name) under which an object exists until the restore finishes.

        Tables get a temporary name. Sequences and views use their final name.
        """
        return self._temporary[chosen.new_name] if chosen.has_rows else chosen.new_name

    def check_privileges(self) -> None:
        """Raise UsageError if the TiDB user is not allowed to run ADMIN CHECK TABLE."""
        try:
            self._sql.rows("ADMIN SHOW DDL")
        except SqlError as e:
            if e.code not in _NOT_SUPER:
                raise
            raise UsageError(
                f"{e}; the restore runs ADMIN CHECK TABLE, which requires the SUPER privilege. "
                "Specify a user that has it with --tidb-user"
            ) from None

    def check_absent(self) -> None:
        """Raise UsageError if a table to be restored already exists in the cluster."""
        existing = self.existing(each.new_name for each in self.remaining)
        for each in self.remaining:
            if _folded(each.new_name) in existing:
                old, new = ".".join(each.old_name), f"{each.display_name}_old"
                raise UsageError(
                    f"{each.display_name} is in the cluster already, and the restore does not "
                    f"overwrite tables. Restore it under another name with --rename {old}={new}, "
                    "or drop it first"
                )

    def existing(self, names: Iterable[TableName]) -> set[TableName]:
        """Return the tables that exist in the cluster in any database that occurs in `names`.

        Both `names` and the returned set hold (database, table) pairs; the returned ones are in
        lower case.
        """
        databases = sorted({database.lower() for database, _ in names})
        if not databases:
            return set()
        marks = ", ".join(["%s"] * len(databases))
        found = self._sql.rows(
            "SELECT table_schema, table_name FROM information_schema.tables "
            f"WHERE LOWER(table_schema) IN ({marks})",
            *databases,
        )
        return {_folded((str(database), str(table))) for database, table in found}

    def create(self) -> None:
        """Create the missing databases, the sequences and the empty tables."""
        self._allow()
        self._create_databases()
        for each in sorted(self.remaining, key=lambda each: each.table.sequence is None):
            try:
                if each.table.sequence is not None:
                    self._create_sequence(each)
                elif each.has_rows:
                    self._create_table(each)
            except StatementRejectedError as e:
                self.leave_out(each, _rejected(e))

    def leave_out(self, each: ChosenTable, reason: str) -> None:
        """Exclude a table from the restore, and drop it if it has been created."""
        if each.new_name in self._made:
            self._sql.rows(self._made[each.new_name])
            del self._made[each.new_name]
        self.left_out[each.new_name] = reason

    def _allow(self) -> None:
        for variable in _ALLOWED:
            try:
                self._sql.rows(f"SET SESSION {variable} = 1")
            except SqlError as e:
                if e.code != _UNKNOWN_VARIABLE:
                    raise

    def _create_databases(self) -> None:
        existing = {str(row[0]).lower() for row in self._sql.rows("SHOW DATABASES")}
        for name, document in databases_of(self.remaining).items():
            if name.lower() in existing:
                continue
            existing.add(name.lower())
            try:
                self._sql.rows(create_database(document, quoted(name)))
                self._made_databases.append(name)
            except StatementRejectedError as e:
                for each in self.remaining:
                    if each.new_name[0].lower() == name.lower():
                        self.leave_out(each, f"its database cannot be created: {e}")

    def _create_sequence(self, each: ChosenTable) -> None:
        name = quoted(*each.new_name)
        self._sql.rows(create_statement(each.table, name))
        self._made[each.new_name] = f"DROP SEQUENCE {name}"
        for statement in restart_statements(each.table, name):
            self._sql.rows(statement)

    def _create_table(self, each: ChosenTable) -> None:
        name = quoted(*self.temporary_name(each))
        try:
            self._sql.rows(create_statement(each.table, name))
        except StatementRejectedError as e:
            table, ttl = each.table, each.table.ttl
            if e.code == _DUPLICATE_CHECK_NAME:
                table = self._with_free_check_names(each)
            elif e.code == _SYNTAX_ERROR and ttl is not None and ttl.job_interval:
                # TiDB 6.5 has TTL, but not the option TTL_JOB_INTERVAL.
                table = replace(table, ttl=replace(ttl, job_interval=""))
            else:
                raise
            self._sql.rows(create_statement(table, name))
        self._made[each.new_name] = f"DROP TABLE {name}"
        for statement in default_statements(each.table, name):
            self._sql.rows(statement)

    def _with_free_check_names(self, each: ChosenTable) -> Table:
        """Rename the table's CHECK constraints whose names are in use in its new database."""
        database, table_name = each.new_name
        found = self._sql.rows(
            "SELECT constraint_name FROM information_schema.check_constraints "
            "WHERE LOWER(constraint_schema) = %s",
            database.lower(),
        )
        taken = {str(row[0]).lower() for row in found}
        table, notes = with_unique_check_names(each.table, table_name, taken)
        self.notes[each.new_name] += notes
        return table

    def rebuild_indexes(self, each: ChosenTable, indexes: Sequence[Index]) -> bool:
        """Have TiDB build indexes from the restored rows; return whether all are as they were.

        A unique index that the rows violate becomes an ordinary one, with a note, so that no row is
        dropped. Raise StatementRejectedError if TiDB rejects a statement for another reason.
        """
        name, table = quoted(*self.temporary_name(each)), replace(each.table, cache_table_status=0)
        rebuild, is_exact = repair.plan_rebuild(table, name, indexes), True
        after = list(rebuild.after)
        self._run(rebuild.before)
        for index in rebuild.indexes:
            try:
                self._run(repair.replace_index(table, name, index))
            except StatementRejectedError as e:
                if e.code != _DUPLICATE_ENTRY:
                    raise
                self._weaken(each, index)
                # Another index may now take the place of the primary key, and must stay visible.
                is_exact, after = False, []
        self._run(after)
        return is_exact

    def _weaken(self, each: ChosenTable, index: Index) -> None:
        """Replace a unique index by an ordinary one, and note how to get it back."""
        table, name, final = each.table, quoted(*self.temporary_name(each)), quoted(*each.new_name)
        if not repair.is_expression(table, index):  # That one has been dropped already.
            self._sql.rows(f"ALTER TABLE {name} DROP INDEX {quoted(index.name.text)}")
        own = Name(_WEAK_PRIMARY) if index.is_primary else index.name
        weak = replace(index, name=own, is_unique=False, is_primary=False, is_global=False)
        self._sql.rows(repair.add_index(table, name, weak))
        statements = repair.replace_index(table, final, index)
        if index.is_primary:
            drop = f"ALTER TABLE {final} DROP INDEX {quoted(own.text)}"
            statements = [repair.add_index(table, final, index), drop]
        self.notes[each.new_name].append(
            f"index {index.name.text!a} is not unique, because rows conflict; list them with: "
            f"{repair.duplicates_query(table, final, index)}; remove the outdated ones, and run: "
            f"{'; '.join(statements)}"
        )

    def raise_lost_counters(self, each: ChosenTable) -> None:
        """Raise a table's ID counters above the IDs in its rows, whatever the backup recorded."""
        self._run(repair.raise_counter_statements(each.table, quoted(*self.temporary_name(each))))

    def _run(self, statements: Iterable[str]) -> None:
        for statement in statements:
            self._sql.rows(statement)

    def problem_with(self, each: ChosenTable, rows: int) -> str:
        """Check a restored table with COUNT(*) and ADMIN CHECK TABLE, expecting `rows` rows.

        Return a description of the problem, or an empty string if the table passes.
        """
        name = quoted(*self.temporary_name(each))
        try:
            count = int(self._sql.rows(f"SELECT COUNT(*) FROM {name}")[0][0])
            if count != rows:
                return f"the restored table has {count:,} rows, but the backup has {rows:,}"
            if not each.table.temp_table_type:  # TiDB cannot check these, and stores no rows.
                started_at = time.monotonic()
                try:
                    self._check_table(name)
                finally:
                    self.check_seconds += time.monotonic() - started_at
        except StatementRejectedError as e:
            return f"the restored table failed TiDB's check: {e}"
        return ""

    def _check_table(self, name: str) -> None:
        """Run ADMIN CHECK TABLE, and raise StatementRejectedError if it fails.

        TiDB's fast mode of this statement does not work if a name contains a backquote or `*/`.
        Such a table is checked in the slower mode, which compares it row by row.
        """
        try:
            self._sql.rows(f"ADMIN CHECK TABLE {name}")
        except StatementRejectedError as e:
            if e.code not in _INVALID_QUERY:
                raise
            self._sql.rows("SET SESSION tidb_enable_fast_table_check = OFF")
            try:
                self._sql.rows(f"ADMIN CHECK TABLE {name}")
            finally:
                self._sql.rows("SET SESSION tidb_enable_fast_table_check = DEFAULT")

    def finish(self, checked: Sequence[ChosenTable]) -> None:
        """Rename the restored tables to their final names, add foreign keys, and create the views.

        Only the tables in `checked`, which passed their checks, are renamed. They, the sequences
        and their databases then count as finished, so a later `drop()` leaves them in place.
        """
        if checked:
            renames = ", ".join(
                f"{quoted(*self.temporary_name(each))} TO {quoted(*each.new_name)}"
                for each in checked
            )
            self._sql.rows(f"RENAME TABLE {renames}")
        finished = [*checked, *(each for each in self.remaining if not each.has_rows)]
        for each in finished:
            self._made.pop(each.new_name, None)
        created_databases = self._made_databases
        used = {each.new_name[0].lower() for each in finished}
        self._made_databases = [each for each in created_databases if each.lower() not in used]
        for each, note in self._add_foreign_keys(checked):
            self.notes[each.new_name].append(note)
        self._create_views()
        self._drop_unused(created_databases)

    def _drop_unused(self, created_databases: Sequence[str]) -> None:
        """Drop each database that this restore created but restored nothing
        into, if it is empty.
        """
        needed = {each.new_name[0].lower() for each in self.remaining}
        unused = [each for each in created_databases if each.lower() not in needed]
        occupied = {database for database, _ in self.existing((each, "") for each in unused)}
        for name in unused:
            if name.lower() not in occupied:
                self._sql.rows(f"DROP DATABASE {quoted(name)}")
        self._made_databases = [each for each in self._made_databases if each not in unused]

    def _add_foreign_keys(self, tables: Sequence[ChosenTable]) -> Iterator[tuple[ChosenTable, str]]:
        """Add the foreign keys of the restored tables.

        Yield a note for each foreign key that is omitted, is not enforced, or adds an index.
        """
        keys = [(each, key) for each in tables for key in each.foreign_keys]
        if not keys:
            return
        setting = self._sql.rows("SHOW GLOBAL VARIABLES LIKE 'tidb_enable_foreign_key'")
        will_enforce = bool(setting) and str(setting[0][1]).upper() in ("ON", "1")
        new_names = {_folded(each.old_name): each.new_name for each in self._chosen}
        old = [(key.database.text or each.old_name[0], key.table.text) for each, key in keys]
        parents = [new_names.get(_folded(name), name) for name in old]
        existing = self.existing(parents)
        for (each, key), parent in zip(keys, parents, strict=True):
            what = f"foreign key {key.name.text!a} to {'.'.join(parent)}"
            statement = add_foreign_key(key, quoted(*each.new_name), quoted(*parent))
            if _folded(parent) not in existing:
                yield each, f"{what} is left out: the referenced table does not exist"
            elif will_enforce and not key.is_enforced:
                why = "it was never enforced, and this TiDB would enforce it"
                yield each, f"{what} is left out: {why}; to enforce it, run: {statement}"
            else:
                try:
                    self._sql.rows(statement)
                except StatementRejectedError as e:
                    yield each, f"{what} is left out: {e}"
                    continue
                if key.is_enforced and not will_enforce:
                    yield each, f"{what} is not enforced: tidb_enable_foreign_key is not ON"
                if not _has_index_for(each.table, key):
                    yield each, f"{what} now has an index, which the original table did not have"

    def _create_views(self) -> None:
        """Create the views in several rounds, because a view can read another view."""
        waiting = [each for each in self.remaining if each.table.view is not None]
        while waiting:
            failed = []
            for each in waiting:
                try:
                    self._sql.rows(create_statement(each.table, quoted(*each.new_name)))
                except StatementRejectedError as e:
                    failed.append((each, e))
            if len(failed) == len(waiting):
                for each, error in failed:
                    reason = f"TiDB rejects the view: {error}; restore it with the tables it reads"
                    self.leave_out(each, reason)
                return
            waiting = [each for each, _ in failed]

    @property
    def removal(self) -> tuple[str, ...]:
        """The DROP statements for this restore's unfinished tables, sequences and databases."""
        databases = (f"DROP DATABASE {quoted(each)}" for each in self._made_databases)
        return (*self._made.values(), *databases)

    def drop(self) -> None:
        """Drop the tables, sequences and databases that this restore created but did not finish."""
        for statement in self.removal:
            self._sql.rows(statement)
        self._made.clear()
        self._made_databases.clear()


def _has_index_for(table: Table, key: ForeignKey) -> bool:
    """Return whether an index starts with the complete columns of a foreign key.

    If none does, ALTER TABLE adds one with the foreign key. CREATE TABLE does not if the key is not
    enforced, as in TiDB 6.5, or if its column is the clustered integer primary key.
    """
    wanted, columns = [each.folded for each in key.cols or ()], table.cols or []

    def covers(index: Index) -> bool:
        parts = index.columns[: len(wanted)]
        return [each.name.folded for each in parts] == wanted and all(
            each.length == -1 or each.length >= columns[each.offset].type.length for each in parts
        )

    return any(map(covers, table.indexes))


def _rejected(error: StatementRejectedError) -> str:
    return (
        f"TiDB rejects its definition: {error}; restore it into a TiDB with the version and "
        "settings of the source cluster"
    )


def _temporary_name(name: TableName, stamp: int, number: int) -> TableName:
    database, table = name
    suffix = f"_restoring_{stamp:06x}_{number}"
    return database, table[: _MAX_NAME - len(suffix)] + suffix


def _folded(name: TableName) -> TableName:
    return name[0].lower(), name[1].lower()
