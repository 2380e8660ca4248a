"""The tables that `restore --tidb` selects in a backup, and their sizes and missing keys."""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator
from functools import cached_property

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import UsageError
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.maintain.fetch.download import PlannedFile
from bkctl.repository.backup_dir.encryption import plain_reader
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.backupmeta.br_compat import is_own
from bkctl.repository.read.chain_damage import keys_of
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.lost_keys import Loss
from bkctl.repository.read.table_key_ranges import databases_named_in
from bkctl.restore.cluster.checks.space import LOGGED_COPIES, stored_size
from bkctl.restore.cluster.for_tidb.damaged_tables import (
    DamageFinder,
    TableDamage,
    describe_lost_definitions,
    describe_table_damage,
)
from bkctl.restore.plan import RestorePlan, RestoreRequest, to_export
from bkctl.restore.tidb.objects.select_tables import ALL_BUT_SYSTEM, ChosenTable, choose_tables
from bkctl.restore.tidb.progress import json_digest
from bkctl.restore.tidb.settings.omissions import (
    OmittedSettings,
    describe_settings,
    describe_users,
    read_settings,
)
from bkctl.restore.tidb.settings.saved_statistics import SavedStatistics
from bkctl.sst.read.reader import SstReader
from bkctl.store.datadir.store_ident import API_V2
from bkctl.tidb.rewrite.id_mapping import MovedPart, moved_parts
from bkctl.tidb.rewrite.rename_rules import Renames, TableName, shown_name
from bkctl.tidb.row.collations import new_collations
from bkctl.tidb.schema.meta_reader import DatabaseInfo, SchemaReader
from bkctl.tidb.schema.repair_statements import stored_indexes
from bkctl.tidb.schema.table_info import PUBLIC, Index, Table
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import SCHEMA_KEYS, TablePart, part_of, table_prefix
from bkctl.user_data import private
from bkctl.verdict.decision import way_out
from bkctl.verdict.kinds import Flag
from bkctl.verdict.notice import Message

# A store compacts earlier transactions, and drops their logs, while later ones are written.
_MOST_UNCOMPACTED = LOGGED_COPIES * (4 << 30)
_NOT_IN_BACKUP = "the backup does not cover its keys"


class TableSize(Struct, frozen=True):
    """A table's row count, and the size in bytes of its keys and values, including indexes."""

    rows: int
    size: int


class KnownSizes:
    """Computes the row counts and sizes of tables from the file statistics in backupmeta.

    This works only if each SST file of a table holds either only its rows or only one of its
    indexes.
    """

    def __init__(self, plan: RestorePlan) -> None:
        self._parts: dict[int, list[tuple[TablePart, int, int]]] = {}
        others: list[KeyRange] = []
        for planned in plan.files:
            file = planned.file
            part = part_of(file.start_key)
            if part is None or not file.end_key.startswith(part.prefix):
                others.append(file.keys)
            else:
                found = (part, file.total_kvs, file.total_bytes)
                self._parts.setdefault(part.table_id, []).append(found)
        # An incremental backup may overwrite rows of its base, so their sizes cannot be added.
        self._is_known = len(plan.chain) == 1
        self._others = KeySet.of(others)

    def of(self, physical_ids: Iterable[int]) -> TableSize | None:
        """Return the total size of the given table and partition IDs, or None if it is unknown."""
        rows = size = 0
        for table_id in physical_ids:
            keys = KeyRange(table_prefix(table_id), table_prefix(table_id + 1))
            if not self._is_known or self._others.within(keys):
                return None
            for part, kvs, nbytes in self._parts.get(table_id, ()):
                rows += kvs if part.index_id is None else 0
                size += nbytes
        return TableSize(rows, size)


class BackedUpTables:
    """The `chosen` tables, views and sequences of a backup chain.

    `notes` says what the restore omits of each, and how it is damaged. `problems` are about tables
    that a damaged backup may have lost entirely, and about sequences with damaged counters.
    """

    def __init__(
        self,
        what: RestoreRequest,
        plan: RestorePlan,
        renames: Renames,
        empty_indexes: Collection[tuple[int, int]],
    ) -> None:
        """Select the tables to restore, or raise UsageError.

        `empty_indexes` has (table ID, index ID) for each index whose entries are not in the backup.
        """
        self._plan, self._renames, self._empty_indexes = plan, renames, empty_indexes
        self._lost, self._absent = keys_of(plan.losses.lost), keys_of(plan.losses.absent)
        self._allows_gaps = what.allow_gaps
        self.reader = ChainReader(plan.loaded, what.backup.cipher)
        newest, self._meta = self.reader.newest
        if self._meta.is_raw_kv or self._meta.api_version == API_V2:
            raise UsageError(
                "cannot restore with --tidb: the backup contains RawKV or API V2 data, and --tidb "
                "supports only TiDB tables in API V1; remove --tidb"
            ).advising(to_export())
        self._schemas = SchemaReader(ChainReader(plan.schemas, what.backup.cipher).pairs)
        # br reads a counter from one database only, and a log's replay starts with those values.
        self._has_counters_of_br = not self._schemas.databases or not all(
            is_own(each.meta.br_version) for each in plan.loaded.backups
        )
        chains = [self.reader]
        if what.backup.storage.overlay and len(plan.chain) > 1:
            # A log is applied only to the selected tables, so its base backup has the statistics.
            chains.append(ChainReader(plan.loaded.without_newest(), what.backup.cipher))
        self.statistics = SavedStatistics(chains, plan.losses)
        wanted = what.tables or TableFilter.parse(ALL_BUT_SYSTEM)
        # Without a filter of its own, a restore has the tables that the backup's filter selected.
        excluded = NO_KEYS if what.tables else self.reader.coverage.excluded
        self._databases = self._whole_databases(wanted)
        names = [each.name for each in self._databases]
        self.chosen = choose_tables(
            self._schemas,
            newest,
            wanted,
            renames,
            self.reader.end_ts,
            excluded,
            names,
            self.reader.loaders,
        )
        if what.allow_gaps:
            self._accept_gaps()
        used = {each.old_name[0] for each in self.chosen}
        self.empty_databases = {
            renames.of(e.name, "")[0]: e.document for e in self._databases if e.name not in used
        }
        self._usable = [each for each in self.chosen if not each.refusal]
        self.notes = {each.new_name: list[Message](each.notes) for each in self.chosen}
        self.problems = [each.unfinished for each in self._usable if each.unfinished]
        self.problems += (
            f"table {each.display_name}: the backup does not cover all of its keys"
            for each in self._usable
            if what.allow_gaps and self._gaps(each)
        )
        self._damage: dict[TableName, TableDamage] = {}
        if self._plan.losses:
            self._examine_damage(wanted)

    def _gaps(self, each: ChosenTable) -> KeySet:
        """Return the keys of a table that the backup does not cover, except the lost ones.

        A backup may be missing Regions that another store leads. One that br has taken covers
        the tables that it lists, but a log may have gaps in them.
        """
        if each.refusal or not each.has_rows:
            return NO_KEYS
        keys, coverage = keys_of_ids(each.source_ids), self.reader.coverage
        keys = keys - coverage.complete_keys if self._schemas.databases else keys & self._absent
        return keys and keys - self._lost

    def _accept_gaps(self) -> None:
        """Treat the gaps in tables as damage, and leave out a table that has nothing else."""
        plan, own = self._plan, [self._gaps(each) for each in self.chosen]
        self.chosen = tuple(
            replace(each, refusal=_NOT_IN_BACKUP) if gaps == keys_of_ids(each.source_ids) else each
            for each, gaps in zip(self.chosen, own, strict=True)
        )
        gaps = KeySet.of(keys for each in own for keys in each.ranges)
        holes = KeySet.of(keys for each in plan.holes for keys in each.keys.ranges)
        absent = (Loss(keys, _NOT_IN_BACKUP) for keys in (gaps - self._absent).ranges)
        losses = replace(plan.losses, absent=(*plan.losses.absent, *absent))
        self._plan = replace(plan, losses=losses, uncovered=plan.uncovered | (gaps - holes))

    def _whole_databases(self, wanted: TableFilter) -> list[DatabaseInfo]:
        """Return the databases that both the restore's filter and the backup's select as such."""
        rules = self._plan.chain[-1].facts.filter_rules
        backed_up = TableFilter.of_recorded(rules) if rules else wanted
        return [
            each
            for each in self._schemas.databases or databases_named_in(self.reader.newest[0])
            if backed_up
            and backed_up.takes_database(each.name)
            and wanted.takes_database(each.name)
            if not each.is_system and each.document.get("state") == PUBLIC
        ]

    @cached_property
    def settings(self) -> OmittedSettings:
        """The backup's settings that the restore leaves to the user."""
        databases = {self._renames.of(e.name, "")[0]: e.document for e in self._databases}
        return read_settings(self.reader, self._schemas, databases)

    def describe_omissions(self, *, with_users: bool) -> Iterator[Message]:
        """Yield notes on what the restore leaves out besides the tables."""
        if with_users:
            yield describe_users(self.reader)
        if note := describe_settings(self.settings, self._usable):
            yield note

    def _examine_damage(self, wanted: TableFilter) -> None:
        """Record which selected tables the backup's damage affects, and add warnings about them."""
        losses = self._plan.losses
        if databases := self._schemas.databases:
            selected = [each for each in databases if wanted.may_take_from(each.name)]
            self.problems += describe_lost_definitions(losses, selected)
        finder = DamageFinder(losses, self.reader)
        for each in self._usable:
            database_id = each.database_info["id"]
            assert isinstance(database_id, int)
            if finder.affects(database_id, each.source_ids):
                damage = self._damage[each.new_name] = finder.examine(database_id, each.table)
                notes = self.notes[each.new_name]
                notes += describe_table_damage(each.table, damage)
                if names := [private(repr(index.name.text)) for index in self.unreliable(each)]:
                    notes.append(f"TiDB builds these indexes from the rows: {', '.join(names)}")
                if each.table.sequence is not None and damage.has_doubted_counters:
                    self.problems.append(f"table {each.display_name}: its counter is damaged")

    def is_whole(self, each: ChosenTable) -> bool:
        """Return whether a table is restored with all the rows that it had in the source."""
        return not (each.partition_ids or each.unfinished or each.new_name in self._damage)

    def unreliable(self, each: ChosenTable) -> list[Index]:
        """Return the indexes whose entries in the backup may disagree with the table's rows."""
        damage = self._damage.get(each.new_name)
        return [
            index
            for index in each.table.indexes
            if (each.table.id, index.id) in self._empty_indexes
            or (index.is_global and each.partition_ids)
            or (each.unfinished and index in stored_indexes(each.table))
            or (damage is not None and not damage.is_consistent(index))
        ]

    def may_have_duplicates(self, each: ChosenTable) -> bool:
        """Return whether a table is so damaged that its rows may violate a unique index."""
        damage = self._damage.get(each.new_name)
        unique = (index for index in each.table.indexes if index.is_unique)
        if each.unfinished:  # br replays its log in no order.
            return any(unique)
        return damage is not None and not all(map(damage.is_consistent, unique))

    def has_doubted_counters(self, each: ChosenTable) -> bool:
        """Return whether a table's ID counters in the backup may be too low."""
        damage = self._damage.get(each.new_name)
        is_damaged = damage is not None and damage.has_doubted_counters
        return self._has_counters_of_br or bool(each.unfinished) or is_damaged

    def loaded_parts(self, each: ChosenTable, created: Table) -> list[MovedPart]:
        """Return the old and new key prefixes of a table's rows and of each index to load.

        `created` is the table in the cluster. Indexes that may not match the rows are omitted.
        """
        skipped = {index.id for index in self.unreliable(each)}
        parts = moved_parts(each.table, created)
        ids = set(each.source_ids)
        return [e for e in parts if e.old.index_id not in skipped and e.old.table_id in ids]

    def digests(self) -> dict[TableName, str]:
        """Return a digest for each table that changes with its definition or its files."""
        hashes = {
            each.new_name: hashlib.sha256(json_digest((each.table, self.unreliable(each))).encode())
            for each in self._usable
        }
        for name, planned in self._files():
            hashes[name].update(planned.file.sha256 + bytes([planned.repaired is not None]))
        return {name: digest.hexdigest()[:16] for name, digest in hashes.items()}

    def file_sizes(self) -> dict[TableName, dict[str, int]]:
        """Return the bytes of keys and values in each file of each table. Tables share files."""
        sizes: dict[TableName, dict[str, int]] = {each.new_name: {} for each in self._usable}
        for name, planned in self._files():
            sizes[name][planned.shown_name] = planned.file.total_bytes or planned.file.size
        return sizes

    def stored_size(self, logged: Collection[TableName] = ()) -> int:
        """Return the space for the files of the tables. `logged` ones are compressed only later."""
        plain = {e.shown_name: e.file.total_bytes for name, e in self._files() if name in logged}
        ingested = stored_size(each for _, each in self._files() if not plain.get(each.shown_name))
        compacted = stored_size(each for _, each in self._files())
        return min(ingested + LOGGED_COPIES * sum(plain.values()), compacted + _MOST_UNCOMPACTED)

    def least_size(self) -> int:
        """Return a lower bound for the size of the tables in a store, which gets them in zstd."""
        files, full = [planned for _, planned in self._files()], self._plan.loaded.backups[0]
        own = keys_of_ids(id for each in self._usable for id in each.source_ids)
        whole = {
            e.file for e in files if e.backup == full.name and own.has(e.file.keys) and not e.window
        }
        changes = sum(each.total_kvs for each in {e.file for e in files if e.backup != full.name})
        kept = 1 - changes / max(1, sum(each.total_kvs for each in whole))  # All may be deletes.
        if not whole or kept <= 0:
            return 0
        file = max(whole, key=lambda each: each.size)
        with full.backup_dir.open_file(file.name) as stored:
            sst = SstReader(plain_reader(stored, file, self.reader.cipher), file.name)
            is_zstd = sst.properties.compression_name.lower() == "zstd"
        return int(sum(each.size for each in whole) * kept * (0.8 if is_zstd else 0.1))

    def _files(self) -> Iterator[tuple[TableName, PlannedFile]]:
        """Yield each planned file once for every table and partition that it overlaps."""
        owners = sorted(
            (table_prefix(table_id + 1), table_prefix(table_id), each.new_name)
            for each in self._usable
            for table_id in each.source_ids
        )
        ends = [end for end, _, _ in owners]
        for planned in self._plan.files:
            keys = planned.keys
            for place in range(bisect_right(ends, keys.start_key), len(owners)):
                _, start, name = owners[place]
                if keys.end_key and keys.end_key <= start:
                    break
                yield name, planned

    def check_covered(self) -> None:
        """Raise UsageError if the backup does not cover all keys of a selected table.

        Lost keys are accepted, and so is any gap of a partial backup that leaves some of a table.
        """
        for each in self._usable if self._schemas.databases and not self._allows_gaps else ():
            if self._gaps(each) and not (self.reader.is_partial and each.new_name in self._damage):
                refusal = UsageError(
                    f"{shown_name(each.old_name)} is not completely covered by the backup (bkctl "
                    "show lists the gaps). Use another backup, or select other tables with --filter"
                )
                if any(self._gaps(e) != keys_of_ids(e.source_ids) for e in self._usable):
                    refusal.advising(way_out(Flag.ALLOW_GAPS))
                raise refusal

    def plan_with_own_gaps(self) -> RestorePlan:
        """Return the plan with only the gaps that can hide a table, or rows of a selected one."""
        plan, ids = self._plan, (id for e in self._usable if e.has_rows for id in e.source_ids)
        keys = SCHEMA_KEYS | keys_of_ids(ids)
        holes = tuple(each for each in plan.holes if each.keys & keys)
        return replace(plan, holes=holes, uncovered=plan.uncovered & keys)

    def check_collations(self, *, in_cluster: bool) -> None:
        """Raise UsageError unless the backup uses TiDB's new collations as they are `in_cluster`.

        They change how keys are encoded. The check passes if the backup's setting is unknown.
        """
        recorded = self._meta.tables.new_collations if self._meta.tables else ""
        in_backup = recorded.lower() == "true" if recorded else new_collations(self._schemas)
        if in_backup is not None and in_backup != in_cluster:
            raise UsageError(
                "cannot restore the tables: new_collations_enabled_on_first_bootstrap is "
                f"{str(in_backup).lower()} in the backup, but {str(in_cluster).lower()} in the "
                "cluster, so their keys are encoded differently. Export the tables, and load that "
                "instead"
            ).advising(to_export())


def physical_ids(table: Table) -> tuple[int, ...]:
    """Return the IDs of a table and its partitions."""
    return table.id, *(each.id for each in table.partitions)
