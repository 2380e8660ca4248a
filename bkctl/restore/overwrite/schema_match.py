"""Which of TiDB's tables can get their rows back: those that are laid out as in the backup.

TiDB finds rows by the id of their table, and reads them by its columns and indexes. So a table must
have kept all of that, and its rows and indexes go together. Schemas and counters of ids stay as
they are, and so do TiDB's own tables, and those that are newer than the backup.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain as chained

from msgspec import Struct

from bkctl.errors import ClusterError, UsageError
from bkctl.repository.backupmeta.key_set import ALL_KEYS, KeyRange, KeySet
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.restore.cluster.preflight import Reader
from bkctl.restore.cluster.table_id_guard import OF_TIDB, counter_in
from bkctl.tidb.rewrite.compare_layout import change_between, has_rows, is_cached
from bkctl.tidb.schema.meta_reader import SchemaReader, TableInfo
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import TablePart

_KEYSPACES = KeyRange(b"x", b"y")
_KEYSPACE_SIZE = 4
_LEAVE_OUT = "leave it out with --filter '!{}', or see docs/undo.md"


class OverwriteScope(Struct, frozen=True):
    """The raw user keys that may be written, and the tables among them, as the cluster has them."""

    keys: KeySet
    tables: tuple[TableInfo, ...] = ()

    def check(self, now: Reader) -> None:
        """Raise ClusterError where a table was changed since."""
        if not self.tables:
            return
        # Only their databases: writers may be waiting.
        schemas, databases = SchemaReader(now.pairs), {each.database.id for each in self.tables}
        own = [database for database in schemas.databases if database.id in databases]
        found = {table.id: table for database in own for table in schemas.tables(database)}
        for table in self.tables:
            current = found.get(table.id)
            what = "it was dropped, or moved" if current is None else change_between(table, current)
            if what:
                raise ClusterError(f"table {table.full_name} was changed meanwhile: {what}")


def scope_of(
    chain: ChainReader, now: Reader, window: KeyRange, wanted: TableFilter | None
) -> OverwriteScope:
    """What of a window a chain of backups can put back into a cluster that `now` reads.

    Raises UsageError where that would do harm to a table.
    """
    asked = KeySet.of([window])
    whole = chain.coverage.whole
    _check_keyspaces(now, asked)
    if counter_in(now) is None:
        if wanted is not None or (asked & OF_TIDB and _is_of_tidb(chain)):
            raise UsageError(
                "the cluster has no TiDB, and the tables are TiDB's; leave --as-new out to "
                "restore them with their schemas"
            )
        return OverwriteScope(asked & whole)
    others = KeySet(()) if wanted is not None else (asked & whole) - OF_TIDB
    # Tables that the backup was to leave out are no matter; those that it lost some of are.
    known = whole | KeySet.of(keys for hole in chain.coverage.holes for keys in hole.keys.ranges)
    then = [table for table in _tables_of(chain, wanted) if _keys_of(table) & asked & known]
    if not then and (wanted is not None or not others):
        raise UsageError("the backup tells of no table that has any of these keys")
    found = SchemaReader(now.pairs)
    by_id = {table.id: table for table in found.all_tables()}
    tables = [_same(table, by_id) for table in then]
    for table in then:
        _check_whole(table, asked, whole)
    keys = KeySet.of(chained.from_iterable(_keys_of(table).ranges for table in then)) & asked
    return OverwriteScope(others | keys, tuple(tables))


def _is_of_tidb(chain: ChainReader) -> bool:
    """Return whether a chain has TiDB's meta keys, or is a backup of tables that br took."""
    return chain.coverage.scope != ALL_KEYS or bool(SchemaReader(chain.pairs).databases)


def _tables_of(chain: ChainReader, wanted: TableFilter | None) -> Iterator[TableInfo]:
    """The tables at the backup's end that have rows, without TiDB's own."""
    for table in chain.tables():
        is_wanted = wanted is None or wanted.takes(table.database.name, table.name)
        if is_wanted and has_rows(table) and not table.database.is_system:
            yield table


def _keys_of(table: TableInfo) -> KeySet:
    """Its rows, and the entries of its indexes: what is left of others is no matter."""
    indexes = (None, *(index.id for index in table.indexes))
    parts = (TablePart(own, index) for own in table.physical_ids for index in indexes)
    return KeySet.of(KeyRange(part.prefix, part.end) for part in parts)


def _same(then: TableInfo, by_id: dict[int, TableInfo]) -> TableInfo:
    """The table as the cluster has it; UsageError if it is not laid out as it was."""
    name, now = then.full_name, by_id.get(then.id)
    leave_out = _LEAVE_OUT.format(name)
    if now is None:
        again = any(table.full_name.lower() == name.lower() for table in by_id.values())
        what = "was truncated, or dropped and made again," if again else "was dropped"
        raise UsageError(f"table {name} {what} since the backup; {leave_out}")
    if what := change_between(then, now):
        raise UsageError(f"table {name} is not as in the backup: {what}; {leave_out}")
    if is_cached(now):
        raise UsageError(
            f"table {name} is cached, so TiDB would not see its rows; first ALTER TABLE {name} "
            "NOCACHE"
        )
    return now


def _check_whole(table: TableInfo, asked: KeySet, whole: KeySet) -> None:
    """Raise UsageError where rows would come back without the entries of their indexes."""
    keys = _keys_of(table)
    if missing := (keys & asked) - whole:
        raise UsageError(
            f"the backup does not have all of table {table.full_name}: keys {missing}; name "
            f"another, or {_LEAVE_OUT.format(table.full_name)}"
        )
    if table.indexes and (keys - asked):
        raise UsageError(
            f"--start-key and --end-key cut table {table.full_name}, whose rows and indexes go "
            f"together; give --filter '{table.full_name}' instead"
        )


def _check_keyspaces(now: Reader, asked: KeySet) -> None:
    """Raise UsageError where a keyspace of API V2 has a TiDB of its own."""
    for keys in (asked & KeySet((_KEYSPACES,))).ranges if now.layout.api_version else ():
        start = keys.start_key
        while first := next(now.pairs(start, keys.end_key), None):
            keyspace = first[0][:_KEYSPACE_SIZE]
            if counter_in(now, keyspace) is not None:
                number = int.from_bytes(keyspace[1:], "big")
                raise UsageError(
                    f"keyspace {number} has a TiDB of its own, whose tables are not known here; "
                    "choose other keys with --start-key and --end-key"
                )
            start = (int.from_bytes(keyspace, "big") + 1).to_bytes(_KEYSPACE_SIZE, "big")
