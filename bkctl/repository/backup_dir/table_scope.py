"""The databases and tables of a backup that br took: the only keys that such a backup covers.

br does not record its `--db`, `--table` or `--filter`, only the schemas of the tables it selected.
An incremental backup also has the cluster's DDL jobs of its time range. They distinguish a table
that is new, and therefore complete without a base backup, from one that the base should have had.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator
from typing import TYPE_CHECKING, cast

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.proto import backup_pb2
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.schema_entries import ddl_jobs, schema_entries
from bkctl.repository.backupmeta.proto_fields import parsed
from bkctl.tidb.schema.identifiers import quoted
from bkctl.tidb.tablecodec import table_prefix
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.tidb.schema.meta_reader import TableInfo

_SHOWN_NAMES = 4
# Most tables are the same in all backups of a repository, so a catalog holds each one once.
_interned: dict[Hashable, Hashable] = {}


class ScopedTable(Struct, frozen=True, gc=False, cache_hash=True):
    """A table, view or sequence in a backup."""

    database: str
    database_id: int
    name: str
    id: int
    partition_ids: tuple[int, ...] = ()
    is_system: bool = False

    @property
    def full_name(self) -> str:
        """The name as `db.table`."""
        return f"{self.database}.{self.name}"

    @property
    def physical_ids(self) -> tuple[int, ...]:
        """The ID of the table and the IDs of its partitions, which prefix their keys in TiKV."""
        return self.id, *self.partition_ids


class DdlEffects(Struct, frozen=True):
    """The tables and partitions that DDL jobs changed between a backup and its base backup.

    Each field is a set of table or partition IDs:

    - `created`: those created after the base backup, which therefore need no data from it.
    - `exchanged`: tables that already had rows when EXCHANGE PARTITION made them a partition.
    - `incomplete_rows`: those whose rows a DDL job was backfilling during the base backup.
      The rows that the job wrote first are in neither backup.
    - `incomplete_indexes`: like `incomplete_rows`, but the job was backfilling an index.
    """

    created: frozenset[int] = frozenset()
    exchanged: frozenset[int] = frozenset()
    incomplete_rows: frozenset[int] = frozenset()
    incomplete_indexes: frozenset[int] = frozenset()


class TableScope(Struct, frozen=True, cache_hash=True):
    """The databases and tables that a backup taken by br contains.

    `databases` are sorted by name, and `tables` by ID. For an incremental backup, `ddl` says how
    DDL jobs changed the tables since the previous backup.
    """

    databases: tuple[str, ...] = ()
    tables: tuple[ScopedTable, ...] = ()
    ddl: DdlEffects = DdlEffects()

    @property
    def is_cluster(self) -> bool:
        """Whether this looks like a br backup of an entire cluster.

        It does if it contains the `mysql` system database and at least one other database.
        """
        return "mysql" in self.database_keys and len(self.databases) > 1

    @property
    def database_keys(self) -> frozenset[str]:
        """The database names in lower case, for comparing them case-insensitively as TiDB does."""
        return frozenset(name.lower() for name in self.databases)

    @property
    def physical_ids(self) -> frozenset[int]:
        """The IDs of all tables and partitions."""
        return frozenset(each for table in self.tables for each in table.physical_ids)

    def tables_not_in(self, other: TableScope) -> list[ScopedTable]:
        """Return the tables of this backup that another backup does not have, by ID or by name.

        Both are compared, because RENAME TABLE keeps only the ID of a table, and TRUNCATE TABLE
        keeps only its name.
        """
        different = set(self.tables).difference(other.tables)
        if not different:
            return []
        ids = {table.id for table in other.tables}
        names = {(table.database.lower(), table.name.lower()) for table in other.tables}
        return [
            table
            for table in sorted(different, key=lambda table: table.full_name)
            if table.id not in ids and (table.database.lower(), table.name.lower()) not in names
        ]

    def tables_needing_base(self) -> list[ScopedTable]:
        """Return the user tables for which this incremental backup needs data from its base backup.

        These are the tables that were not created after the base backup was taken.
        """
        created = self.ddl.created
        return [table for table in self.tables if table.id not in created and not table.is_system]

    def can_follow(self, base: TableScope) -> bool:
        """Return whether this incremental backup could be restored on top of the backup `base`.

        Only the databases are compared. Whether individual tables are missing from `base` is
        checked separately.
        """
        ids, needed = base.physical_ids, self.tables_needing_base()
        found = base.database_keys | {table.database.lower() for table in needed if table.id in ids}
        is_related = bool(found & self.database_keys)
        return is_related and all(table.database.lower() in found for table in needed)

    def describe(self) -> str:
        """Describe the backup's tables for a message, as in ``database `shop` (41 tables)``."""
        if not self.databases:
            return "no tables"
        if len(self.tables) == len(self.databases) == 1:
            return describe_tables(self.tables)
        return f"{_listed('database', list(map(quoted, self.databases)))} ({self._table_count})"

    @property
    def _table_count(self) -> str:
        return "1 table" if len(self.tables) == 1 else f"{len(self.tables):,} tables"


def describe_tables(tables: Iterable[ScopedTable]) -> str:
    """Return a short phrase that names the first few tables and counts the rest."""
    return _listed("table", [quoted(each.database, each.name) for each in tables])


def _listed(noun: str, names: list[str]) -> str:
    more = f" and {len(names) - _SHOWN_NAMES:,} more" if len(names) > _SHOWN_NAMES else ""
    shown = private(", ".join(names[:_SHOWN_NAMES]))
    return f"{noun}{'s' if len(names) > 1 else ''} {shown}{more}"


def keys_of_ids(physical_ids: Iterable[int], keyspace: bytes = b"") -> KeySet:
    """Return the TiKV key ranges that hold the tables or partitions with these IDs.

    `keyspace` is the key prefix of an API V2 cluster.
    """
    return KeySet.of(
        KeyRange(keyspace + table_prefix(each), keyspace + table_prefix(each + 1))
        for each in physical_ids
        if 0 < each < (1 << 63) - 1
    )


def read_table_scope(
    backup_dir: BackupDir, start_ts: int, *, is_empty_of_br: bool
) -> TableScope | None:
    """Return the databases and tables in a backup taken by br.

    Return None if the backup lists no schemas. If the caller knows that br took the backup and
    found nothing to back up, it sets `is_empty_of_br` and gets an empty TableScope instead.

    `start_ts` is the backup's start timestamp, or 0 for a full backup. Raise CorruptionError if the
    metadata is corrupt.
    """
    databases: set[str] = set()
    tables = sorted(map(_intern, _read_tables(backup_dir, databases)), key=lambda table: table.id)
    if not databases and not is_empty_of_br:
        return None
    scope = TableScope(tuple(sorted(databases)), _intern(tuple(tables)))
    return replace(scope, ddl=_read_ddl_effects(backup_dir, start_ts)) if start_ts else scope


def _read_tables(backup_dir: BackupDir, databases: set[str]) -> Iterator[ScopedTable]:
    """Yield the tables in a backup's metadata, and collect its database names in `databases`."""
    from bkctl.tidb.schema.meta_reader import read_database, read_table

    encoded, database = b"", None
    for entry in schema_entries(backup_dir):
        schema = parsed(backup_pb2.Schema, entry.encoded, backup_dir.where)
        if database is None or schema.db != encoded:
            encoded, database = schema.db, read_database(schema.db)
            databases.add(database.name)
        if schema.table:
            yield scoped_table(read_table(database, schema.table))


def scoped_table(table: TableInfo) -> ScopedTable:
    """Return the names and IDs of a table."""
    database, partition_ids = table.database, table.physical_ids[1:]
    return ScopedTable(
        database.name, database.id, table.name, table.id, partition_ids, database.is_system
    )


def _read_ddl_effects(backup_dir: BackupDir, start_ts: int) -> DdlEffects:
    from bkctl.tidb.schema.ddl_jobs import EXCHANGE_PARTITION

    created, exchanged, rows, indexes = set[int](), set[int](), set[int](), set[int]()
    for job in ddl_jobs(backup_dir):
        if job.type == EXCHANGE_PARTITION:
            exchanged.add(job.table_id)
        if job.creates_tables:
            created |= job.resulting_ids
        if job.start_ts <= start_ts and job.backfills_rows:
            rows |= job.resulting_ids
        if job.start_ts <= start_ts and job.backfills_indexes:
            indexes |= job.resulting_ids
    return DdlEffects(*map(frozenset, (created, exchanged, rows, indexes)))


def _intern[H: Hashable](value: H) -> H:
    return cast(H, _interned.setdefault(value, value))
