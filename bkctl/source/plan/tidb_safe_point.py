"""Read the GC safe point that TiDB records in its table mysql.tidb.

    variable_name         variable_value
    tikv_gc_safe_point    20260930-10:08:15 +0000     GC may remove versions superseded by then

TiDB writes the value before it runs GC, so everything that GC has removed from a store is older.
The table's definition can be on other stores than its rows. If no store that is read has it, the
row is searched for in the first tables that TiDB creates at bootstrap, of which mysql.tidb is one.
Source: TiDB's store/gcworker, which also defines the older time format that ends in a zone name.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.memcomparable import encode
from bkctl.codec.tso import compose
from bkctl.errors import (
    BkctlError,
    CorruptionError,
    SourceError,
    StoreReadError,
    UnsupportedStoreError,
)
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import (
    DATA_PREFIX,
    MAX_TS,
    TS_SIZE,
    decode_ts,
    encode_ts,
    split_versioned,
)
from bkctl.mvcc.format.write import DELETE, PUT, WriteRecord, parse_write
from bkctl.source.gc_hold import check_gc_safe_point
from bkctl.source.plan.build_plan import may_have_schemas_in
from bkctl.source.plan.gc_passed import has_accepted_gc
from bkctl.source.plan.store_kind import has_table_keys
from bkctl.store.datadir.store_ident import API_V1
from bkctl.tidb.schema.meta_reader import SchemaReader, TableInfo
from bkctl.tidb.tablecodec import TablePart, table_prefix

if TYPE_CHECKING:
    from bkctl.raft.open_store import OpenStore
    from bkctl.raft.stores import Stores
    from bkctl.source.model.context import Reading
    from bkctl.source.model.request import SourceRequest
    from bkctl.source.model.scope import Scope

_REPLICAS = 3
_NAME = b"tikv_gc_safe_point"
_TIME = re.compile(r"(\d{8}-\d\d:\d\d:\d\d)(?:\.(\d{1,3})\d*)? ([+-]\d{4})")
_TIME_BYTES = re.compile(_TIME.pattern.encode())
# The statistics tables, which can be large, follow mysql.tidb closely.
_FIRST_TABLES = table_prefix(1), table_prefix(22)

Pairs = Iterator[tuple[bytes, bytes]]
_Version = tuple[int, bytes | None]
"""A commit timestamp and the committed value, which is None for a delete."""


def stored_safe_point(stores: Stores) -> int | None:
    """Return the GC safe point recorded in the stores as a TSO, or None if it is unknown.

    The latest value is used, because some stores may have stopped earlier than others.
    """
    if not _may_have_safe_point(stores):
        return None
    table = None
    with contextlib.suppress(CorruptionError, UnsupportedStoreError):
        table = _find_table(SchemaReader(partial(latest_pairs, stores.sources)))

    def read(source: OpenStore) -> int | None:
        return max(_search(source), default=None) if table is None else _read(source, table)

    points: list[int | None] = []
    bounds = _data_bounds(*(_FIRST_TABLES if table is None else _row_keys(table)))
    with contextlib.suppress(CorruptionError, UnsupportedStoreError):
        for point in from_each_store(read, stores.sources, bounds):
            points.append(point)  # They are kept if another store fails.
    return max(filter(None, points), default=None)


def from_each_store[T](
    read: Callable[[OpenStore], T], sources: Sequence[OpenStore], bounds: tuple[bytes, bytes]
) -> Iterator[T]:
    """Yield the result of `read` for each store in which the data keys in `bounds` can be read.

    Raise a store's error in the end if it has replicas of keys that no other store could supply, so
    that unreadable keys are never taken for absent ones. Only one of three or more stores may fail
    with an I/O error.
    """
    has_spare = len(sources) >= _REPLICAS
    intact: list[OpenStore] = []
    failed: list[tuple[OpenStore, BkctlError]] = []
    for source in sources:
        try:
            result = read(source)
        except SourceError:
            continue  # The store has no such column family.
        except (CorruptionError, StoreReadError, UnsupportedStoreError) as e:
            if isinstance(e, StoreReadError):
                if not has_spare:
                    raise
                has_spare = False
            failed.append((source, e))
        else:
            intact.append(source)
            yield result
    for source, error in failed:
        unread = _held_keys(source, bounds)
        for other in intact:
            if other.replica_statuses or not source.replica_statuses:
                unread -= _held_keys(other, bounds)
        if unread:
            raise error


def _held_keys(source: OpenStore, bounds: tuple[bytes, bytes]) -> KeySet:
    """Return the encoded keys within the data keys `bounds` of which a store has a replica."""
    keys = KeyRange(*(each.removeprefix(DATA_PREFIX) for each in bounds))
    if not source.replica_statuses:
        return KeySet((keys,))  # A store that is read without its Raft log may have any key.
    replicas = (each for each in source.replica_statuses if each.has_data)
    return KeySet.of(KeyRange(each.start_key, each.end_key) for each in replicas).within(keys)


def lack_safe_point_region(stores: Stores) -> bool:
    """Return whether the stores have TiDB's tables, but lack a Region that may hold mysql.tidb."""
    if stores.ident.api_version != API_V1 or not has_table_keys(stores.sources):
        return False
    bounds = _data_bounds(*_FIRST_TABLES)
    unheld = KeySet((KeyRange(*map(encode, _FIRST_TABLES)),))
    for source in stores.sources:
        unheld -= _held_keys(source, bounds)
    return bool(unheld)


def _may_have_safe_point(stores: Stores) -> bool:
    """Return whether any SST file of the stores can contain TiDB's meta keys or first tables."""
    lower, upper = _data_bounds(*_FIRST_TABLES)
    return may_have_schemas_in(stores) or (
        stores.ident.api_version == API_V1
        and any(
            file.family == "write" and file.largest_key >= lower and file.smallest_key < upper
            for source in stores.sources
            for file in source.live_files()
        )
    )


def fallback_safe_point(request: SourceRequest, scope: Scope, stores: Stores) -> int | None:
    """Return the GC safe point that TiDB saved in the stores' data, to use when no other is known.

    Return None if the stores hold no safe point, or if it is not needed. It is not needed for a
    RawKV backup, or if the request specifies a safe point or sets one in PD.
    """
    if scope.is_raw or request.gc_safe_point or request.gc_hold:
        return None
    return stored_safe_point(stores)


def check_snapshot_safe_point(reading: Reading, stores: Stores) -> bool:
    """Raise UsageError if GC may have removed versions that `reading` needs from `stores`.

    Return False if nothing shows how far GC had come when the store snapshots were taken.
    """
    request, scope = reading.request, reading.scope
    if has_accepted_gc(request):
        return True
    if request.cluster is not None:
        # A safe point from the start of the command says nothing about later snapshots.
        request = replace(request, gc_safe_point=None, gc_hold=None)
    point = stores.pd_safe_point or fallback_safe_point(request, scope, stores)
    if point is not None:
        needs_start = reading.checks_start and not reading.base.name
        check_gc_safe_point(point, scope.start_ts if needs_start else 0, scope.end_ts)
    is_held = reading.request.gc_hold is not None and reading.request.gc_hold.is_set
    return is_held or any(
        e is not None for e in (point, stores.pd_safe_point, request.gc_safe_point)
    )


def _find_table(schemas: SchemaReader) -> TableInfo | None:
    for database in schemas.databases:
        if database.name.lower() == "mysql":
            for table in schemas.tables(database):
                if table.name.lower() == "tidb":
                    return table
    return None


def _read(source: OpenStore, table: TableInfo) -> int | None:
    name, value = (table.column_id(each) for each in ("variable_name", "variable_value"))
    prefix, end = _row_keys(table)
    for raw_key, (_, row) in _latest(source, prefix, end).items():
        if row and (point := _safe_point_in(raw_key[len(prefix) :], row, name, value)):
            return point
    return None


def _row_keys(table: TableInfo) -> tuple[bytes, bytes]:
    part = TablePart(table.id)
    return part.prefix, part.end


def _search(source: OpenStore) -> Iterator[int]:
    """Yield every version of TiDB's GC safe point in a store, without using table schemas.

    The row is short enough to be stored in its write record.
    """
    prefix_size = len(TablePart(1).prefix)
    for data_key, stored in source.records("write", *_data_bounds(*_FIRST_TABLES)):
        if not _TIME_BYTES.search(stored):
            continue
        row, handle = parse_write(stored).short_value, split_versioned(data_key)[0][prefix_size:]
        with contextlib.suppress(CorruptionError):  # An index entry is not a row.
            if row and (point := _safe_point_in(handle, row, 1, 2)):
                yield point


def _safe_point_in(handle: bytes, row: bytes, name_column: int, value_column: int) -> int | None:
    # Imported late, because it loads NumPy.
    from bkctl.tidb.row.decode import text_in_handle, text_in_row

    if (text_in_row(row, name_column) or text_in_handle(handle)) != _NAME:
        return None
    return parse_time((text_in_row(row, value_column) or b"").decode("utf-8", "replace"))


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


def _data_bounds(start: bytes, end: bytes) -> tuple[bytes, bytes]:
    return DATA_PREFIX + encode(start), DATA_PREFIX + encode(end)


def latest_pairs(sources: Sequence[OpenStore], start: bytes, end: bytes, ts: int = MAX_TS) -> Pairs:
    """Yield (raw user key, value) for each key in [start, end), by the newest commit in any store.

    All `sources` are read, so no replica needs to be selected first. Commits after `ts` are
    ignored. A value that every store has lost is empty, so its key counts neither as absent nor as
    having an older value. Raise CorruptionError if some keys are corrupt in all their replicas.
    """
    newest: dict[bytes, _Version] = {}
    read = partial(_latest, start=start, end=end, ts=ts)
    for found in from_each_store(read, sources, _data_bounds(start, end)):
        for raw_key, version in found.items():
            known = newest.get(raw_key)
            if known is None or (version[0], bool(version[1])) > (known[0], bool(known[1])):
                newest[raw_key] = version
    for raw_key in sorted(newest):
        if (value := newest[raw_key][1]) is not None:
            yield raw_key, value


def _latest(source: OpenStore, start: bytes, end: bytes, ts: int = MAX_TS) -> dict[bytes, _Version]:
    """Return the newest commit of each raw user key in [start, end) of a store, ignoring locks."""
    bounds = _data_bounds(start, end)
    newest: dict[bytes, tuple[bytes, WriteRecord]] = {}
    for data_key, stored in source.records("write", *bounds):
        record = parse_write(stored)
        if record.write_type in (PUT, DELETE) and decode_ts(data_key[-TS_SIZE:]) <= ts:
            newest.setdefault(data_key[:-TS_SIZE], (data_key, record))
    wanted = {
        encoded_key + encode_ts(record.start_ts)
        for encoded_key, (_, record) in newest.items()
        if record.write_type == PUT and record.short_value is None
    }
    # Fetch them in one request, because each request is slow.
    stored_values = source.records("default", *bounds) if wanted else ()
    long_values = {data_key: value for data_key, value in stored_values if data_key in wanted}
    lost = wanted - long_values.keys()
    held = _held_keys(source, bounds) if lost else NO_KEYS
    found: dict[bytes, _Version] = {}
    for encoded_key, (data_key, record) in newest.items():
        value = record.short_value if record.write_type == PUT else None
        if value is None and record.write_type == PUT:
            value_key = encoded_key + encode_ts(record.start_ts)
            if value_key in lost and encoded_key.removeprefix(DATA_PREFIX) not in held:
                continue  # A replica that is being removed or received can lack the value.
            value = long_values.get(value_key, b"")
        found[split_versioned(data_key)[0]] = decode_ts(data_key[-TS_SIZE:]), value
    return found
