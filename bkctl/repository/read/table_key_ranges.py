"""List the tables of a backup, and convert table filters to sets of keys."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from bkctl.codec.proto import backup_pb2
from bkctl.errors import UsageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.schema_entries import schema_entries
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.backupmeta.proto_fields import parsed
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.tidb.schema.meta_reader import (
    DatabaseInfo,
    SchemaReader,
    TableInfo,
    read_database,
    read_table,
)
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import META, META_END, table_prefix

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher


def tables_named_in(backup_dir: BackupDir, limit: int | None = None) -> Iterator[TableInfo]:
    """Iterate over the tables in a backup's metadata, reading at most `limit` bytes of schemas.

    Raise CorruptionError for invalid schemas, or StorageError.
    """

    def within_limit() -> Iterator[bytes]:
        size = 0
        for entry in schema_entries(backup_dir):
            size += len(entry.encoded)
            if limit is not None and size > limit:
                return
            yield entry.encoded

    return tables_in(within_limit(), backup_dir.where)


def tables_in(schemas: Iterable[bytes], where: str) -> Iterator[TableInfo]:
    """Yield the tables that backupmeta's encoded schema entries describe.

    Entries that describe an empty database are skipped.
    """
    for encoded in schemas:
        schema = parsed(backup_pb2.Schema, encoded, where)
        if schema.table:
            yield read_table(read_database(schema.db), schema.table)


def databases_named_in(backup_dir: BackupDir) -> list[DatabaseInfo]:
    """Return the databases in a backup's metadata, including those without tables.

    Raise CorruptionError for invalid schemas, or StorageError.
    """
    found: dict[int, DatabaseInfo] = {}
    for entry in schema_entries(backup_dir):
        schema = parsed(backup_pb2.Schema, entry.encoded, backup_dir.where)
        if schema.db:
            database = read_database(schema.db)
            found[database.id] = database
    return list(found.values())


def tables_at_end(schemas: SchemaReader, newest: BackupDir) -> Iterator[TableInfo]:
    """Iterate over the TiDB tables that exist at the end timestamp of a backup chain.

    The tables are read from the TiDB meta keys in the chain. Backups taken by br have no meta keys,
    so their tables are read from the backup metadata.
    """
    return schemas.all_tables() if schemas.databases else tables_named_in(newest)


def keys_to_back_up(schemas: SchemaReader, wanted: TableFilter) -> KeySet:
    """Return the keys that a backup with the table filter `wanted` must contain.

    These are the keys of the selected tables, the keys of mysql.tidb, and all TiDB meta keys.
    """
    keys = keys_of_tables(schemas.all_tables(), wanted)
    with_settings = TableFilter.parse([*wanted.texts, "mysql.tidb"])
    return (
        keys
        | keys_of_tables(schemas.all_tables(), with_settings)
        | KeySet((KeyRange(META, META_END),))
    )


def tables_of_files(
    backup_dir: BackupDir, files: Iterable[BackupFile], cipher: Cipher | None = None
) -> Iterator[TableInfo]:
    """Yield the TiDB tables whose schemas are stored in the SST files of a full backup.

    The backup need not be finalized yet.
    """
    yield from SchemaReader(BackupSnapshot(backup_dir, files, cipher).pairs).all_tables()


def keys_of_tables(tables: Iterable[TableInfo], wanted: TableFilter) -> KeySet:
    """Return the key ranges of those `tables` that match the table filter `wanted`.

    Their partitions are included. Raise UsageError if no table matches.
    """
    found = [
        KeyRange(table_prefix(table_id), table_prefix(table_id + 1))
        for table in tables
        if wanted.takes(table.database.name, table.name)
        for table_id in table.physical_ids
    ]
    if not found:
        raise UsageError(
            f"--filter {' '.join(wanted.texts)}: no table fits this filter; use the form db.table"
        )
    return KeySet.of(found)
