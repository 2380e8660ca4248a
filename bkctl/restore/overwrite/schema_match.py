"""Selects the TiDB tables that `--as-new` can restore: those whose schema matches the backup.

TiDB finds rows by table ID and decodes them by the table's columns and indexes, so all of these
must be unchanged, and rows must be restored together with their indexes. Schemas, ID counters,
system tables and tables created after the backup are never written.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import chain as chained

from msgspec import Struct

from bkctl.errors import ClusterError, UsageError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.restore.cluster.preflight import Reader
from bkctl.restore.cluster.table_id_guard import TIDB_KEYS, read_next_global_id
from bkctl.restore.overwrite.foreign_keys import Link, find_links
from bkctl.tidb.rewrite.compare_layout import change_between, has_rows, is_cached
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.meta_reader import SchemaReader, TableInfo, objects_in
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import TablePart

_KEYSPACES = KeyRange(b"x", b"y")
_KEYSPACE_SIZE = 4
_LEAVE_OUT = "exclude the table with --filter '!{}', or see docs/restore-tables.md"


class OverwriteScope(Struct, frozen=True):
    """The keys that `restore --as-new` may write, and the current schemas of their tables.

    `old_names` has the name in the backup of each table, by its ID. `links` are the foreign keys
    that the backup's rows may not satisfy.
    """

    keys: KeySet
    tables: tuple[TableInfo, ...] = ()
    old_names: Mapping[int, TableName] = {}
    links: tuple[Link, ...] = ()

    def check(self, now: Reader) -> None:
        """Raise ClusterError if a table being restored was altered since the restore started.

        `now` reads the cluster's current table schemas.
        """
        if not self.tables:
            return
        # Read only the databases of these tables, because writers may be blocked by the locks.
        schemas, databases = SchemaReader(now.pairs), {each.database.id for each in self.tables}
        own = [database for database in schemas.databases if database.id in databases]
        found = {table.id: table for database in own for table in schemas.tables(database)}
        for table in self.tables:
            current = found.get(table.id)
            schema_change = (
                "the table was dropped or moved to another database"
                if current is None
                else change_between(table, current)
            )
            if schema_change:
                raise ClusterError(
                    f"table {table.full_name} was changed during the restore: {schema_change}; "
                    "stop DDL on this table, and run the command again"
                )


def find_overwrite_scope(
    chain: ChainReader, now: Reader, window: KeyRange, wanted: TableFilter | None
) -> OverwriteScope:
    """Determine which keys and tables `restore --as-new` may reset to their backed-up state.

    `window` is the requested key range, `wanted` is the `--filter` option, and `now` reads the
    target cluster. Raise UsageError if the restore would corrupt a table.
    """
    asked = KeySet.of([window])
    covered = chain.coverage.complete_keys
    _check_keyspaces(now, asked)
    if read_next_global_id(now) is None:
        if wanted is not None or (asked & TIDB_KEYS and _has_tidb_data(chain)):
            raise UsageError(
                "cannot restore TiDB tables with --as-new: the cluster has no TiDB. Omit "
                "--as-new to restore the tables together with their schemas"
            )
        return OverwriteScope(asked & covered)
    others = KeySet(()) if wanted is not None else (asked & covered) - TIDB_KEYS
    # Skip tables that the backup excluded on purpose, but not tables in which it has gaps.
    known = covered | KeySet.of(keys for hole in chain.coverage.holes for keys in hole.keys.ranges)
    backup_tables = [
        table
        for table in _select_user_tables(chain, wanted)
        if _table_key_ranges(table) & asked & known
    ]
    if not backup_tables and (wanted is not None or not others):
        raise UsageError(
            "nothing to restore: the backup has no table that matches the requested key range "
            "and filter; check --filter, --start-key and --end-key"
        )
    found = SchemaReader(now.pairs)
    by_id = {table.id: table for table in found.all_tables()}
    tables = [_match_current_table(table, by_id) for table in backup_tables]
    for table in backup_tables:
        _check_fully_covered(table, asked, covered)
    if chain.newest[1].cluster_id not in (0, now.pd.cluster_id):
        _check_names(backup_tables, tables)
    keys = (
        KeySet.of(chained.from_iterable(_table_key_ranges(table).ranges for table in backup_tables))
        & asked
    )
    names = {each.id: (each.database.name, each.name) for each in backup_tables}
    whole = {each.id: each for each in backup_tables if not _table_key_ranges(each) - asked}
    links = find_links(by_id.values(), names.keys(), whole)
    return OverwriteScope(others | keys, tuple(tables), names, tuple(links))


def _has_tidb_data(chain: ChainReader) -> bool:
    """Return whether a backup chain holds TiDB data.

    It does if it has TiDB's meta keys, or if br took it as a backup of tables.
    """
    return chain.coverage.scope != ALL_KEYS or bool(SchemaReader(chain.pairs).databases)


def _select_user_tables(chain: ChainReader, wanted: TableFilter | None) -> Iterator[TableInfo]:
    """Yield the backup's tables that store rows and match `wanted`, without system tables."""
    for table in chain.tables(wanted):
        if has_rows(table) and not table.database.is_system:
            yield table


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
    advice_to_exclude_table = _LEAVE_OUT.format(name)
    if now is None:
        name_exists = any(table.full_name.lower() == name.lower() for table in by_id.values())
        was_dropped_or_truncated = (
            "was truncated, or dropped and re-created," if name_exists else "was dropped"
        )
        raise UsageError(
            f"table {name} {was_dropped_or_truncated} since the backup; --as-new can restore rows "
            f"only into the original table, so {advice_to_exclude_table}"
        )
    if schema_change := change_between(in_backup, now):
        raise UsageError(
            f"table {name} has a different schema than in the backup: {schema_change}; "
            f"{advice_to_exclude_table}"
        )
    if is_cached(now):
        raise UsageError(
            f"table {name} is cached, so TiDB would not see the restored rows; first run ALTER "
            f"TABLE {name} NOCACHE"
        )
    return now


def _check_names(in_backup: list[TableInfo], current: list[TableInfo]) -> None:
    """Raise UsageError if an ID of another cluster's backup may belong to an unrelated table."""
    for old, now in zip(in_backup, current, strict=True):
        if old.full_name.lower() != now.full_name.lower():
            raise UsageError(
                f"the backup is of another cluster, and the ID of its table {old.full_name} "
                f"belongs to {now.full_name} here; check --pd. If it is the same table, first "
                "give it its old name with RENAME TABLE"
            )


def _check_fully_covered(table: TableInfo, asked: KeySet, covered: KeySet) -> None:
    """Raise UsageError if only some of a table's rows and index entries would be restored."""
    keys = _table_key_ranges(table)
    if missing := (keys & asked) - covered:
        raise UsageError(
            f"the backup does not have all of table {table.full_name}: keys {missing} are "
            f"missing. Specify a different backup, or {_LEAVE_OUT.format(table.full_name)}"
        )
    if table.indexes and (keys - asked):
        raise UsageError(
            f"--start-key and --end-key cover only part of table {table.full_name}, whose rows "
            f"and indexes must be restored together. Use --filter '{table.full_name}' instead"
        )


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
