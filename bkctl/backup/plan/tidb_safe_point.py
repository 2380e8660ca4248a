"""How far garbage collection has come, as TiDB writes it into its own table mysql.tidb.

    variable_name         variable_value
    tikv_gc_safe_point    20260930-10:08:15 +0000     what was replaced or deleted by then may go

TiDB writes it before it collects, so what a store has lost by now lies before it. Source: TiDB's
store/gcworker, which also tells the older form of the time, with the zone's name behind it.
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
    """The safe point that a TiDB's stores tell, a TSO; None where none of them does.

    It is the latest: some may have died before the others.
    """
    told: list[int] = []
    for source in stores.sources:
        # What is damaged here, the backup tells of; whoever died or was stopped has told nothing.
        with contextlib.suppress(CorruptionError, SourceError):
            found = _find(SchemaReader(_Latest(source).pairs))
            if found is not None:
                told.append(found)
    return max(told, default=None)


def point_to_ask(request: BackupRequest, scope: Scope, stores: Stores) -> int | None:
    """The safe point that the stores tell; None if they do not, or somebody else is asked."""
    if scope.is_raw or request.gc_safe_point or request.gc_hold:
        return None
    return stored_safe_point(stores) if may_have_schemas_in(stores) else None


def refuse_collected(request: BackupRequest, scope: Scope, stores: Stores) -> None:
    """Raise UsageError where the stores tell that versions as of the end may be gone."""
    if (point := point_to_ask(request, scope, stores)) is not None:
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
    """The TSO of a time as TiDB writes it there; None for any other text.

    Without a fraction it was cut off: the last moment of the second counts.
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
    """The newest values of a store's transactional keys, locks set aside."""

    def __init__(self, source: OpenStore) -> None:
        self._source = source

    def pairs(self, start: bytes, end: bytes) -> Pairs:
        """(raw user key, value) of those in [start, end)."""
        bounds = tuple(DATA_PREFIX + encode(key) for key in (start, end))
        newest: dict[bytes, tuple[bytes, WriteRecord]] = {}
        for data_key, stored in self._source.records("write", *bounds):
            record = parse_write(stored)
            if record.write_type in (PUT, DELETE):
                newest.setdefault(data_key[:-TS_SIZE], (data_key, record))
        puts = [each for each in newest.values() if each[1].write_type == PUT]
        long_values: dict[bytes, bytes] = {}
        if any(record.short_value is None for _, record in puts):
            # All at once, as each question takes its time.
            long_values = dict(self._source.records("default", *bounds))
        for data_key, record in puts:
            value = record.short_value
            if value is None:
                value = long_values.get(data_key[:-TS_SIZE] + encode_ts(record.start_ts), b"")
            yield split_versioned(data_key)[0], value
