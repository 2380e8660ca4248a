"""Repair the indexes of damaged tables after a restore into a cluster in which TiDB is not running.

Entries that point to lost rows are deleted. Everything else needs TiDB, which alone can compute an
index entry from a row, so it is left to SQL statements.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings, Mask
from bkctl.errors import CorruptionError, DamagedBackupError
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_damage import keys_of
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.repository.read.table_key_ranges import tables_named_in
from bkctl.restore.cluster.for_tidb.damaged_tables import (
    DamageFinder,
    TableDamage,
    describe_lost_definitions,
    describe_table_damage,
    entry_ranges,
)
from bkctl.restore.cluster.ingest import Loader
from bkctl.restore.cluster.mvcc_sst_writer import write_records
from bkctl.restore.plan import RestorePlan
from bkctl.tidb.row.index_entries import row_keys
from bkctl.tidb.schema import repair_statements as sql
from bkctl.tidb.schema.identifiers import quoted
from bkctl.tidb.schema.meta_reader import SchemaReader, TableInfo
from bkctl.tidb.schema.table_info import PUBLIC, Index, Table, read_model
from bkctl.tidb.tablecodec import META, META_END, string_key, table_prefix
from bkctl.user_data import private

_META = KeyRange(META, META_END)
_TABLES = table_prefix(0), table_prefix((1 << 63) - 1)
_KEYSPACES = KeyRange(b"x", b"y")
_STARTUP_KEYS = (b"BootstrapKey", b"DDLTableVersion", b"NextGlobalID", b"SchemaVersionKey")
_STARTUP_TABLES = ("mysql.tidb", "mysql.global_variables", "mysql.user")
_IF_NO_START = (
    "In that case, restore into a new cluster with --fill-from, or start TiDB in a new cluster and "
    "restore the tables with --tidb"
)


class RepairedTable(Struct, frozen=True):
    """A damaged table after a restore.

    - `notes`: what is wrong with it.
    - `removed_entries`: how many dangling index entries were deleted; None if none was looked for.
    - `sql`: the statements that the user must run; empty if the table is consistent.
    - `duplicates_sql`: queries for the rows on which a unique index can fail.
    - `has_dangling_entries`: the restore has yet to delete such entries.
    - `needs_check`: the user must do something for which there is no statement.
    """

    name: str
    notes: tuple[str, ...]
    removed_entries: int | None
    sql: tuple[str, ...]
    duplicates_sql: tuple[str, ...]
    has_dangling_entries: bool = False
    needs_check: bool = False


class RepairReport(Struct, frozen=True):
    """The damaged tables of a restore, and `problems` for which there is no repair statement."""

    tables: tuple[RepairedTable, ...] = ()
    problems: tuple[str, ...] = ()

    @property
    def needs_action(self) -> bool:
        """Whether TiDB may be inconsistent until the user acts."""
        return bool(self.problems) or any(each.sql or each.needs_check for each in self.tables)


class _Removal(Struct, frozen=True):
    """A table's indexes from which to delete the entries that point to the `lost` row keys."""

    table: Table
    indexes: tuple[Index, ...]
    lost: KeySet


class IndexRepair:
    """Plans the repair of a restore's damaged tables, and deletes their dangling index entries."""

    def __init__(
        self, plan: RestorePlan, reader: ChainReader, is_in_cluster: Callable[[KeyRange], bool]
    ) -> None:
        """Examine the tables; `is_in_cluster` tells whether the target has keys in a range."""
        self._plan, self._reader, self._is_in_cluster = plan, reader, is_in_cluster
        self._tables: list[RepairedTable] = []
        self._removals: dict[int, _Removal] = {}
        self._problems: list[str] = []
        self.startup_problems: list[str] = []
        """The problems that can keep TiDB from starting, without a remedy."""
        try:
            self._examine()
        except CorruptionError as e:
            self._problems.append(f"cannot determine all damaged tables: {e}")

    @property
    def report(self) -> RepairReport:
        """The damaged tables, and the repairs made so far."""
        return RepairReport(tuple(self._tables), tuple(dict.fromkeys(self._problems)))

    def remove_dangling_entries(self, loader: Loader, folder: Path) -> None:
        """Delete the index entries that point to lost rows; this can be repeated.

        The deletes are committed at the backup timestamp plus 1, so a read at the backup timestamp
        still matches the backup.
        """
        for number, removal in self._removals.items():
            counts: list[int] = []
            for index in removal.indexes:
                deletes = self._dangling(removal, index, counts)
                for files in write_records(
                    deletes, self._plan.end_ts + 1, folder, cipher=loader.cipher
                ):
                    loader.load_all(files)
            self._tables[number] = replace(
                self._tables[number], removed_entries=sum(counts), has_dangling_entries=False
            )

    def _dangling(self, removal: _Removal, index: Index, counts: list[int]) -> Iterator[PairBatch]:
        for keys in entry_ranges(removal.table, index):
            for batch in self._reader.batches(keys.start_key, keys.end_key):
                try:
                    rows = row_keys(removal.table, index, batch.keys, batch.values)
                except CorruptionError as e:
                    raise DamagedBackupError(
                        f"table {private(removal.table.name.text)}: {e}"
                    ) from e
                if len(found := batch.take(_are_among(rows, removal.lost))):
                    counts.append(len(found))
                    yield replace(found, is_deleted=np.ones(len(found), np.bool_))

    def _examine(self) -> None:
        plan = self._plan
        # Without its meta keys, the backup's tables are those by which the keys were selected.
        defined = plan.loaded if plan.requested.meets(_META) else plan.schemas
        schemas = SchemaReader(ChainReader(defined, self._reader.cipher).pairs)
        finder = DamageFinder(plan.losses, self._reader)
        restored = plan.losses.within(plan.requested)
        lost_definitions = list(describe_lost_definitions(restored, schemas.databases))
        if lost_definitions and (schemas.databases or not self._has_only_other_data()):
            self._problems += lost_definitions
        if any(string_key(key) in restored.missing for key in _STARTUP_KEYS) and schemas.databases:
            self._note_startup_problem("meta keys that TiDB reads at startup are lost")
        elif schemas.databases and (restored.missing | restored.doubted).meets(_META):
            self._problems.append(
                "TiDB's meta keys are damaged; check the tables, placement policies and resource "
                "groups, and ADMIN SHOW DDL JOBS"
            )
        if self._reader.newest[1].api_version and (keys_of(restored.lost) | restored.doubted).meets(
            _KEYSPACES
        ):
            self._problems.append(
                "tables in API V2 keyspaces are not examined; if a TiDB uses a damaged keyspace, "
                "run ADMIN CHECK TABLE on its tables"
            )
        tables = (
            schemas.all_tables(keep_unreadable=True)
            if schemas.databases
            else tables_named_in(self._reader.newest[0])
        )
        for info in tables:
            if info.problem:
                self._problems.append(
                    f"table {private(info.full_name)}: not examined: {info.problem}"
                )
            elif plan.requested & keys_of_ids(info.physical_ids) and finder.affects(
                info.database.id, info.physical_ids
            ):
                table = read_model(info.document, info.full_name)
                self._add(info, table, finder.examine(info.database.id, table))

    def _note_startup_problem(self, cause: str) -> None:
        problem = f"{cause}. TiDB may not start or accept logins"
        self.startup_problems.append(problem)
        self._problems.append(f"{problem}. {_IF_NO_START}")

    def _has_only_other_data(self) -> bool:
        """Return whether the backup has data, but none of TiDB's tables."""
        pairs = self._reader.pairs
        return next(pairs(*_TABLES), None) is None and next(pairs(b"", b""), None) is not None

    def _add(self, info: TableInfo, table: Table, damage: TableDamage) -> None:
        name, notes = quoted(info.database.name, info.name), [*describe_table_damage(table, damage)]
        removed = self._removable(table, damage)
        cleaned = [each for each in damage.dangling if each not in removed]
        replaced = [
            each
            for each in table.indexes
            if each in damage.stale
            or (each in (*cleaned, *damage.incomplete) and not sql.can_recover(table, each))
        ]
        statements = [
            f"ADMIN {verb} INDEX {name} {quoted(each.name.text)}"
            for verb, indexes in (("CLEANUP", cleaned), ("RECOVER", damage.incomplete))
            for each in indexes
            if each not in replaced
        ]
        statements += sql.rebuild_statements(table, name, replaced)
        if statements:
            notes.append("its indexes disagree with its rows")
        if statements and damage.ranges.absent:
            # ADMIN CLEANUP INDEX would delete the entries of rows that are still to be restored.
            notes.append("if other backups have the missing keys, restore them before the repair")
        # TiDB continues the DDL job, and does not look again at the rows that it has indexed.
        changing = [i for i in table.index_info or () if i.state != PUBLIC and damage.ranges]
        notes += (
            f"index {private(quoted(each.name.text))} was being added or dropped; if it appears, "
            "drop it and add it again"
            for each in changing
        )
        if damage.has_doubted_counters and table.sequence is None:
            notes.append("its ID counters may be too low")
            statements += sql.raise_counter_statements(table, name)
            if table.auto_id_cache == 1 and not table.is_clustered:
                self._problems.append(
                    f"table {private(info.full_name)}: no statement raises its row ID counter; "
                    "copy its rows into a new table before you insert any"
                )
        if info.full_name in _STARTUP_TABLES and damage.ranges.missing:
            self._note_startup_problem(f"table {info.full_name}: it is damaged")
        if not notes:
            return
        if removed := tuple(each for each in removed if each not in replaced):
            self._removals[len(self._tables)] = _Removal(table, removed, damage.rows.missing)
        queries = (sql.duplicates_query(table, name, i) for i in damage.stale if i.is_unique)
        is_repeating = table.sequence is not None and damage.has_doubted_counters
        self._tables.append(
            RepairedTable(
                private(info.full_name),
                tuple(notes),
                None,
                tuple(map(private, statements)),
                tuple(map(private, queries)),
                has_dangling_entries=bool(removed),
                needs_check=bool(changing) or is_repeating,
            )
        )

    def _removable(self, table: Table, damage: TableDamage) -> tuple[Index, ...]:
        """Return the indexes that can be repaired by deleting all entries for the lost row ranges.

        That is unsafe if those ranges have rows after all, from a newer backup of the chain or from
        another restore, or if another restore may still add the missing rows or index entries.
        """
        if not damage.dangling or damage.rows.absent:
            return ()
        for keys in damage.rows.missing.ranges:
            if next(self._reader.pairs(keys.start_key, keys.end_key), None):
                return ()
            if self._is_in_cluster(keys):
                return ()
        has = self._plan.requested.has
        return tuple(each for each in damage.dangling if all(map(has, entry_ranges(table, each))))


def _are_among(keys: ByteStrings, ranges: KeySet) -> Mask:
    """Return whether each key is in one of some bounded key ranges."""
    bounds = [key for each in ranges.ranges for key in (each.start_key, each.end_key)]
    width = max(int(keys.lengths.max()), *map(len, bounds))
    at = np.searchsorted(_sortable(ByteStrings.of(bounds), width), _sortable(keys, width), "right")
    found: Mask = at % 2 == 1
    return found


def _sortable(keys: ByteStrings, width: int) -> np.ndarray[tuple[int], np.dtype[np.bytes_]]:
    """Return keys as scalars that sort like them: padded with zeros, and then their length."""
    rows, padded = np.zeros((len(keys), width + 4), np.uint8), keys.padded()[:, :width]
    rows[:, : padded.shape[1]] = padded * (np.arange(padded.shape[1]) < keys.lengths[:, None])
    rows[:, width:] = keys.lengths.astype(">u4").view(np.uint8).reshape(-1, 4)
    return rows.view(f"S{width + 4}").ravel()
