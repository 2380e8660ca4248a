"""Databases, tables and placement policies, as an export tells of them beside the rows."""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.table_key_ranges import databases_named_in
from bkctl.tidb.schema.meta_reader import DatabaseInfo, Document, SchemaReader, TableInfo


def _as_stored(table: TableInfo) -> Document:
    return table.document


class Schemas(Struct, frozen=True):
    """All that there are; policies are JSON.

    `document_of` gives a TableInfo with the counters that the table goes on with.
    """

    databases: tuple[DatabaseInfo, ...] = ()
    tables: tuple[TableInfo, ...] = ()
    policies: tuple[bytes, ...] = ()
    document_of: Callable[[TableInfo], Document] = _as_stored


def read_schemas(schemas: SchemaReader) -> Schemas:
    """Those that are among the keys; raises CorruptionError for what is none."""
    schemas.read_counters()
    tables = tuple(schemas.all_tables(keep_unreadable=True))
    policies = tuple(schemas.policies())
    return Schemas(schemas.databases, tables, policies, schemas.as_br_has_it)


def schemas_at_end(chain: ChainReader) -> Schemas:
    """Those at a chain's end; archives of br have no such keys, and tell of them beside the files.

    Raises DamagedBackupError, StorageError.
    """
    schemas = SchemaReader(chain.pairs)
    if schemas.databases:
        return read_schemas(schemas)
    newest, meta = chain.newest
    tables = tuple(chain.tables())
    policies = () if meta.tables is None else meta.tables.policies
    return Schemas(tuple(databases_named_in(newest)), tables, policies)
