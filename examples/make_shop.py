#!/usr/bin/env python3
"""Create a sample store with one TiDB table, `shop.orders`, for the demo.

    python examples/make_shop.py DIR

DIR becomes the RocksDB directory of a one-store cluster, and DIR.regions.json its Region map. Its
history on 2026-01-01 (UTC) is:

    00:00   the table is created, and 1,000 orders are inserted
    01:30   every 25th order is shipped, and orders 1 to 5 are deleted

The exit code is 2 if DIR already exists.
"""

from __future__ import annotations

import argparse
import itertools
import struct
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

# Run as a script, this file imports its neighbors from the project's root directory.
sys.path.append(str(Path(__file__).resolve().parents[1]))
try:
    from bkctl.bench.shop import schema
    from bkctl.codec.tso import compose
    from bkctl.tidb.schema.table_info import NOT_NULL
    from examples.make_store import START_TS, region_map_of, row_key
    from examples.tikv_store import TikvStore
except ModuleNotFoundError as error:
    advice = "Use the Python in which bkctl is installed, such as .venv/bin/python"
    raise SystemExit(f"make_shop: {error.name} is not installed. {advice}") from None

ORDERS = 1000
DELETED = range(1, 6)
SHIPPED = range(25, ORDERS + 1, 25)
CHANGE_TS = START_TS + compose(90 * 60_000)

_DATABASE_ID, _TABLE_ID = 102, 104
_TABLE = schema.ShopTable(
    _TABLE_ID,
    "orders",
    (
        schema.ShopColumn("id", schema.BIGINT, 20, schema.KEY_FLAGS),
        schema.ShopColumn("item", schema.VARCHAR, 20, NOT_NULL),
        schema.ShopColumn("quantity", schema.BIGINT, 20, NOT_NULL),
        schema.ShopColumn("status", schema.VARCHAR, 20, NOT_NULL),
    ),
)
_ITEMS = ("keyboard", "monitor", "cable", "laptop", "mouse", "dock", "webcam")


def make_shop(path: Path) -> None:
    """Create the sample store at `path`, with two Regions."""
    middle = row_key(_TABLE_ID, ORDERS // 2)
    with TikvStore(path) as store:
        store.set_regions([(2, b"", middle, 10), (6, middle, b"", 10)])
        store.write_region_map(region_map_of(path))
        with store.batched():
            definitions = schema.definitions("shop", _DATABASE_ID, [_TABLE])
            _commit(store, definitions | schema.cluster_settings(), START_TS)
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
