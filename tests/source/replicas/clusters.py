"""Small stopped TiDB clusters whose replicas can lag, and can differ outside Raft."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from unittest import mock

from bkctl.codec.memcomparable import encode
from bkctl.mvcc.format.keys import versioned_key
from tests.cluster.commands import Entry, Write
from tests.cluster.machine import Replica, Store, apply_next
from tests.cluster.stores import lose_power, write_rocksdb
from tests.support.crashed_stores import FIRST, region
from tests.support.handmade_backups import write_record
from tests.tidb import made

Records = dict[tuple[str, bytes], bytes]
Version = tuple[bytes, int, bytes | None]
"""A raw key, a commit timestamp, and the value, or None for a delete."""

TABLES = {100: "orders", 101: "items"}
DROPPED = 102
BOUNDS = (b"", made.row_key(100, made.number(20)), made.row_key(101, b""), b"")
"""The bounds of the Regions 1, 2 and 3."""


def row(table_id: int, handle: int) -> bytes:
    return made.row_key(table_id, made.number(handle))


def records_of(key: bytes, ts: int, value: bytes | None) -> Records:
    if value is None:
        return {("write", versioned_key(key, ts)): write_record(b"D", ts - 1)}
    if len(value) < 256:
        return {("write", versioned_key(key, ts)): write_record(b"P", ts - 1, value)}
    return {
        ("write", versioned_key(key, ts)): write_record(b"P", ts - 1),
        ("default", versioned_key(key, ts - 1)): value,
    }


def schemas() -> list[Version]:
    """Return TiDB's meta keys and system rows, with the TABLES in the database `shop`."""
    tidb = made.MadeTidb(mock.Mock(), 0, first_id=200)
    tidb.count("mysql", "TID", 20, 1000)
    tidb.create_database("shop", 3)
    for table_id, name in TABLES.items():
        columns = {"cols": [made.column(1, "a")], "pk_is_handle": False}
        tidb.write_table("shop", made.table_info(table_id, name) | columns)
        tidb.count("shop", "TID", table_id, 1000)
    return [(key, 10, value) for key, value in tidb.now.pairs.items()]


def value_of(text: bytes) -> bytes:
    return made.row_v2({1: text})


def make_cluster(
    folder: Path,
    history: Sequence[Version],
    change: Callable[[int, Records], None] = lambda store_id, records: None,
    *,
    lag: Callable[[int, int], int] = lambda store_id, region_id: 0,
    compacts: bool = False,
    stores: Sequence[int] = (1, 2, 3),
) -> list[Path]:
    """Create the stores of a cluster that has committed `history`, one Raft entry per record.

    `change` edits a store's records afterwards. `lag` is the number of entries that a store has not
    received. With `compacts`, no log keeps its applied entries, so none can be borrowed.
    """
    paths = []
    for store_id in stores:
        store = Store(store_id)
        for region_id, (start, end) in enumerate(pairwise(BOUNDS), 1):
            own = region(region_id, start, end, stores)
            writes = [
                Write(family, key[1:], value)
                for version in history
                if start <= version[0] and (not end or version[0] < end)
                for (family, key), value in sorted(records_of(*version).items())
            ]
            replica = store.replicas[region_id] = Replica(own, own.peer_on(store_id).id, term=6)
            store.put_record(replica)
            received = writes[: max(0, len(writes) - lag(store_id, region_id))]
            for index, command in enumerate(received, FIRST):
                replica.add(Entry(6, index, command, own))
            replica.commit = replica.floor = replica.last
            while replica.applied < replica.commit:
                apply_next(store, replica)
            if compacts and received:
                _compact(store, replica)
        store.synced = len(store.batches)
        left = lose_power(store, folder / f"tikv{store_id}", random.Random(1))
        records = dict(left.records)
        change(store_id, records)
        paths.append(write_rocksdb(replace(left, records=records)).parent)
    return paths


def _compact(store: Store, replica: Replica) -> None:
    replica.truncated = replica.applied, 6
    replica.entries.clear()
    store.put_record(replica)


def visible(records: Records) -> dict[bytes, tuple[bytes, bytes]]:
    """Return the timestamp and value by encoded key; a missing value counts as a missing key."""
    found, seen = {}, set()
    for (family, key), record in sorted(records.items()):
        if family != "write" or key[:-8] in seen:
            continue
        seen.add(key[:-8])
        ts = ~int.from_bytes(key[-8:], "big") & (1 << 64) - 1
        if record == write_record(b"P", ts - 1):
            value = records.get(
                ("default", key[:-8] + (~(ts - 1) & (1 << 64) - 1).to_bytes(8, "big"))
            )
        else:
            value = record[len(write_record(b"P", ts - 1, b"")) :] if record[:1] == b"P" else None
        if value is not None:
            found[key[:-8]] = key[-8:], value
    return found


def data_key(raw_key: bytes) -> bytes:
    return b"z" + encode(raw_key)
