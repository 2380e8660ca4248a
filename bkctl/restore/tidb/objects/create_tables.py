"""Creates the tables of a restore in TiDB, under temporary names until they have been checked.

    orders_restoring_1a2b3c_0    while its rows are loaded
    orders                       after the check, or from the start if a changefeed needs that

A table that TiDB cannot create as it was is left out, and the other tables are restored.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import as_completed
from contextlib import suppress

from msgspec.structs import replace

from bkctl.clients.pd import PdClient
from bkctl.clients.sql import SqlClient, SqlError, StatementRejectedError
from bkctl.errors import BkctlError, UsageError
from bkctl.process.threads import Threads
from bkctl.restore.cluster.checks.preflight import Reader
from bkctl.restore.left_sql import LeftSql
from bkctl.restore.tidb.loading.load import LAYOUT
from bkctl.restore.tidb.objects.select_tables import ChosenTable, databases_of
from bkctl.restore.tidb.session import RestoreSession
from bkctl.tidb.rewrite.check_names import with_unique_check_names
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.rewrite.write_rules import WriteRules
from bkctl.tidb.schema.allocators import overflows_shard_bits
from bkctl.tidb.schema.ddl import create_database, create_statement, default_statements, quoted
from bkctl.tidb.schema.meta_reader import Document, Needed, SchemaReader
from bkctl.tidb.schema.sequences import restart_statements
from bkctl.tidb.schema.table_info import ForeignKey, Table, read_model
from bkctl.user_data import private
from bkctl.verdict.notice import Message, Notify, routine

MAX_NAME = 64
STAMPS = 1 << 24
_MOST_SESSIONS, _TABLES_PER_SESSION = 32, 4
_SYNTAX_ERROR, _UNKNOWN_VARIABLE, _DUPLICATE_CHECK_NAME = 1064, 1193, 3822
_NOT_SUPER = (1227, 8121)
# Session variables that some TiDB versions require for creating these kinds of tables.
_ALLOWED = (
    "tidb_enable_list_partition = 1",
    "tidb_enable_table_partition = 1",
    "tidb_enable_global_temporary_table = 1",
    "sql_require_primary_key = 0",
    # These would add options that the original table did not have.
    "tidb_shard_row_id_bits = 0",
    "tidb_pre_split_regions = 0",
)


class NewTables:
    """Creates the restored tables in the target TiDB cluster, and knows which are unfinished.

    `left_out` has the reason for each table that is not restored. `notes` lists how TiDB made each
    table differ from its chosen definition. `published` has the tables and views that an earlier
    run gave their final names, and `in_place` those that are loaded under their final names.
    `replaced` has the definitions of the cluster's tables that --replace replaces, and
    `pending_keys` the foreign keys to live tables that an interrupted swap has yet to give a copy.
    All are keyed by the table's new name. `left_sql` collects statements for the user to run.
    """

    def __init__(self, sql: SqlClient, chosen: Sequence[ChosenTable], stamp: int) -> None:
        """Choose a temporary name for each table to restore, used until it has passed its checks.

        `stamp` is a number that goes into the names and makes them unique to this restore.
        """
        self._sql, self.chosen = sql, chosen
        self._made_databases: list[str] = []
        self._made: dict[TableName, str] = {}
        self._complete: set[TableName] = set()
        self._temporary = {
            each.new_name: name_while_loading(each.new_name, stamp % STAMPS, number)
            for number, each in enumerate(chosen)
        }
        self.left_out = {each.new_name: each.refusal for each in chosen if each.refusal}
        self.notes: dict[TableName, list[Message]] = {each.new_name: [] for each in chosen}
        self.published: dict[TableName, Table] = {}
        self.in_place: set[TableName] = set()
        self.replaced: dict[TableName, Table] = {}
        self.pending_keys: dict[TableName, list[ForeignKey]] = {}
        self.left_sql: list[LeftSql] = []

    @property
    def remaining(self) -> list[ChosenTable]:
        """Return the tables, views and sequences that have not been excluded from the restore."""
        return [each for each in self.chosen if each.new_name not in self.left_out]

    @property
    def with_rows(self) -> list[ChosenTable]:
        """Return the tables that are still being restored, without views and sequences."""
        return [each for each in self.unpublished if each.has_rows]

    @property
    def unpublished(self) -> list[ChosenTable]:
        """Return the remaining objects, without those that an earlier run has finished."""
        return [each for each in self.remaining if each.new_name not in self.published]

    def temporary_name(self, chosen: ChosenTable) -> TableName:
        """Return the (database, name) under which an object exists until the restore finishes.

        Sequences, views and the tables `in_place` use their final name.
        """
        name = chosen.new_name
        return self._temporary[name] if chosen.has_rows and name not in self.in_place else name

    def check_privileges(self, warn: Notify) -> None:
        """Raise UsageError if the TiDB user is not allowed to run ADMIN CHECK TABLE."""
        try:
            self._sql.rows("ADMIN SHOW DDL")
        except StatementRejectedError as e:
            if e.code not in _NOT_SUPER:
                unknown = "cannot check for the SUPER privilege, so the user is assumed to have it"
                warn(routine(f"{unknown}: {e}"))
                return
            raise UsageError(
                f"{e}; the restore runs ADMIN CHECK TABLE, which requires the SUPER privilege. "
                "Specify a user that has it with --tidb-user"
            ) from None

    def taken(self) -> list[ChosenTable]:
        """Return the tables to be restored whose names are in use in the cluster."""
        existing = self.existing(each.new_name for each in self.remaining)
        return [
            each
            for each in self.unpublished
            if folded(each.new_name) in existing
            and not (self.has(each) and self.temporary_name(each) == each.new_name)
        ]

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
        return {folded((str(database), str(table))) for database, table in found}

    def adopt(self, each: ChosenTable) -> None:
        """Count a table or sequence that exists in the cluster as created by this restore."""
        kind = "TABLE" if each.has_rows else "SEQUENCE"
        self._made[each.new_name] = f"DROP {kind} {quoted(*self.temporary_name(each))}"

    def has(self, each: ChosenTable) -> bool:
        """Return whether this restore has created a table or sequence, and not finished it."""
        return each.new_name in self._made

    def adopt_databases(self, names: Sequence[str]) -> None:
        """Mark an earlier run's databases as unfinished if they hold only this restore's tables."""
        own = {folded(self.temporary_name(e)) for e in self.chosen if self.has(e)}
        used = {database for database, _ in self.existing((each, "") for each in names) - own}
        unused = self.databases() - used
        self._made_databases = [each for each in names if each.lower() in unused]

    def missing_databases(self) -> list[str]:
        """Return the databases that `create` will create."""
        existing = self.databases()
        return [name for name in databases_of(self.remaining) if name.lower() not in existing]

    def databases(self) -> set[str]:
        """Return the names of the cluster's databases, in lower case."""
        return {str(row[0]).lower() for row in self._sql.rows("SHOW DATABASES")}

    def create(self, *, has_changefeed: bool) -> list[ChosenTable]:
        """Create missing databases, sequences and empty tables; return the sequences and tables."""
        self._allow(self._sql)
        self._create_databases()
        missing = [each for each in self.unpublished if not self.has(each) and not each.table.view]
        self._create_in_turn(each for each in missing if each.table.sequence is not None)
        # TiCDC has to split the text of a merged job into its statements again, and can fail.
        if not has_changefeed:
            self._create_together([each for each in missing if _is_plain(each.table)])
        self._create_in_turn(e for e in missing if e.has_rows and not self.has(e))
        return [each for each in missing if self.has(each)]

    def _create_in_turn(self, objects: Iterable[ChosenTable]) -> None:
        for each in objects:
            try:
                if each.table.sequence is not None:
                    self._create_sequence(each)
                elif overflows_shard_bits(each.table):
                    self._create_with_default_shard_bits(each)
                else:
                    self._create_table(each)
            except StatementRejectedError as e:
                self.leave_out(each, _rejected(e))

    def _create_together(self, tables: Sequence[ChosenTable]) -> None:
        """Create many tables in concurrent sessions, whose statements TiDB merges into fewer jobs.

        A merged job fails as a whole, so a rejected table is left to `_create_in_turn`. So is the
        share of a session that cannot be opened, as under a limit on the user's connections.
        """
        waiting = deque(tables)

        def create_next() -> None:
            try:
                sql = RestoreSession(self._sql.server)
            except BkctlError:
                return
            with sql, suppress(IndexError):
                self._allow(sql)
                while each := waiting.popleft():
                    with suppress(StatementRejectedError):
                        sql.rows(create_statement(each.table, quoted(*self.temporary_name(each))))
                        self.adopt(each)

        if (sessions := min(_MOST_SESSIONS, len(tables) // _TABLES_PER_SESSION)) > 1:
            with Threads(sessions, thread_name_prefix="create") as threads:
                try:
                    for done in as_completed(threads.submit(create_next) for _ in range(sessions)):
                        done.result()
                finally:
                    waiting.clear()

    def leave_out(self, each: ChosenTable, reason: str) -> None:
        """Exclude a table from the restore, and drop it if it has been created."""
        self.discard(each)
        self.left_out[each.new_name] = reason

    def discard(self, each: ChosenTable) -> None:
        """Drop an unfinished table or sequence if it has been created."""
        if each.new_name in self._made:
            self._sql.rows(self._made[each.new_name])
            del self._made[each.new_name]
        self._complete.discard(each.new_name)

    def _allow(self, sql: SqlClient) -> None:
        own = {one for each in self.with_rows for one in WriteRules(each.table).create_settings}
        for setting in (*_ALLOWED, *own):
            _set(sql, setting)

    def _create_databases(self) -> None:
        existing = self.databases()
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

    def create_empty_databases(self, databases: Mapping[str, Document]) -> Iterator[str]:
        """Create those of the databases that are missing, and yield a message for each failure."""
        existing = self.databases() if databases else set()
        for name in (each for each in databases if each.lower() not in existing):
            try:
                self._sql.rows(create_database(databases[name], quoted(name)))
            except StatementRejectedError as e:
                yield f"database {private(name)}, which has no tables, cannot be created: {e}"

    def _create_sequence(self, each: ChosenTable) -> None:
        name = quoted(*each.new_name)
        self._sql.rows(create_statement(each.table, name))
        self.adopt(each)
        for statement in restart_statements(each.table, name):
            self._sql.rows(statement)

    def _create_with_default_shard_bits(self, each: ChosenTable) -> None:
        _set(self._sql, f"tidb_shard_row_id_bits = {each.table.shard_row_id_bits}")
        try:
            self._create_table(replace(each, table=replace(each.table, shard_row_id_bits=0)))
        finally:
            _set(self._sql, "tidb_shard_row_id_bits = 0")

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
        self.adopt(each)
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
        if each.new_name not in self.replaced:  # It gets the names back after the swap.
            self.notes[each.new_name] += notes
        return table

    def keep(self, complete: Iterable[TableName]) -> None:
        """Mark objects as complete, so that `removal` spares them and their databases."""
        self._complete.update(complete)

    @property
    def has_complete(self) -> bool:
        """Whether any object has passed its checks, and has or is about to get its final name."""
        return bool(self._complete)

    def drop_unused_databases(self) -> None:
        """Drop the empty databases that this restore created but restored nothing into."""
        needed = {each.new_name[0].lower() for each in self.remaining}
        unused = [each for each in self._made_databases if each.lower() not in needed]
        self.drop_if_empty(unused)
        self._made_databases = [each for each in self._made_databases if each not in unused]

    def drop_if_empty(self, databases: Sequence[str]) -> None:
        """Drop those of the `databases` that have no tables."""
        occupied = {database for database, _ in self.existing((each, "") for each in databases)}
        for name in databases:
            if name.lower() not in occupied:
                self._sql.rows(f"DROP DATABASE {quoted(name)}")

    @property
    def removal(self) -> tuple[str, ...]:
        """The DROP statements for this restore's incomplete tables, sequences and databases."""
        used = {database.lower() for database, _ in self._complete}
        databases = (each for each in self._made_databases if each.lower() not in used)
        drops = (drop for name, drop in self._made.items() if name not in self._complete)
        return (*drops, *(f"DROP DATABASE {quoted(each)}" for each in databases))

    @property
    def has_unfinished(self) -> bool:
        """Whether the cluster has an unfinished table or sequence of this restore."""
        return bool(self._made)

    def drop(self) -> None:
        """Drop the tables, sequences and databases that this restore created but did not finish."""
        for statement in self.removal:
            self._sql.rows(statement)
        self._made.clear()
        self._made_databases.clear()


def _set(sql: SqlClient, setting: str) -> None:
    try:
        sql.rows(f"SET SESSION {setting}")
    except SqlError as e:
        if e.code != _UNKNOWN_VARIABLE:
            raise


def _is_plain(table: Table) -> bool:
    """Return whether one statement creates a table, whatever other tables are being created.

    The names of CHECK constraints must be unique in a database, which a merged job does not check.
    """
    is_special = table.sequence is not None or table.constraints or overflows_shard_bits(table)
    return not (is_special or any(default_statements(table, "")))


def _rejected(error: StatementRejectedError) -> str:
    return (
        f"TiDB rejects its definition: {error}; restore it into a TiDB with the version and "
        "settings of the source cluster"
    )


def name_while_loading(name: TableName, stamp: int, number: int) -> TableName:
    """Return the temporary name of the table at the position `number` in the run `stamp`."""
    database, table = name
    suffix = f"_restoring_{stamp:06x}_{number}"
    return database, table[: MAX_NAME - len(suffix)] + suffix


def folded(name: TableName) -> TableName:
    """Return a name in lower case, as TiDB compares it."""
    return name[0].lower(), name[1].lower()


def has_other_tables(pd: PdClient, ids: Collection[int]) -> bool:
    """Return whether the cluster has a user's table besides those with these IDs."""
    schemas = SchemaReader(Reader(LAYOUT, pd, pd.tso()).pairs)
    needed = Needed(lambda each: not each.is_system)
    return any(each.id not in ids for each in schemas.all_tables(needed, keep_unreadable=True))


def read_tables(pd: PdClient, names: Iterable[TableName]) -> dict[TableName, Table]:
    """Read the named tables' definitions and ID counters from TiKV, skipping missing tables."""
    wanted = {folded(name): name for name in names}
    databases = {database for database, _ in wanted}
    schemas = SchemaReader(Reader(LAYOUT, pd, pd.tso()).pairs)
    found = {
        wanted[name]: info
        for info in schemas.all_tables(Needed(lambda each: each.name.lower() in databases))
        if (name := folded((info.database.name, info.name))) in wanted
    }
    schemas.read_counters(found.values())
    return {
        name: read_model(schemas.table_info_with_counters(info), ".".join(name))
        for name, info in found.items()
    }
