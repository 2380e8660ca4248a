"""Reads the databases, tables and placement policies whose definitions an export includes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.table_key_ranges import databases_named_in, tables_named_in
from bkctl.tidb.schema.meta_reader import DatabaseInfo, Document, SchemaReader, TableInfo
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.values.import_jobs import ONLY_JOB_TABLE, Loaders, find_job_table, with_loaders


def _as_stored(table: TableInfo) -> Document:
    return table.document


class Schemas(Struct, frozen=True):
    """The definitions of the databases, tables and placement policies in the data to export.

    If they were read for a table filter, `tables` has only the selected ones. `has_tables` tells
    whether the data has any table.

    `policies` has the JSON definition of each placement policy. `document_of` is a function that
    returns a table's definition as parsed JSON, including the next values of its ID counters, such
    as AUTO_INCREMENT. `job_table` is mysql.tidb_import_jobs, whether or not it is selected.

    The other fields are for a rescue:
    - `notes`: warnings about where the schemas come from, or why there are none.
    - `loss`: why some or all schemas are missing, which makes the export partial; or empty.
    - `is_locked`: a transaction has locked TiDB's meta keys, so they cannot be exported.
    - `may_lack_tables`: the data can have rows of tables that are not in `tables`.
    """

    databases: tuple[DatabaseInfo, ...] = ()
    tables: tuple[TableInfo, ...] = ()
    policies: tuple[bytes, ...] = ()
    document_of: Callable[[TableInfo], Document] = _as_stored
    has_tables: bool = False
    notes: tuple[str, ...] = ()
    loss: str = ""
    is_locked: bool = False
    may_lack_tables: bool = False
    job_table: TableInfo | None = None

    def with_loaders(self, loaders: Loaders) -> Schemas:
        """Return the same schemas, in which each table has the job that is loading it."""
        return replace(self, tables=tuple(with_loaders(self.tables, loaders)))


class BorrowedSchemas(Struct, frozen=True):
    """Schemas from another source than the rows, which `origin` names for messages.

    `cluster_id` is that source's cluster and `ts` the time of the schemas, each 0 if unknown.
    """

    schemas: Schemas
    origin: str
    cluster_id: int
    ts: int


def read_schemas(schemas: SchemaReader, wanted: TableFilter | None = None) -> Schemas:
    """Read the schemas from TiDB's meta keys; raise CorruptionError if they are invalid."""
    every = partial(schemas.all_tables, keep_unreadable=True)
    tables = tuple(every() if wanted is None else schemas.matching(wanted))
    schemas.read_counters(tables)
    policies, has_tables = tuple(schemas.policies()), bool(tables) or any(every())
    return Schemas(
        schemas.databases,
        tables,
        policies,
        schemas.table_info_with_counters,
        has_tables,
        job_table=find_job_table(every(ONLY_JOB_TABLE)),
    )


def schemas_at_end(chain: ChainReader, wanted: TableFilter | None = None) -> Schemas:
    """Return the TiDB database, table and policy definitions as of the newest backup in `chain`.

    They are read from TiDB's meta keys. Backups taken by br have no meta keys, so their definitions
    are read from backupmeta. Raise DamagedBackupError or StorageError if the backup cannot be read.
    """
    schemas = SchemaReader(chain.pairs)
    if schemas.databases:
        return read_schemas(schemas, wanted)
    newest, meta = chain.newest
    tables = tuple(chain.tables(wanted))
    policies = () if meta.tables is None else meta.tables.policies
    has_tables = bool(tables) or any(tables_named_in(newest))
    return Schemas(
        tuple(databases_named_in(newest)),
        tables,
        policies,
        has_tables=has_tables,
        job_table=find_job_table(tables),
    )
