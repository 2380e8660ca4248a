"""Finds the tables in which TiDB's TTL jobs will delete rows that `--as-new` restores.

`--as-new` writes no schemas, so it cannot turn TTL off.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta

from bkctl.codec.strings import ByteStrings
from bkctl.codec.tso import physical_ms, to_datetime
from bkctl.errors import CorruptionError, UsageError
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.restore.reset.differences import span_of
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.schema.table_info import read_model
from bkctl.tidb.tablecodec import RECORD_SIZE, TablePart
from bkctl.tidb.values.decode_column import texts
from bkctl.tidb.values.encode_default import with_read_time
from bkctl.tidb.values.table_decoder import TableRows
from bkctl.user_data import private

_HOUR, _DAY = 3600, 86400
# The least length of TiDB's time units from SECOND to YEAR, by their numbers in a definition.
_SECONDS = {2: 1, 3: 60, 4: _HOUR, 5: _DAY, 6: 7 * _DAY, 7: 28 * _DAY, 8: 89 * _DAY, 9: 365 * _DAY}
_TIMESTAMP = 7
# TiDB compares the other types with the time in its global time zone.
_MOST_AHEAD_OF_UTC = 14 * _HOUR


class ExpiryWatch:
    """Looks for rows that have expired by `ts` among the changes to `tables`.

    `statements` turn TTL off in the tables that have such rows.
    """

    def __init__(self, tables: Sequence[TableInfo], ts: int) -> None:
        self._tables = {each.id: each for each in tables if _has_ttl_on(each)}
        self._ts = ts
        self.statements: list[str] = []

    def add(self, changes: PairBatch) -> None:
        """Examine the rows that a non-empty batch of changes writes."""
        for table in list(self._tables.values()):
            spans = (span_of(TablePart(each), changes) for each in table.physical_ids)
            if any(self._may_have_expired(table, changes, each) for each in spans if each.stop):
                del self._tables[table.id]
                name = quoted(table.database.name, table.name)
                self.statements.append(private(f"ALTER TABLE {name} TTL_ENABLE='OFF';"))

    def _may_have_expired(self, table: TableInfo, changes: PairBatch, span: slice) -> bool:
        is_put = ~changes.is_deleted[span]
        keys, rows = (each.take(span).take(is_put) for each in (changes.keys, changes.values))
        try:
            return bool(len(keys)) and self._has_old_row(table, keys, rows)
        except (CorruptionError, UsageError):  # The row, or a default, cannot be decoded.
            return True

    def _has_old_row(self, table: TableInfo, keys: ByteStrings, rows: ByteStrings) -> bool:
        """Return False only if each row is known to be within the table's TTL."""
        model = with_read_time(read_model(table.document, table.full_name), self._ts)
        ttl = model.ttl
        column = next(
            (e for e in model.columns if ttl and e.name.folded == ttl.column.folded), None
        )
        if ttl is None or column is None or column.is_virtual or not ttl.interval_expr.isdecimal():
            return True
        seconds = int(ttl.interval_expr) * _SECONDS.get(ttl.interval_time_unit, 0)
        if column.type.kind != _TIMESTAMP:
            seconds -= _MOST_AHEAD_OF_UTC
        limit = to_datetime(self._ts) - timedelta(
            seconds=min(seconds, physical_ms(self._ts) // 1000)
        )
        handles = ByteStrings.of([key[RECORD_SIZE:] for key in keys.tolist()])
        cells = TableRows(model, handles, rows).cells(column)
        times = texts(column, cells.values).take(~cells.is_null).tolist()
        return bool(times) and min(times) < f"{limit:%Y-%m-%d %H:%M:%S}".encode()


def _has_ttl_on(table: TableInfo) -> bool:
    ttl = table.document.get("ttl_info")
    return isinstance(ttl, dict) and bool(ttl.get("enable"))
