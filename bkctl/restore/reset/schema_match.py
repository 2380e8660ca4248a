"""Selects the TiDB tables that `--as-new` can restore: those whose schema matches the backup.

TiDB finds rows by table ID and decodes them by the table's columns and indexes, so all of these
must be unchanged, and rows must be restored together with their indexes. Schemas, ID counters,
system tables and tables created after the backup are never written.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain as chained

from msgspec import Struct

from bkctl.errors import Advice, ClusterError, UsageError
from bkctl.keys import ALL_KEYS, NO_KEYS, KeyRange, KeySet
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.restore.cluster.checks.preflight import Reader
from bkctl.restore.cluster.checks.table_id_guard import TIDB_KEYS, read_next_global_id
from bkctl.restore.plan import RestoreRequest, to_export
from bkctl.restore.reset.foreign_keys import Link, find_links
from bkctl.tidb.rewrite.compare_layout import change_between, has_rows, is_cached
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.meta_reader import SchemaReader, TableInfo, objects_in
from bkctl.tidb.schema.table_selection import select_tables
from bkctl.tidb.tablecodec import TablePart
from bkctl.tidb.values.import_jobs import ONLY_JOB_TABLE, find_job_table, read_loaders, with_loaders
from bkctl.user_data import private
from bkctl.verdict.kinds import Flag

_TO_COPY = "To restore a copy, specify --tidb HOST:4000 --rename OLD=NEW in place of --as-new"

_KEYSPACES = KeyRange(b"x", b"y")
_KEYSPACE_SIZE = 4


class ResetScope(Struct, frozen=True):
    """The keys that `restore --as-new` may write, and the current schemas of their tables.

    `old_names` has the name in the backup of each table, by its ID. `links` are the foreign keys
    that the backup's rows may not satisfy. `skipped` has the keys of the tables that are left
    unchanged, because the backup has gaps in them.
    """

    keys: KeySet
    tables: tuple[TableInfo, ...] = ()
    old_names: Mapping[int, TableName] = {}
    links: tuple[Link, ...] = ()
    skipped: KeySet = NO_KEYS

    def check(self, now: Reader) -> None:
        """Raise ClusterError if a table being restored was altered since the restore started.

        `now` reads the cluster's current table schemas.
        """
        if not self.tables:
            return
        # Read only the databases of these tables, because writers may be blocked by the locks.
        schemas, databases = SchemaReader(now.pairs), {each.database.id for each in self.tables}
        own = [database for database in schemas.databases if database.id in databases]
        found = _by_id((table for database in own for table in schemas.tables(database)), schemas)
        for table in self.tables:
            current = found.get(table.id)
            schema_change = (
                "the table was dropped or moved to another database"
                if current is None
                else change_between(table, current)
            )
            if schema_change:
                raise ClusterError(
                    f"table {private(table.full_name)} was changed during the restore: "
                    f"{schema_change}",
                    remedy="stop DDL on this table, and run the command again",
                )


def find_reset_scope(chain: ChainReader, now: Reader, what: RestoreRequest) -> ResetScope:
    """Determine which keys and tables `restore --as-new` may reset to their backed-up state.

    `now` reads the target cluster. Raise UsageError if the restore would corrupt a table.
    """
    asked, wanted = KeySet.of([what.keys]), what.tables
    covered = chain.coverage.complete_keys
    _check_keyspaces(now, asked)
    if read_next_global_id(now) is None:
        if wanted is not None or (asked & TIDB_KEYS and _has_tidb_data(chain)):
            raise UsageError(
                "cannot restore TiDB tables with --as-new: the cluster has no TiDB. Omit "
                "--as-new to restore the tables together with their schemas"
            )
        return ResetScope(asked & covered)
    others = KeySet(()) if wanted is not None else (asked & covered) - TIDB_KEYS
    # Skip tables that the backup excluded on purpose, but not tables in which it has gaps.
    known = covered | KeySet.of(keys for hole in chain.coverage.holes for keys in hole.keys.ranges)
    stored = (
        each
        for each in chain.tables(wanted)
        if not each.database.is_system and (_table_key_ranges(each) & known or not has_rows(each))
    )
    databases = (each.name for each in SchemaReader(chain.pairs).databases if not each.is_system)
    selected = select_tables(stored, wanted, databases, " among the backup's user tables")
    selected = [
        each for each in selected if has_rows(each) and _table_key_ranges(each) & asked & known
    ]
    if not selected and (wanted is not None or not others):
        raise UsageError(
            "nothing to restore: the backup has no table that matches the requested key range "
            "and filter; check --filter, --start-key and --end-key"
        )
    backup_tables, skipped = _without_gaps(selected, asked, covered, allow_gaps=what.allow_gaps)
    found = SchemaReader(now.pairs)
    by_id = _by_id(found.all_tables(), found)
    if chain.newest[1].cluster_id not in (0, now.pd.cluster_id):
        _check_names(backup_tables, by_id)
    tables = [_match_current_table(table, by_id) for table in backup_tables]
    keys = (
        KeySet.of(chained.from_iterable(_table_key_ranges(table).ranges for table in backup_tables))
        & asked
    )
    names = {each.id: (each.database.name, each.name) for each in backup_tables}
    whole = {each.id: each for each in backup_tables if not _table_key_ranges(each) - asked}
    links = find_links(by_id.values(), names.keys(), whole)
    return ResetScope(others | keys, tuple(tables), names, tuple(links), skipped)


def _by_id(tables: Iterable[TableInfo], schemas: SchemaReader) -> dict[int, TableInfo]:
    """Return `tables` of the cluster by their IDs, with the jobs that are loading them."""
    loaders = read_loaders(find_job_table(schemas.all_tables(ONLY_JOB_TABLE)), schemas.records)
    return {each.id: each for each in with_loaders(tables, loaders)}


def _has_tidb_data(chain: ChainReader) -> bool:
    """Return whether a backup chain holds TiDB data.

    It does if it has TiDB's meta keys, or if br took it as a backup of tables.
    """
    return chain.coverage.scope != ALL_KEYS or bool(SchemaReader(chain.pairs).databases)


def _table_key_ranges(table: TableInfo) -> KeySet:
    """Return the key ranges of a table's rows and current indexes, ignoring dropped indexes."""
    indexes = (None, *(index.id for index in table.indexes))
    parts = (TablePart(own, index) for own in table.physical_ids for index in indexes)
    return KeySet.of(KeyRange(part.prefix, part.end) for part in parts)


def unique_index_keys(table: TableInfo) -> KeySet:
    """Return the key ranges of a table's unique indexes."""
    unique = [e.get("id") for e in objects_in(table.document, "index_info") if e.get("is_unique")]
    ids = [index.id for index in table.indexes if index.id in unique]
    parts = (TablePart(own, index) for own in table.physical_ids for index in ids)
    return KeySet.of(KeyRange(part.prefix, part.end) for part in parts)


def _match_current_table(in_backup: TableInfo, by_id: dict[int, TableInfo]) -> TableInfo:
    """Return the cluster's schema for a backed-up table; raise UsageError if it is incompatible."""
    name, now = in_backup.full_name, by_id.get(in_backup.id)
    advice_to_exclude_table = (
        f"exclude the table with --filter '!{private(name)}', or see docs/restore-tables.md"
    )
    if now is None:
        name_exists = any(table.full_name.lower() == name.lower() for table in by_id.values())
        was_dropped_or_truncated = (
            "was truncated, or dropped and re-created," if name_exists else "was dropped"
        )
        raise UsageError(
            f"table {private(name)} {was_dropped_or_truncated} since the backup; --as-new can "
            f"restore rows only into the original table, so {advice_to_exclude_table}. "
            f"{_TO_COPY}"
        ).advising(to_export())
    if schema_change := change_between(in_backup, now):
        raise UsageError(
            f"table {private(name)} has a different schema than in the backup: {schema_change}; "
            f"{advice_to_exclude_table}"
        ).advising(to_export())
    if is_cached(now):
        raise UsageError(
            f"table {private(name)} is cached, so TiDB would not see the restored rows; first run "
            f"ALTER TABLE {private(name)} NOCACHE"
        )
    return now


def _check_names(in_backup: list[TableInfo], by_id: dict[int, TableInfo]) -> None:
    """Raise UsageError unless the IDs of another cluster's backup belong to the same tables."""
    for old in in_backup:
        if (now := by_id.get(old.id)) is None:
            raise UsageError(
                "the backup is of another cluster, and no table here has the ID of its table "
                f"{private(old.full_name)}; check --pd. {_TO_COPY}"
            ).advising(to_export())
        if old.full_name.lower() != now.full_name.lower():
            raise UsageError(
                "the backup is of another cluster, and the ID of its table "
                f"{private(old.full_name)} belongs to {private(now.full_name)} here; check --pd. "
                "If it is the same table, first give it its old name with RENAME TABLE. "
                f"{_TO_COPY}"
            )


def _without_gaps(
    tables: list[TableInfo], asked: KeySet, covered: KeySet, *, allow_gaps: bool
) -> tuple[list[TableInfo], KeySet]:
    """Return the tables that are `covered` completely, and with `allow_gaps` the others' keys.

    Raise UsageError if only some of a table's rows and index entries would be restored.
    """
    complete, skipped = list[TableInfo](), list[TableInfo]()
    for table in tables:
        keys = _table_key_ranges(table)
        if table.indexes and (keys - asked):
            raise UsageError(
                f"--start-key and --end-key cover only part of table {private(table.full_name)}, "
                "whose rows and indexes must be restored together. Use --filter "
                f"'{private(table.full_name)}' instead"
            )
        (skipped if (keys & asked) - covered else complete).append(table)
    keys = KeySet.of(each for table in skipped for each in _table_key_ranges(table).ranges) & asked
    if skipped and not (allow_gaps and complete):
        others = [Advice("To reset only the other tables", {Flag.ALLOW_GAPS: True})]
        raise UsageError(
            f"the backup does not have all of table {private(skipped[0].full_name)}: keys "
            f"{(keys & _table_key_ranges(skipped[0])) - covered} are missing. Specify a different "
            "backup"
        ).advising(*others if complete else (), to_export(Flag.ALLOW_GAPS))
    return complete, keys


def _check_keyspaces(now: Reader, asked: KeySet) -> None:
    """Raise UsageError if `asked` includes keys of an API V2 keyspace that a TiDB is using.

    `restore --as-new` cannot check the table schemas in a keyspace. `now` reads the target cluster.
    """
    for keys in (asked & KeySet((_KEYSPACES,))).ranges if now.layout.api_version else ():
        start = keys.start_key
        while first := next(now.pairs(start, keys.end_key), None):
            keyspace = first[0][:_KEYSPACE_SIZE]
            if read_next_global_id(now, keyspace) is not None:
                number = int.from_bytes(keyspace[1:], "big")
                raise UsageError(
                    f"keyspace {number} has a TiDB of its own, and --as-new cannot check the "
                    "schemas of its tables. Exclude the keyspace with --start-key and --end-key"
                )
            start = (int.from_bytes(keyspace, "big") + 1).to_bytes(_KEYSPACE_SIZE, "big")
