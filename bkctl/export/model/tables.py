"""Selects the tables to export, and maps the keys of rows to their tables."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from bkctl.export.model import raw_kv as pairs
from bkctl.export.model import rows_by_id
from bkctl.export.model.file_names import stem
from bkctl.export.model.schemas import Schemas
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.storage.scratch import read_scratch, write_scratch
from bkctl.tidb.rewrite.check_names import with_unique_check_names
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.rewrite.write_rules import describe_full_counter
from bkctl.tidb.schema.allocators import overflows_shard_bits
from bkctl.tidb.schema.ddl import foreign_key_clause, quoted
from bkctl.tidb.schema.meta_reader import DatabaseInfo, TableInfo
from bkctl.tidb.schema.table_info import PUBLIC, UNSIGNED, ForeignKey, Name, Table
from bkctl.tidb.schema.table_selection import select_tables
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import MAX_TABLE_ID, META, META_END, TablePart, table_prefix
from bkctl.tidb.values.supported_features import (
    UnsupportedTableError,
    describe_omissions,
    read_supported_model,
)
from bkctl.tidb.values.table_decoder import data_columns
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_NON_TABLE_KEYS = KeySet.of(
    [
        KeyRange(b"", b"mDDLJobHi\xff"),
        KeyRange(b"mDDLJobHj", table_prefix(0)),
        KeyRange(b"u", b""),
    ]
)
"""The keys outside TiDB's tables, except the DDL job history, which can be large. The other meta
keys are filtered out later (`bkctl.export.output.row_files`)."""


class ExportedTable(Struct, frozen=True):
    """A table, SQL view or sequence that is selected for export.

    Fields:
    - `model`: the table's definition.
    - `ids`: the table or partition IDs in the keys of its rows.
    - `wide`: the IDs of the columns that need a more permissive Parquet type than usual.
    - `notes`: warnings about how the exported definition differs from the original.
    - `refusal`: why bkctl cannot export the table. If set, `ids` and `model` are empty.
    - `fields`: for a table without a schema, the fields of its rows (see `rows_by_id`).
    - `unfinished`: a warning if the table was still being loaded.
    - `remarks`: like `notes`, but they need no action.
    """

    database: str
    name: str
    model: Table
    ids: tuple[int, ...]
    wide: frozenset[int] = frozenset()
    notes: tuple[str, ...] = ()
    refusal: str = ""
    fields: frozenset[int] = frozenset()
    unfinished: str = ""
    remarks: tuple[str, ...] = ()

    @property
    def is_computed(self) -> bool:
        """Whether every column of the table is a generated column.

        The rows of such a table have no values to export, so only the SQL format can represent
        them.
        """
        return bool(self.ids) and not data_columns(self.model)

    @property
    def full_name(self) -> str:
        """The table's name as `database.table`."""
        return f"{self.database}.{self.name}"

    @property
    def shown_name(self) -> str:
        """The table's name for messages, marked as user data."""
        return private(self.full_name)

    @property
    def stem(self) -> str:
        """The unique prefix of the table's file names, with any dots in the names escaped."""
        return stem(self.database, self.name)


class ExportedTables(Struct, frozen=True, dict=True):
    """All tables of an export, with a lookup of the table that a key belongs to.

    Fields:
    - `tables`: the selected TiDB tables, SQL views and sequences.
    - `pairs`: an extra table for the key-value pairs outside TiDB's tables, or None to skip them.
    - `has_schemas`: whether the source has TiDB schemas. If not, all keys go to `pairs`.
    - `id_database`: the database to which rows without a schema are exported by table ID. If it is
      empty, such rows are treated like other keys.
    - `known_ids`: with `id_database`, the IDs of all tables and partitions that have a schema.
    - `skips_meta`: whether to leave out the range of TiDB's meta keys, because it is locked.
    """

    tables: tuple[ExportedTable, ...]
    pairs: ExportedTable | None = None
    has_schemas: bool = True
    id_database: str = ""
    known_ids: frozenset[int] = frozenset()
    skips_meta: bool = False

    def lacks_schema(self, part: TablePart) -> bool:
        """Return whether `part` has the rows of a schemaless table that is exported by its ID."""
        return (
            bool(self.id_database)
            and part.index_id is None
            and 0 < part.table_id < MAX_TABLE_ID
            and part.table_id not in self.known_ids
        )

    def with_found(self, found: Mapping[int, frozenset[int]]) -> ExportedTables:
        """Return a copy that also exports the tables without a schema that workers have found.

        `found` maps each table ID to the column IDs and types seen in its rows.
        """
        added = [
            self._table_by_id(table_id, fields)
            for table_id, fields in sorted(found.items())
            if self.lacks_schema(TablePart(table_id))
        ]
        return replace(self, tables=(*self.tables, *added))

    def _table_by_id(self, table_id: int, fields: frozenset[int]) -> ExportedTable:
        model = rows_by_id.table_by_id(table_id, fields)
        return ExportedTable(self.id_database, model.name.text, model, (table_id,), fields=fields)

    @cached_property
    def by_id(self) -> dict[int, ExportedTable]:
        """The tables, keyed by the table and partition IDs in their row keys."""
        return {each: table for table in self.tables for each in table.ids}

    def of(self, part: TablePart | None) -> ExportedTable | None:
        """Return the exported table that a group of keys belongs to, or None to skip them.

        `part` says which TiDB table or index the keys are from; it is None for keys not written by
        TiDB.

        - Rows of a selected table belong to that table.
        - Index entries, and rows of other tables, are not exported.
        - Keys not written by TiDB belong to `self.pairs`, the optional table of plain key-value
          pairs. So do all keys if the source has no TiDB schemas.
        """
        if part is None or part.table_id < 0 or not self.has_schemas:
            return self.pairs  # a non-TiDB key such as tee_time_r7 only looks like a row key
        return self.by_id.get(part.table_id) if part.index_id is None else None

    @property
    def keys(self) -> KeySet:
        """The key ranges that the export covers, as raw user keys."""
        if not self.has_schemas:
            return ALL_KEYS - KeySet.of([KeyRange(META, META_END)] if self.skips_meta else [])
        parts = (TablePart(each) for each in self.by_id)
        rows = KeySet.of(KeyRange(part.prefix, part.end) for part in parts)
        if self.id_database:
            known = (KeyRange(table_prefix(n), table_prefix(n + 1)) for n in self.known_ids)
            rows |= KeySet.of([KeyRange(table_prefix(0), b"u")]) - KeySet.of(known)
        return rows if self.pairs is None else rows | _NON_TABLE_KEYS

    def save(self, path: Path, cipher: Cipher | None) -> None:
        """Write the tables to export to a temporary file, from which workers load them."""
        write_scratch(path, msgspec.json.encode(self), cipher)

    @classmethod
    def load(cls, path: Path, cipher: Cipher | None) -> ExportedTables:
        """Read the tables from a file that `save` wrote."""
        return msgspec.json.decode(read_scratch(path, cipher), type=cls)


def chosen_tables(
    schemas: Schemas, wanted: TableFilter | None
) -> Iterator[tuple[TableInfo, ExportedTable]]:
    """Yield the stored and the exported definition of each table that the filter `wanted` selects.

    SQL views and sequences count as tables. Without a filter, all but system tables are selected. A
    table that bkctl cannot export is yielded too, with the reason in its `refusal` field. Raise
    UsageError if the filter selects no table.
    """
    selected = select_tables(schemas.tables, wanted, (each.name for each in schemas.databases))
    supported: list[tuple[TableInfo, Table]] = []
    for info in selected:
        try:
            model = read_supported_model(info, schemas.document_of)
        except UnsupportedTableError as e:
            empty = Table(info.id, Name(info.name))
            yield info, ExportedTable(info.database.name, info.name, empty, (), refusal=str(e))
            continue
        if info.document.get("state") == PUBLIC:  # else it is being created or dropped
            supported.append((info, model))
    models = {(info.database.name.lower(), info.name.lower()): model for info, model in supported}
    check_names: dict[int, set[str]] = {}
    for info, model in supported:
        table = _exported(info, model, models, check_names.setdefault(info.database.id, set()))
        if wanted is not None and wanted.partitions:
            note = f"only these partitions are exported: {private(', '.join(wanted.partitions))}"
            table = replace(table, ids=info.selected_ids(wanted), remarks=(*table.remarks, note))
        yield info, table


def _exported(
    info: TableInfo, model: Table, models: Mapping[TableName, Table], check_names: set[str]
) -> ExportedTable:
    """Prepare one table for export: change its definition, `model`, so that it can be loaded again.

    Foreign keys that could not be loaded are removed, and CHECK constraints get unique names. The
    result has a message for each change.

    `models` has the definitions of all exported tables. `check_names` has the CHECK constraint
    names already used in the database; this table's names are added to it.
    """
    name = info.database.name, info.name
    ids = tuple(each.id for each in model.partitions) or (model.id,)
    if model.view is not None or model.sequence is not None:
        ids = ()
    model, notes = with_loadable_foreign_keys(name, model, models)
    model, renamed = with_unique_check_names(model, info.name, check_names)
    check_names.update(each.name.folded for each in model.constraints)
    remarks = *renamed, *describe_omissions(info.document)
    if describe_full_counter(model, ""):  # Loading the rows raises the counter as far as needed.
        model = replace(model, auto_inc_id=1)
    if overflows_shard_bits(model):
        model = replace(model, shard_row_id_bits=0, pre_split_regions=0)
        remarks += ("SHARD_ROW_ID_BITS is left out, because the table's IDs reach those bits",)
    if info.document.get("cache_table_status"):
        model = replace(model, cache_table_status=1)
    return ExportedTable(
        *name,
        model,
        ids,
        notes=tuple(notes),
        unfinished=str(info.unfinished or ""),
        remarks=remarks,
    )


def pairs_as_table(
    key_format: pairs.ExportKeyFormat,
    others: Iterable[ExportedTable] = (),
    *,
    is_raw: bool,
    api_version: int,
) -> ExportedTable:
    """Create `tikv.pairs`, the extra table for the key-value pairs outside TiDB's tables.

    `others` are the exported TiDB tables. If one of them is also named `tikv.pairs`, underscores
    are appended to the extra table's name to make it unique.
    """
    model = pairs.pairs_table(key_format, is_raw=is_raw, api_version=api_version)
    taken = {each.name.lower() for each in others if each.database.lower() == pairs.DATABASE}
    name = pairs.TABLE
    while name in taken:
        name += "_"
    return ExportedTable(pairs.DATABASE, name, replace(model, name=Name(name)), ())


def databases_of(found: Iterable[TableInfo]) -> list[DatabaseInfo]:
    """Return the distinct databases of the given tables."""
    return list({info.database.id: info.database for info in found}.values())


def with_loadable_foreign_keys(
    name: TableName, table: Table, exported: Mapping[TableName, Table]
) -> tuple[Table, list[str]]:
    """Remove the foreign keys that TiDB never enforced, or that could not be created on import.

    `name` is the database and table name of `table`. `exported` has the definitions of all exported
    tables by lower-case name, to look up the referenced tables. Return the new definition of
    `table`, and a warning for the user about each removed foreign key.
    """
    kept, notes = [], []
    for key in table.foreign_keys:
        database = key.database.text or name[0]
        parent = exported.get((database.lower(), key.table.folded))
        if not key.is_enforced:
            why = "TiDB never enforced it; to enforce it"
        elif parent is not None and not _has_matching_types(key, table, parent):
            why = "its columns and the referenced columns have different types; after aligning them"
        else:
            kept.append(key)
            continue
        constraint = foreign_key_clause(key, quoted(database, key.table.text))
        notes.append(
            f"foreign key {private(ascii(key.name.text))} is left out, because {why}, run: "
            f"ALTER TABLE {private(f'{quoted(*name)} ADD {constraint}')}"
        )
    return replace(table, fk_info=kept), notes


def _has_matching_types(key: ForeignKey, child: Table, parent: Table) -> bool:
    """Return whether a foreign key's columns have the same types as the columns they reference.

    CREATE TABLE requires this, but MODIFY COLUMN may have changed the types since.
    """
    return _types(child, key.cols) == _types(parent, key.ref_cols)


def _types(table: Table, names: list[Name] | None) -> list[object]:
    types = {
        each.name.folded: (each.type.kind, each.has(UNSIGNED), each.type.collation)
        for each in table.columns
    }
    return [types.get(each.folded) for each in names or ()]
