"""Read the GC safe point that TiDB records in its table mysql.tidb.

    variable_name         variable_value
    tikv_gc_safe_point    20260930-10:08:15 +0000     GC may remove versions superseded by then

TiDB writes the value before it runs GC, so everything that GC has removed from a store is older.
Source: TiDB's store/gcworker, which also defines the older time format that ends in a zone name.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING

from bkctl.backup.incremental.base_selection import check_gc_safe_point
from bkctl.backup.plan.build_plan import may_have_schemas_in
from bkctl.codec.memcomparable import encode
from bkctl.codec.tso import compose
from bkctl.errors import CorruptionError, SourceError
from bkctl.mvcc.format.keys import DATA_PREFIX, TS_SIZE, encode_ts, split_versioned
from bkctl.mvcc.format.write import DELETE, PUT, WriteRecord, parse_write
from bkctl.tidb.row.decode import text_in_handle, text_in_row
from bkctl.tidb.schema.meta_reader import SchemaReader, TableInfo
from bkctl.tidb.tablecodec import TablePart

if TYPE_CHECKING:
    from bkctl.backup.model.request import BackupRequest
    from bkctl.backup.model.scope import Scope
    from bkctl.cluster.open_store import OpenStore
    from bkctl.cluster.stores import Stores

_NAME = b"tikv_gc_safe_point"
_TIME = re.compile(r"(\d{8}-\d\d:\d\d:\d\d)(?:\.(\d{1,3})\d*)? ([+-]\d{4})")

Pairs = Iterator[tuple[bytes, bytes]]


def stored_safe_point(stores: Stores) -> int | None:
    """Return the GC safe point recorded in the stores as a TSO, or None if no store has one.

    The latest value is used, because some stores may have stopped earlier than others.
    """
    safe_points: list[int] = []
    for source in stores.sources:
        # The backup itself reports corruption; a store that cannot be read is skipped here.
        with contextlib.suppress(CorruptionError, SourceError):
            found = _find(SchemaReader(_Latest(source).pairs))
            if found is not None:
                safe_points.append(found)
    return max(safe_points, default=None)


def fallback_safe_point(request: BackupRequest, scope: Scope, stores: Stores) -> int | None:
    """Return the GC safe point that TiDB saved in the stores' data, to use when no other is known.

    Return None if the stores hold no safe point, or if it is not needed. It is not needed for a
    RawKV backup, or if the request specifies a safe point or sets one in PD.
    """
    if scope.is_raw or request.gc_safe_point or request.gc_hold:
        return None
    return stored_safe_point(stores) if may_have_schemas_in(stores) else None


def check_stored_safe_point(request: BackupRequest, scope: Scope, stores: Stores) -> None:
    """Raise UsageError if the GC safe point recorded in the stores is past the end timestamp."""
    if (point := fallback_safe_point(request, scope, stores)) is not None:
        check_gc_safe_point(point, 0, scope.end_ts)


def _find(schemas: SchemaReader) -> int | None:
    for database in schemas.databases:
        if database.name.lower() == "mysql":
            for table in schemas.tables(database):
                if table.name.lower() == "tidb":
                    return _read(schemas, table)
    return None


def _read(schemas: SchemaReader, table: TableInfo) -> int | None:
    name, value = (table.column_id(each) for each in ("variable_name", "variable_value"))
    part = TablePart(table.id)
    for raw_key, row in schemas.records(part.prefix, part.end):
        found = text_in_row(row, name) or text_in_handle(raw_key[len(part.prefix) :])
        if found == _NAME:
            return parse_time((text_in_row(row, value) or b"").decode("utf-8", "replace"))
    return None


def parse_time(text: str) -> int | None:
    """Parse a time in the format of mysql.tidb into a TSO; return None for any other text.

    A time without a fraction was truncated, so the last millisecond of that second is used.
    """
    match = _TIME.match(text)
    if match is None:
        return None
    try:
        moment = datetime.strptime(f"{match[1]} {match[3]}", "%Y%m%d-%H:%M:%S %z")
    except ValueError:
        return None
    ms = int((match[2] or "999").ljust(3, "0"))
    return compose(max(0, int(moment.timestamp()) * 1000 + ms))


class _Latest:
    """A reader of the newest committed values of a store's transactional keys,
    which ignores locks.
    """

    def __init__(self, source: OpenStore) -> None:
        self._source = source

    def pairs(self, start: bytes, end: bytes) -> Pairs:
        """Yield (raw user key, value) for each existing key in [start, end)."""
        bounds = tuple(DATA_PREFIX + encode(key) for key in (start, end))
        newest: dict[bytes, tuple[bytes, WriteRecord]] = {}
        for data_key, stored in self._source.records("write", *bounds):
            record = parse_write(stored)
            if record.write_type in (PUT, DELETE):
                newest.setdefault(data_key[:-TS_SIZE], (data_key, record))
        puts = [each for each in newest.values() if each[1].write_type == PUT]
        long_values: dict[bytes, bytes] = {}
        if any(record.short_value is None for _, record in puts):
            # Fetch them in one request, because each request is slow.
            long_values = dict(self._source.records("default", *bounds))
        for data_key, record in puts:
            value = record.short_value
            if value is None:
                value = long_values.get(data_key[:-TS_SIZE] + encode_ts(record.start_ts), b"")
            yield split_versioned(data_key)[0], value
