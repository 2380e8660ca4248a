"""A backup whose tables have every setting that `restore --tidb` leaves to the user."""

from __future__ import annotations

import json

import pytest

from tests.support.inline_execution import inline
from tests.support.restore.pd_settings import put_entry
from tests.support.restore.tables import Made
from tests.support.take_backup import backup
from tests.tidb.made import column, meta_key, name_of, number, partitioned, row_key, row_v2
from tests.tidb.stores import opened

HINTED = "SELECT /*+ use_index(`orders` `k`)*/ `orders`.`v` FROM `shop`.`orders` WHERE `v` = ?"
_BINDINGS = (
    ("builtin_pseudo_sql_for_bind_lock", "builtin"),
    (HINTED, "enabled"),
    ("SELECT 1 FROM `shop`.`parts` JOIN `other`.`t`", "disabled"),
    ("SELECT 2 FROM `shop`.`orders`", "deleted"),
    ("SELECT 3 FROM `other`.`t`", "enabled"),
)


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Made:
    """Back up the databases `shop` and `other`."""
    folder = tmp_path_factory.mktemp("settings")
    store, tidb = opened(folder / "store")
    five, ssd = {"id": 1, "name": name_of("five")}, {"id": 2, "name": name_of("s`sd")}
    with store:
        put_entry(tidb, b"Policies", 1, "five", followers=4)
        put_entry(tidb, b"Policies", 2, "s`sd", constraints="[+disk=ssd]")
        put_entry(tidb, b"ResourceGroups", 7, "Night", ru_per_sec=9, priority=1, burst_limit=-1)
        tidb.create_database("other")
        tidb.create_table("other", "t")
        tidb.create_database("shop")
        shop = tidb.now.databases["shop"] | {"policy_ref_info": five}
        tidb.put(meta_key(b"DBs", b"DB:%d" % shop["id"]), json.dumps(shop).encode())
        ttl = {"column": name_of("v"), "interval_expr": "1", "interval_time_unit": 5}
        orders = tidb.create_table(
            "shop",
            "orders",
            policy_ref_info=five,
            ttl_info=ttl | {"enable": True},
            affinity={"level": "table"},
            cache_table_status=1,
        )
        partition = partitioned([tidb.new_id(), tidb.new_id()])
        partition["definitions"][1]["policy_ref_info"] = ssd
        replica = {"Count": 2, "LocationLabels": ["zone"], "Available": True}
        parts = tidb.create_table(
            "shop", "parts", partition=partition, tiflash_replica=replica, cache_table_status=0
        )
        cols = [column(1, "id", 515, 8), column(2, "bind_sql"), column(3, "status")]
        bindings = tidb.create_table("mysql", "bind_info", cols=cols)
        for handle, (query, status) in enumerate(_BINDINGS):
            row = row_v2({2: query.encode(), 3: status.encode()})
            tidb.put(row_key(bindings["id"], number(handle)), row)
        end_ts = tidb.mark()
        cut = row_key(bindings["id"], number(0))
        store.set_regions([(2, b"", cut, 1), (3, cut, b"", 1)])
        store.write_region_map(folder / "store.regions.json")
    with inline():
        backup(folder / "store", folder / "backups", end_ts=end_ts, name="all")
    # The fake TiDB creates a table as its model, so these have none of the settings.
    unset = dict.fromkeys(("policy_ref_info", "affinity", "tiflash_replica"))
    return Made(folder / "backups", [orders | unset | {"cache_table_status": 0}, parts | unset])
