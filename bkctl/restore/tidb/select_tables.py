"""Which tables of a backup come back, under which names, and what cannot come with them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import UsageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.read.table_key_ranges import tables_at_end
from bkctl.tidb.rewrite.rename_rules import Renames, TableName, with_new_names
from bkctl.tidb.schema.meta_reader import Document, SchemaReader, TableInfo
from bkctl.tidb.schema.table_info import (
    PUBLIC,
    Column,
    ForeignKey,
    Name,
    PartitionDefinition,
    Table,
)
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.values.encode_default import describe_read_time, with_read_time
from bkctl.tidb.values.supported_features import (
    UnsupportedTableError,
    describe_omissions,
    read_supported_model,
)

ALL_BUT_SYSTEM = ("*.*", "!mysql.*", "!sys.*", "!workload_schema.*")
"""What is restored where no filter says it."""


class ChosenTable(Struct, frozen=True):
    """A table, view or sequence: as the backup has it, and as it is to be created.

    `notes` say what of it is left out. `database_info` is the DBInfo of the backup's database.
    If `refusal` is set, the table cannot be restored for that reason, and `table` is empty.
    """

    old_name: TableName
    new_name: TableName
    database_info: Document
    table: Table
    foreign_keys: tuple[ForeignKey, ...] = ()
    notes: tuple[str, ...] = ()
    refusal: str = ""

    @property
    def shown(self) -> str:
        """Its new name, for people."""
        return ".".join(self.new_name)

    @property
    def has_rows(self) -> bool:
        """Whether it is a table whose rows are stored."""
        return self.table.view is None and self.table.sequence is None


def choose_tables(
    schemas: SchemaReader, newest: BackupDir, wanted: TableFilter, renames: Renames, end_ts: int
) -> tuple[ChosenTable, ...]:
    """The tables that are wanted, by their names at the backup's end.

    Raises UsageError for those of TiDB itself that have no new name, and for new names that fit
    nothing; CorruptionError.
    """
    schemas.read_counters()
    read_document: Callable[[TableInfo], Document]
    if schemas.databases:
        tables, read_document = schemas.all_tables(keep_unreadable=True), schemas.as_br_has_it
    else:  # Archives of br have the counters in their schemas.
        tables, read_document = tables_at_end(schemas, newest), lambda table: table.document
    found = [table for table in tables if table.matches(wanted)]
    if not found:
        raise UsageError(f"--filter {' '.join(wanted.texts)}: no table fits; write db.table")
    names = [(table.database.name, table.name) for table in found]
    renames.check_used(names)
    for table in found:
        new_database, _ = renames.of(table.database.name, table.name)
        if table.database.is_system and new_database.lower() == table.database.name.lower():
            name = table.database.name
            raise UsageError(
                f"{name}.{table.name} is one of TiDB's own; restore it under another name "
                f"(--rename {name}={name}_old), or leave it out (--filter '!{name}.*')"
            )
    moved = {(name[0].lower(), name[1].lower()): renames.of(*name) for name in names}
    chosen = []
    for table, old_name in zip(found, names, strict=True):
        about = old_name, renames.of(*old_name), table.database.document
        try:
            model = read_supported_model(table, read_document)
        except UnsupportedTableError as e:
            chosen.append(ChosenTable(*about, Table(table.id, Name(table.name)), refusal=str(e)))
            continue
        if table.document.get("state") != PUBLIC:  # It was being created or dropped.
            continue
        kept, notes = _what_can_come(with_read_time(_with_new_names(model, moved), end_ts))
        notes += [*describe_read_time(model, end_ts), *describe_omissions(table.document)]
        chosen.append(ChosenTable(*about, kept, tuple(model.foreign_keys), tuple(notes)))
    return tuple(chosen)


def _with_new_names(table: Table, names: Mapping[TableName, TableName]) -> Table:
    """Lead a view, and defaults by sequences, to tables that come with it under other names."""

    def renamed(column: Column) -> Column:
        if not column.default_is_expr:
            return column
        return replace(column, default=with_new_names(str(column.default), names))

    if table.view is not None:
        view = replace(table.view, select=with_new_names(table.view.select, names))
        return replace(table, view=view)
    return replace(table, cols=[renamed(each) for each in table.cols or ()])


def _what_can_come(table: Table) -> tuple[Table, list[str]]:
    """The table without what the cluster may not have, or must not do to it; and what that is."""
    notes = list(_left_out(table))
    partition = table.partition
    if partition is not None:
        definitions = [_without_policy(each) for each in partition.definitions or ()]
        partition = replace(partition, definitions=definitions)
    kept = replace(
        table,
        policy=None,
        partition=partition,
        fk_info=None,
        # Rows whose time is over by now would be removed at once.
        ttl=replace(table.ttl, enable=False) if table.ttl else None,
    )
    return kept.without_columnar_indexes(), notes


def _without_policy(definition: PartitionDefinition) -> PartitionDefinition:
    return replace(definition, policy=None)


def _left_out(table: Table) -> Iterator[str]:
    policies = {table.policy, *(each.policy for each in table.partitions)} - {None}
    for name in sorted(each.name.text for each in policies if each):
        yield f"placement policy {name!a} is not set"
    if table.ttl is not None and table.ttl.enable:
        yield "TTL_ENABLE is OFF, or rows whose time is over would go at once"
    if table.tiflash_replica:
        yield "it has no TiFlash replicas"
    if table.cache_table_status:
        yield "it is not cached"
    for index in table.indexes:
        if index.is_columnar:
            yield f"index {index.name.text!a} is left out, which only TiFlash has"


def databases_of(chosen: Iterable[ChosenTable]) -> dict[str, Document]:
    """The DBInfos to create the new databases by; the first of several counts."""
    databases: dict[str, Document] = {}
    for each in chosen:
        databases.setdefault(each.new_name[0], each.database_info)
    return databases
