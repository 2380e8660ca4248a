"""Generates the schema files of an export: CREATE statements in Dumpling's file layout.

A CREATE TABLE statement is adapted so that MariaDB can store the rows that TiDB had. TiDB reads
the changed statement as it reads the original one.

A table is created with its TTL off, because TiDB would at once delete the rows that have expired
since the snapshot. A separate file has the statements that turn it on.

A sequence continues after its last allocated value through ALTER SEQUENCE … RESTART, which moves it
in either direction. SETVAL does not: on a new sequence, TiDB compares the value with 0 and ignores
it if it seems to be used already.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from bkctl.errors import UsageError
from bkctl.export.formats.sql_comments import (
    fits_in_comment,
    for_mariadb,
    for_tidb,
    for_tidb_and_mysql,
    with_client_safe_comments,
)
from bkctl.export.loading.placement_policy import create_policies, policies_of
from bkctl.export.model.file_names import ENABLE_TTL, stem
from bkctl.export.model.tables import ExportedTable
from bkctl.tidb.rewrite.write_rules import WriteRules
from bkctl.tidb.schema.counters import MAX_SIGNED
from bkctl.tidb.schema.ddl import (
    DDL_MODE,
    create_database,
    create_statement,
    default_statements,
    foreign_key_clause,
    quoted,
    type_of,
)
from bkctl.tidb.schema.meta_reader import DatabaseInfo
from bkctl.tidb.schema.sequences import last_value
from bkctl.tidb.schema.table_info import Table
from bkctl.tidb.values.decode_column import VECTOR
from bkctl.user_data import private

_HEAD = (
    "/*!40101 SET NAMES utf8mb4*/;\n"
    "/*!40014 SET FOREIGN_KEY_CHECKS=0*/;\n"
    f"/*!40101 SET SQL_MODE='{DDL_MODE}'*/;\n"
    "/*!40103 SET TIME_ZONE='+00:00'*/;\n"
)
"""Session settings that allow zero dates and interpret TIMESTAMP defaults as UTC."""


class SchemaFiles:
    """Generates the SQL files that create the databases, tables and views of an export.

    Attributes:
    - `texts`: the contents of each file, by file name.
    - `notes`: warnings for the user.
    - `setup_files`: the files that create placement policies and databases, in that order.
    - `table_files`: the file that creates each table, by the table's file name prefix.
    - `view_files`: the file that creates each SQL view, by the view's file name prefix.
    - `ttl_tables`: the tables whose TTL was on, and is off in their schema files.

    An SQL view is also in `table_files`, because it is first created as a placeholder table.
    """

    def __init__(
        self,
        databases: Iterable[DatabaseInfo],
        tables: Iterable[ExportedTable],
        policies: Iterable[bytes] = (),
        *,
        keeps_ttl: bool = False,
    ) -> None:
        """Generate all schema files; raise CorruptionError for an invalid placement policy."""
        tables, self._keeps_ttl = list(tables), keeps_ttl
        self.texts: dict[str, str] = {}
        self.notes: list[str] = []
        self.tables: list[ExportedTable] = []
        self.setup_files: list[str] = []
        self.table_files: dict[str, str] = {}
        self.view_files: dict[str, str] = {}
        self.ttl_tables: list[ExportedTable] = []
        self._foreign_keys: set[tuple[str, str]] = set()
        for name, statement in create_policies(policies, policies_of(tables)):
            self._add_setup(f"{stem(name)}-placement-policy-create.sql", statement)
        for database in databases:
            self._add_database(database)
        for table in tables:
            self._add_table(table)
        if self.ttl_tables:
            names = (quoted(each.database, each.name) for each in self.ttl_tables)
            self._add(ENABLE_TTL, *(f"ALTER TABLE {name} TTL_ENABLE='ON'" for name in names))

    @property
    def ttl_remark(self) -> str:
        """The line that tells how to turn TTL on after a load, or "" if no table needs that."""
        if not (count := len(self.ttl_tables)):
            return ""
        return (
            f"TTL is off in the schema of {count:,} {'table' if count == 1 else 'tables'}, so that "
            f"TiDB keeps expired rows. To turn it on after the load, run the SQL in {ENABLE_TTL}"
        )

    def add_pairs(self, table: ExportedTable) -> None:
        """Add the schema files that create `table`, normally `tikv.pairs`, and its database.

        An export writes the key-value pairs that belong to no TiDB table as rows of this extra
        table.
        """
        self._add_database(DatabaseInfo(0, table.database, {"charset": "utf8mb4"}))
        self._add_table(table)

    def _add_database(self, database: DatabaseInfo) -> None:
        name = f"IF NOT EXISTS {quoted(database.name)}"  # every TiDB already has `test`
        statement = create_database(database.document, name)
        self._add_setup(f"{stem(database.name)}-schema-create.sql", statement)

    def _add_setup(self, name: str, statement: str) -> None:
        self.setup_files.append(name)
        self._add(name, statement)

    def _add_table(self, table: ExportedTable) -> None:
        self.tables.append(table)
        name = quoted(table.name)
        model = self._without_columnar(table)
        if model.ttl is not None and model.ttl.enable and not self._keeps_ttl:
            model = replace(model, ttl=replace(model.ttl, enable=False))
            self.ttl_tables.append(table)
        try:
            statement = create_statement(model, name, self._constraints(table))
        except UsageError as e:
            self.notes.append(
                f"table {table.shown_name}: {e}, so the export has no CREATE statement for it"
            )
            return
        file = f"{table.stem}-schema{'' if model.sequence is None else '-sequence'}.sql"
        self.table_files[table.stem] = file
        if model.sequence is not None:
            self._add(file, *sequence_statements(model, name, statement))
        elif model.view is not None:
            # A placeholder table lets other views refer to this view before it is created.
            # It has a primary key, which the server may require.
            names = [quoted(each.name.text) for each in model.columns]
            parts = *(f"{each} int" for each in names), *(f"PRIMARY KEY ({e})" for e in names[:1])
            self._add(file, f"CREATE TABLE {name} ({','.join(parts)})")
            drops = f"DROP TABLE IF EXISTS {name}", f"DROP VIEW IF EXISTS {name}"
            self.view_files[table.stem] = f"{table.stem}-schema-view.sql"
            self._add(self.view_files[table.stem], *drops, statement)
        else:
            settings = (for_tidb(f"SET {each}") for each in WriteRules(model).create_settings)
            changes = *map(for_tidb, default_statements(model, name)), *_high_counter(model, name)
            self._add(file, *settings, portable_statement(model, statement), *changes)

    def _without_columnar(self, table: ExportedTable) -> Table:
        """Return the table's definition without the indexes that exist only in TiFlash.

        If there are such indexes, add a warning for the user to `self.notes`.
        """
        lost = [each.name.text for each in table.model.indexes if each.is_columnar]
        if not lost:
            return table.model
        self.notes.append(
            f"table {table.shown_name}: the exported CREATE TABLE omits the indexes "
            f"{private(', '.join(lost))}, because they require TiFlash; add them after the load"
        )
        return table.model.without_columnar_indexes()

    def _constraints(self, table: ExportedTable) -> Iterator[str]:
        """Yield the table's foreign key clauses. Only TiDB sees a name that is already taken.

        MySQL requires the names to be unique within a database, TiDB only within a table.
        """
        for each in table.model.fk_info or ():
            database, name = each.database.text or table.database, each.name.text
            to = quoted(each.table.text)
            if database.lower() != table.database.lower():
                to = quoted(database, each.table.text)
            clause = foreign_key_clause(each, to)
            if (table.database, name.lower()) in self._foreign_keys:
                named = f"CONSTRAINT {quoted(name)}"
                clause = for_tidb(named) + clause.removeprefix(named)
            self._foreign_keys.add((table.database, name.lower()))
            yield clause

    def _add(self, name: str, *statements: str) -> None:
        self.texts[name] = schema_script(*statements)


def schema_script(*statements: str) -> str:
    """Return statements for the client, after the settings that definitions need."""
    return _HEAD + "".join(f"{with_client_safe_comments(each)};\n" for each in statements)


def _high_counter(model: Table, name: str) -> Iterator[str]:
    """Yield an ALTER TABLE that sets the table's next AUTO_INCREMENT value, if it is 2^63 or more.

    CREATE TABLE cannot set such a value.
    """
    if model.auto_inc_id > MAX_SIGNED:
        yield for_tidb(f"ALTER TABLE {name} AUTO_INCREMENT={model.auto_inc_id}")


def portable_statement(table: Table, statement: str) -> str:
    """Adapt the CREATE TABLE `statement` of `table` so that it also runs on MariaDB.

    On MariaDB, vector columns become text columns. CHECK constraints that TiDB does not enforce are
    omitted there, because MariaDB would enforce them and might reject rows.
    """
    for column in table.columns:
        if column.type.kind == VECTOR:
            start, kind = f"\n  {quoted(column.name.text)} ", type_of(column.type)
            either = f"{for_tidb(kind)} {for_mariadb('longtext')}"
            statement = statement.replace(start + kind, start + either)
    for constraint in table.constraints:
        clause = f",\n  CONSTRAINT {quoted(constraint.name.text)} CHECK ({constraint.expr_string})"
        if not constraint.enforced and fits_in_comment(clause):
            hidden = for_tidb_and_mysql(f"{clause} NOT ENFORCED")
            statement = statement.replace(f"{clause} /*!80016 NOT ENFORCED */", f" {hidden}")
    return statement


def sequence_statements(table: Table, name: str, create: str) -> Iterator[str]:
    """Yield the SQL that creates a sequence and makes it continue after its last allocated value.

    The statements are in comments that only TiDB and MariaDB run, because MySQL has no sequences.
    `name` must be quoted already, and `create` is the CREATE SEQUENCE statement.
    """
    for statement in (create, *_positioning(table, name)):
        if fits_in_comment(statement):
            yield for_tidb(statement)
            yield for_mariadb(statement)
        else:
            yield statement


def _positioning(table: Table, name: str) -> Iterator[str]:
    """Yield the SQL that makes a re-created sequence continue where the original stopped.

    The SQL restarts the sequence only at values that the sequence itself could generate, because
    MariaDB uses a RESTART WITH value exactly as given, and rejects one that is out of range.
    """
    assert table.sequence is not None
    sequence, last = table.sequence, last_value(table)
    step = sequence.increment
    sign = 1 if step > 0 else -1
    first, end = sequence.min_value, sequence.max_value
    if step < 0:
        first, end = end, first

    def use_up(origin: int) -> Iterator[str]:
        yield f"ALTER SEQUENCE {name} RESTART WITH {origin + (end - origin) // step * step}"
        yield f"DO NEXTVAL({name})"

    origin = sequence.start
    is_before_start = sign * (last - origin) < 0
    if table.sequence_round is not None:
        has_cycled = table.sequence_round > 0
    else:  # A backup of br does not record the round, so it is inferred from the last value.
        is_off_step = (last - origin) % step != 0 and (last - first) % step == 0
        has_cycled = last != origin - sign and (is_before_start or is_off_step)
    if sequence.is_cycle and has_cycled:
        # After a cycle, TiDB counts the steps from the first value of the range instead of from
        # START, so the new sequence has to cycle too.
        yield from use_up(origin)
        yield f"DO NEXTVAL({name})"
        origin = first
    elif last == origin - sign:
        return  # No value has been allocated.
    following = origin + ((last - origin) // step + 1) * step
    if sign * (following - end) > 0:
        yield from use_up(origin)
    else:
        yield f"ALTER SEQUENCE {name} RESTART WITH {following}"
