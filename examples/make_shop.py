#!/usr/bin/env python3
"""Create a sample store with one TiDB table, `shop.orders`, for the demo.

    python examples/make_shop.py DIR

DIR becomes the RocksDB directory of a one-store cluster. Its history on 2026-01-01 (UTC) is:

    00:00   the table is created, and 1,000 orders are inserted
    01:30   every 25th order is shipped, and orders 1 to 5 are deleted

The exit code is 2 if DIR already exists.
"""

from __future__ import annotations

import argparse
import itertools
import json
import struct
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

try:
    from bkctl.codec.memcomparable import encode
    from bkctl.codec.tso import compose
    from examples.make_store import START_TS, row_key
    from examples.tikv_store import TikvStore
except ModuleNotFoundError as error:
    advice = "Run `make demo` once, and then use .venv/bin/python"
    raise SystemExit(f"make_shop: {error.name} is not installed. {advice}") from None

ORDERS = 1000
DELETED = range(1, 6)
SHIPPED = range(25, ORDERS + 1, 25)
CHANGE_TS = START_TS + compose(90 * 60_000)

_DATABASE_ID, _TABLE_ID = 102, 104
_SYSTEM_DATABASE_ID, _SETTINGS_TABLE_ID = 1, 20
_ITEMS = ("keyboard", "monitor", "cable", "laptop", "mouse", "dock", "webcam")

# Values of TiDB's schema JSON: the schema state "public", column types and column flags.
_PUBLIC = 5
_BIGINT, _VARCHAR = 8, 15
_NOT_NULL, _PRIMARY_KEY = 1, 2


def make_shop(path: Path) -> None:
    """Create the sample store at `path`, with two Regions."""
    middle = row_key(_TABLE_ID, ORDERS // 2)
    with TikvStore(path) as store:
        store.set_regions([(2, b"", middle, 10), (6, middle, b"", 10)])
        with store.batched():
            _commit(store, _schema(), START_TS)
            orders = {row_key(_TABLE_ID, n): _order(n, "new") for n in range(1, ORDERS + 1)}
            _commit(store, orders, START_TS + 10)
            changes: dict[bytes, bytes | None] = {row_key(_TABLE_ID, n): None for n in DELETED}
            changes |= {row_key(_TABLE_ID, n): _order(n, "shipped") for n in SHIPPED}
            _commit(store, changes, CHANGE_TS)
        store.flush()


def _commit(store: TikvStore, writes: Mapping[bytes, bytes | None], start_ts: int) -> None:
    """Commit `writes` as one transaction. A value of None deletes its key."""
    primary = next(iter(writes))
    for key, value in writes.items():
        if value is None:
            store.must_prewrite_delete(key, primary, start_ts)
        else:
            store.must_prewrite_put(key, value, primary, start_ts)
    for key in writes:
        store.must_commit(key, start_ts, start_ts + 1)


def _schema() -> dict[bytes, bytes]:
    """Return the key-value pairs of the table definitions and of the cluster's settings."""
    orders = [
        _column(1, "id", _BIGINT, _NOT_NULL | _PRIMARY_KEY),
        _column(2, "item", _VARCHAR, _NOT_NULL),
        _column(3, "quantity", _BIGINT, _NOT_NULL),
        _column(4, "status", _VARCHAR, _NOT_NULL),
    ]
    settings = [_column(1, "VARIABLE_NAME", _VARCHAR, 0), _column(2, "VARIABLE_VALUE", _VARCHAR, 0)]
    return {
        **_table("shop", _DATABASE_ID, "orders", _TABLE_ID, orders),
        # br compares this setting with that of the target cluster, so a backup records it.
        **_table("mysql", _SYSTEM_DATABASE_ID, "tidb", _SETTINGS_TABLE_ID, settings),
        row_key(_SETTINGS_TABLE_ID, 1): _row({1: b"new_collation_enabled", 2: b"True"}),
    }


def _table(
    database: str, database_id: int, name: str, table_id: int, columns: list[dict[str, object]]
) -> dict[bytes, bytes]:
    """Return the key-value pairs in which TiDB stores a database and one table definition."""
    common = {"charset": "utf8mb4", "collate": "utf8mb4_bin", "state": _PUBLIC}
    database_info = {"id": database_id, "db_name": _name(database), **common}
    table_info = {"id": table_id, "name": _name(name), "cols": columns, **common}
    has_integer_key = columns[0]["name"] == _name("id")
    table_info |= {"pk_is_handle": has_integer_key, "max_col_id": len(columns), "version": 5}
    database_key = b"DB:%d" % database_id
    return {
        _meta_key(b"DBs", database_key): json.dumps(database_info).encode(),
        _meta_key(database_key, b"Table:%d" % table_id): json.dumps(table_info).encode(),
    }


def _column(column_id: int, name: str, type_code: int, flags: int) -> dict[str, object]:
    charset, collation = ("utf8mb4", "utf8mb4_bin") if type_code == _VARCHAR else ("binary",) * 2
    field_type = {"Tp": type_code, "Flag": flags, "Flen": 20, "Decimal": 0}
    return {
        "id": column_id,
        "name": _name(name),
        "offset": column_id - 1,
        "type": {**field_type, "Charset": charset, "Collate": collation},
        "state": _PUBLIC,
        "version": 2,
    }


def _name(name: str) -> dict[str, str]:
    return {"O": name, "L": name.lower()}


def _meta_key(hash_name: bytes, field: bytes) -> bytes:
    """Return the key of a field of one of the hashes that hold TiDB's metadata."""
    return b"m" + encode(hash_name) + struct.pack(">Q", ord("h")) + encode(field)


def _order(order_id: int, status: str) -> bytes:
    item = _ITEMS[order_id % len(_ITEMS)]
    return _row({2: item.encode(), 3: bytes([order_id % 9 + 1]), 4: status.encode()})


def _row(values: Mapping[int, bytes]) -> bytes:
    """Encode values, by ascending column ID, in TiDB's row format version 2."""
    count = len(values)
    ends = itertools.accumulate(map(len, values.values()))
    header = struct.pack(f"<BBHH{count}B{count}H", 128, 0, count, 0, *values, *ends)
    return header + b"".join(values.values())


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the program and return its exit code."""
    parser = argparse.ArgumentParser(description="Create a sample store with one TiDB table.")
    parser.add_argument("path", metavar="DIR", type=Path, help="the directory to create")
    path = parser.parse_args(arguments).path
    if path.exists():
        print(f"make_shop: {path} already exists. Remove it or use another path", file=sys.stderr)
        return 2
    make_shop(path)
    print(f"Created {path} with the table shop.orders. Its history on 2026-01-01 (UTC):")
    print(f"  00:00  {ORDERS:,} orders are inserted.")
    print(f"  01:30  {len(SHIPPED)} orders are shipped and {len(DELETED)} are deleted.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
