"""A backup of tables, and a cluster in use into which they are restored."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.console import Outcome, bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.sql import SqlServer
from tests.support.inline_execution import inline
from tests.support.take_backup import backup
from tests.tidb.living import LivingTidb
from tests.tidb.made import Json, column, index, index_key, number, partitioned, row_key, row_v2
from tests.tidb.stores import opened

HANDLES = range(30)


class Made(NamedTuple):
    """A repository, and the TableInfos that its backup has."""

    repository: Path
    models: list[Json]


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Made:
    """Back up three tables: one altered, one partitioned and one temporary.

    The altered table's column and index IDs differ from those that a new table would get.
    """
    folder = tmp_path_factory.mktemp("tables")
    store, tidb = opened(folder / "store")
    with store:
        tidb.create_database("shop")
        late = column(9, "late") | {"offset": 2, "origin_default": "then", "default": "now"}
        cols = [column(1, "id", 515, 8), column(4, "v") | {"offset": 1}, late]
        orders = tidb.create_table(
            "shop", "orders", cols=cols, max_col_id=9, index_info=[index(3, "iv"), index(2, "b")]
        )
        parts = partitioned([tidb.new_id(), tidb.new_id()])
        by_id = tidb.create_table("shop", "by_id", partition=parts)
        passing = tidb.create_table("shop", "passing", temp_table_type=1)
        tidb.count("shop", "TID", orders["id"], 4000)
        for handle in HANDLES:
            value = b"v%d" % handle * (1 + handle * 9)
            row: dict[int, bytes | None] = {2: b"dropped", 4: value}
            if handle % 2:
                row[9] = None
            tidb.put(row_key(orders["id"], number(handle)), row_v2(row))
            tidb.put(index_key(orders["id"], 3, entry(value, handle)), b"0")
            tidb.put(
                index_key(orders["id"], 2, number(handle)), b"\x08" + row_v2({4: value}) + bytes(8)
            )
            part = parts["definitions"][handle % 2]["id"]
            tidb.put(row_key(part, number(handle)), row_v2({2: b"p"}))
        cuts = [b"", *(row_key(orders["id"], number(handle)) for handle in (0, 10, 20)), b""]
        store.set_regions([(2 + i, cuts[i], cuts[i + 1], 1) for i in range(len(cuts) - 1)])
        store.write_region_map(folder / "store.regions.json")
        end_ts = tidb.mark()
    with inline():
        backup(folder / "store", folder / "backups", end_ts=end_ts, name="all")
    return Made(folder / "backups", [orders, by_id, passing])


def entry(value: bytes, handle: int) -> bytes:
    return b"\x01" + value[:8] + b"\x03" + number(handle)


@contextmanager
def in_use(
    made: Made, folder: Path, **options: str
) -> Iterator[tuple[Cluster, LivingTidb, SqlServer]]:
    """Yield a fake cluster that TiDB has bootstrapped, its fake TiDB, and the SQL server."""
    opened(folder / "store-1")[0].close()
    with Cluster(folder, stores=1) as cluster:
        tidb = LivingTidb(cluster, made.models, **options)
        with SqlServer(tidb.answer, "secret") as sql:
            yield cluster, tidb, sql


def restore(made: Made, cluster: Cluster, sql: SqlServer, *options: str) -> Outcome:
    command = ["restore", "--storage", made.repository, "--pd", cluster.pd_address]
    variables = {"BKCTL_TIDB_PASSWORD": "secret"}
    return bkctl(*command, "--tidb", sql.address, *options, env=variables)


def rows_of(contents: dict[bytes, bytes]) -> dict[bytes, bytes]:
    return {key: value for key, value in contents.items() if key.startswith(b"t")}


def expected_orders(table_id: int) -> dict[bytes, bytes]:
    """Return the expected key-value pairs of `orders` after a restore under the ID `table_id`."""
    expected = {}
    for handle in HANDLES:
        value = b"v%d" % handle * (1 + handle * 9)
        late = None if handle % 2 else b"then"
        expected[row_key(table_id, number(handle))] = row_v2({2: value, 3: late})
        expected[index_key(table_id, 1, entry(value, handle))] = b"0"
        key = index_key(table_id, 2, number(handle))
        expected[key] = b"\x08" + row_v2({2: value}) + bytes(8)
    return expected
