"""List the tables of a backup, and convert table filters to sets of keys."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.proto import backup_pb2
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.schema_entries import schema_entries
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.backupmeta.proto_fields import parsed
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.tidb.schema.meta_reader import (
    ALL_TABLES,
    DatabaseInfo,
    Needed,
    SchemaReader,
    TableInfo,
    read_database,
    read_table,
)
from bkctl.tidb.schema.table_selection import select_tables
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import META_KEYS, table_prefix
from bkctl.tidb.values.import_jobs import JOB_TABLE

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


def tables_named_in(backup_dir: BackupDir, needed: Needed = ALL_TABLES) -> Iterator[TableInfo]:
    """Iterate over the `needed` tables in a backup's metadata.

    Raise CorruptionError for invalid schemas, or StorageError.
    """
    schemas = (entry.encoded for entry in schema_entries(backup_dir))
    return tables_in(schemas, backup_dir.where, needed)


def tables_in(
    schemas: Iterable[bytes], where: str, needed: Needed = ALL_TABLES
) -> Iterator[TableInfo]:
    """Yield the `needed` tables that backupmeta's encoded entries describe."""
    for database, table in _definitions(schemas, where):
        if table and needed.database(database) and not needed.rules_out(database, table):
            yield read_table(database, table)


def databases_named_in(backup_dir: BackupDir) -> list[DatabaseInfo]:
    """Return the databases in a backup's metadata, including those without tables.

    Raise CorruptionError for invalid schemas, or StorageError.
    """
    found = _definitions((each.encoded for each in schema_entries(backup_dir)), backup_dir.where)
    return list({database.id: database for database, _ in found}.values())


def _definitions(schemas: Iterable[bytes], where: str) -> Iterator[tuple[DatabaseInfo, bytes]]:
    """Decode backupmeta's schema entries into (database, table definition as JSON) pairs.

    The JSON is empty for a database without tables.
    """
    database_of = cache(read_database)
    for encoded in schemas:
        schema = parsed(backup_pb2.Schema, encoded, where)
        if schema.db or schema.table:
            yield database_of(schema.db), schema.table


def tables_at_end(
    schemas: SchemaReader, newest: BackupDir, wanted: TableFilter | None = None
) -> Iterator[TableInfo]:
    """Iterate over the TiDB tables at the end of a backup chain, or only over the `wanted` ones.

    The tables are read from the TiDB meta keys in the chain. Backups taken by br have no meta keys,
    so their tables are read from the backup metadata.
    """
    needed = Needed.for_filter(wanted)
    found = schemas.all_tables(needed) if schemas.databases else tables_named_in(newest, needed)
    return (table for table in found if wanted is None or table.matches(wanted))


def keys_to_back_up(schemas: SchemaReader, wanted: TableFilter) -> KeySet:
    """Return the keys that a backup with the table filter `wanted` must contain.

    These are the keys of the selected tables, of mysql.tidb and of the import jobs, and all TiDB
    meta keys. A restore's temporary tables are included, because they become the real ones.
    """
    wanted = replace(wanted, on_skipped=None)
    databases = (each.name for each in schemas.databases)
    keys = keys_of_tables(schemas.all_tables(Needed.for_filter(wanted)), wanted, databases)
    settings = TableFilter.parse(["mysql.tidb", JOB_TABLE])
    found = (
        each for each in schemas.all_tables(Needed.for_filter(settings)) if each.matches(settings)
    )
    return keys | keys_of_ids(each.id for each in found) | META_KEYS


def key_selector(
    wanted: TableFilter | None,
    read_window: Callable[[SchemaReader], tuple[bytes, bytes]] | None = None,
) -> Callable[[SchemaReader], KeySet] | None:
    """Return a function that finds the keys to back up in the schemas, or None if it needs none.

    `wanted` is the parsed --filter. `read_window` resolves table names in --start-key and
    --end-key.
    """
    if wanted is None and read_window is None:
        return None

    def select(schemas: SchemaReader) -> KeySet:
        keys = ALL_KEYS if wanted is None else keys_to_back_up(schemas, wanted)
        return keys if read_window is None else keys.within(KeyRange(*read_window(schemas)))

    return select


def is_excluded(table: TableInfo, excluded: KeySet) -> bool:
    """Return whether a table is among the keys that a backup's filter did not select."""
    return table_prefix(table.id) in excluded


def tables_of_files(
    backup_dir: BackupDir, files: Iterable[BackupFile], cipher: Cipher | None = None
) -> Iterator[TableInfo]:
    """Yield the TiDB tables whose schemas are stored in the SST files of a full backup.

    The backup need not be published yet.
    """
    yield from SchemaReader(BackupSnapshot(backup_dir, files, cipher).pairs).all_tables()


def keys_of_tables(
    tables: Iterable[TableInfo], wanted: TableFilter, databases: Iterable[str] = ()
) -> KeySet:
    """Return the keys of the tables, or of their partitions, that `select_tables` selects."""
    selected = select_tables(tables, wanted, databases)
    return keys_of_ids(id for table in selected for id in table.selected_ids(wanted))
