"""Selects the tables to restore, assigns their new names, and lists the omitted features."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from operator import attrgetter

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import UsageError
from bkctl.keys import KeySet
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.read.table_key_ranges import is_excluded, tables_at_end
from bkctl.tidb.rewrite.rename_rules import Renames, TableName, renaming, shown_name, with_new_names
from bkctl.tidb.rewrite.write_rules import describe_full_counter
from bkctl.tidb.schema.meta_reader import SYSTEM_DATABASES, Document, SchemaReader, TableInfo
from bkctl.tidb.schema.table_info import (
    PUBLIC,
    Column,
    ForeignKey,
    Name,
    PartitionDefinition,
    Table,
)
from bkctl.tidb.schema.table_selection import select_tables
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.values.encode_default import describe_read_time, with_read_time
from bkctl.tidb.values.import_jobs import Loaders, with_loaders
from bkctl.tidb.values.supported_features import (
    UnsupportedTableError,
    describe_omissions,
    read_supported_model,
)
from bkctl.user_data import private

ALL_BUT_SYSTEM = ("*.*", *(f"!{name}.*" for name in sorted(SYSTEM_DATABASES)))
"""The default table filter."""


class ChosenTable(Struct, frozen=True):
    """A table, view or sequence selected for restore, with the definition to create it from.

    - `database_info`: TiDB's DBInfo for the table's database in the backup.
    - `table`: the definition; empty if `refusal` is set.
    - `notes`: messages about table features that the restore omits.
    - `refusal`: the reason why the table cannot be restored, or empty if it can.
    - `partition_ids`: the only partitions to load, or none for all.
    - `unfinished`: a warning if the table was still being loaded at the backup's time.
    - `definition_size`: the bytes of its definition as TiDB stores it.
    - `had_ttl`: whether its TTL was on. It is off in `table`.
    - `had_full_counter`: whether its next AUTO_INCREMENT value did not fit it. TiDB reserves IDs in
      blocks, so the source may still have had free ones. The value is 1 in `table`.
    - `original`: the definition with the policies and columnar indexes that `table` lacks.
    - `affinity`: the level of its AFFINITY option, if it had one.
    - `version`: its ID, and the timestamp of its definition's last change.
    """

    old_name: TableName
    new_name: TableName
    database_info: Document
    table: Table
    foreign_keys: tuple[ForeignKey, ...] = ()
    notes: tuple[str, ...] = ()
    refusal: str = ""
    partition_ids: tuple[int, ...] = ()
    is_cached: bool = False
    unfinished: str = ""
    definition_size: int = 0
    had_ttl: bool = False
    had_full_counter: bool = False
    original: Table | None = None
    affinity: str = ""
    version: tuple[int, object] | None = None

    @property
    def source_ids(self) -> tuple[int, ...]:
        """The table and partition IDs whose keys are read from the backup."""
        return self.partition_ids or (self.table.id, *(each.id for each in self.table.partitions))

    @property
    def display_name(self) -> str:
        """The table's new name as `database.table`, for messages."""
        return shown_name(self.new_name)

    @property
    def is_copy(self) -> bool:
        """Whether the table is restored under another name."""
        return [each.lower() for each in self.new_name] != [each.lower() for each in self.old_name]

    @property
    def has_rows(self) -> bool:
        """Whether this is a table that stores rows, rather than a view or a sequence."""
        return self.table.view is None and self.table.sequence is None


def choose_tables(
    schemas: SchemaReader,
    newest: BackupDir,
    wanted: TableFilter,
    renames: Renames,
    end_ts: int,
    excluded: KeySet,
    databases: Collection[str],
    loaders: Loaders,
) -> tuple[ChosenTable, ...]:
    """Return the backup's tables that the filter `wanted` selects, with their new names.

    Tables are matched by the names that they had at the backup timestamp `end_ts`. Those among the
    `excluded` keys are skipped. The rules may also name the selected `databases`.

    Raise UsageError if no table matches, if a system table is not renamed, or if a rule in
    `renames` matches nothing. Raise CorruptionError if the schemas cannot be read.
    """
    read_document: Callable[[TableInfo], Document]
    if schemas.databases:
        stored = (each for each in schemas.matching(wanted) if not is_excluded(each, excluded))
        found = select_tables(stored, wanted, databases)
        read_document = schemas.table_info_with_counters
        schemas.read_counters(found)
    else:  # Backups taken by br have the counters in their schemas.
        found = select_tables(tables_at_end(schemas, newest, wanted), wanted, databases)
        read_document = attrgetter("document")
    names = [(table.database.name, table.name) for table in found]
    whole = [(each, "") for each in {*databases} - {database for database, _ in names}]
    renames.check_used([*names, *whole])
    system = (old for table, old in zip(found, names, strict=True) if table.database.is_system)
    if same := [old for old in system if renames.of(*old)[0].lower() == old[0].lower()]:
        raise UsageError(
            f"{'.'.join(same[0])} is a TiDB system table and cannot be restored in place. Restore "
            f"it under another name, or exclude it (--filter '!{same[0][0]}.*')"
        ).advising(renaming({(database, ""): None for database, _ in same}, "old"))
    found = list(with_loaders(found, loaders))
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
        kept, notes = _strip_cluster_features(with_read_time(_with_new_names(model, moved), end_ts))
        notes += [*describe_read_time(model, end_ts), *describe_omissions(table.document)]
        if is_full := bool(describe_full_counter(model, "")):
            kept = replace(kept, auto_inc_id=1)
        if is_cached := bool(table.document.get("cache_table_status")):
            notes.append("the restored table is not cached, unlike the original")
        affinity = table.document.get("affinity")
        own = ChosenTable(
            *about,
            kept,
            tuple(model.foreign_keys),
            tuple(notes),
            is_cached=is_cached,
            unfinished=str(table.unfinished or ""),
            definition_size=len(table.stored),
            had_ttl=model.ttl is not None and model.ttl.enable,
            had_full_counter=is_full,
            original=model,
            version=(table.id, table.document.get("update_timestamp")),
            affinity=str(affinity.get("level", "")) if isinstance(affinity, dict) else "",
        )
        chosen.append(_with_only_partitions(own, table, wanted) if wanted.partitions else own)
    return tuple(chosen)


def _with_only_partitions(each: ChosenTable, info: TableInfo, wanted: TableFilter) -> ChosenTable:
    if not each.is_copy:
        copy = renaming([each.old_name], "restored")
        # --replace would hit a table of the new name, which the user has not selected.
        copy = copy._replace(values={**copy.values, "replace": None})
        raise UsageError(
            f"table {each.display_name}: --partition restores only some of its rows, so the copy "
            "needs another name"
        ).advising(copy)
    note = f"it has only the rows of these partitions: {private(', '.join(wanted.partitions))}"
    return replace(each, partition_ids=info.selected_ids(wanted), notes=(*each.notes, note))


def _with_new_names(table: Table, names: Mapping[TableName, TableName]) -> Table:
    """Return a copy of the definition with new names in its view query or column defaults.

    This keeps references valid when the restore renames tables or sequences.
    """

    def renamed(column: Column) -> Column:
        if not column.default_is_expr:
            return column
        return replace(column, default=with_new_names(str(column.default), names))

    if table.view is not None:
        view = replace(table.view, select=with_new_names(table.view.select, names))
        return replace(table, view=view)
    return replace(table, cols=[renamed(each) for each in table.cols or ()])


def _strip_cluster_features(table: Table) -> tuple[Table, list[str]]:
    """Remove placement policies, foreign keys and columnar indexes, and disable TTL.

    Return the resulting table, and notes about the features that are not restored.
    """
    notes = list(_describe_stripped_features(table))
    partition = table.partition
    if partition is not None:
        definitions = [_without_policy(each) for each in partition.definitions or ()]
        partition = replace(partition, definitions=definitions)
    kept = replace(
        table,
        policy=None,
        partition=partition,
        fk_info=None,
        # TTL would immediately delete the rows that have expired since the backup.
        ttl=replace(table.ttl, enable=False) if table.ttl else None,
    )
    return kept.without_columnar_indexes(), notes


def _without_policy(definition: PartitionDefinition) -> PartitionDefinition:
    return replace(definition, policy=None)


def _describe_stripped_features(table: Table) -> Iterator[str]:
    policies = {table.policy, *(each.policy for each in table.partitions)} - {None}
    for name in sorted(each.name.text for each in policies if each):
        yield f"placement policy {private(ascii(name))} is not set on the restored table"
    if table.tiflash_replica:
        yield "the table's TiFlash replicas are not restored"
    for index in table.indexes:
        if index.is_columnar:
            yield f"index {private(ascii(index.name.text))} is left out because it requires TiFlash"


def databases_of(chosen: Iterable[ChosenTable]) -> dict[str, Document]:
    """Map the name of each target database to the definition (DBInfo) to create it from.

    If tables of several databases are restored into one, the first table's database is used.
    """
    databases: dict[str, Document] = {}
    for each in chosen:
        databases.setdefault(each.new_name[0], each.database_info)
    return databases
