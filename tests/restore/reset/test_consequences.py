"""`restore --as-new` ends with 8 if TTL will delete its rows, or if they may be orphans."""

import json
import shutil
from datetime import UTC, datetime, timedelta

import pytest

from bkctl.tidb.tablecodec import TablePart
from tests.support.fake_cluster.cluster import Cluster
from tests.support.inline_execution import inline
from tests.support.restore.as_new import put_back, write
from tests.support.take_backup import backup
from tests.tidb.made import column, index, meta_key, name_of, number, row_key, row_v2
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("at_once")

HOUR, DAY, YEAR, DAY_HOUR = 4, 5, 9, 19
TTL = {"column": name_of("at"), "interval_expr": "30", "interval_time_unit": DAY, "enable": True}
DISABLE = "ALTER TABLE `test`.`events` TTL_ENABLE='OFF';"
RECENT, OLD, TIMELESS, DAMAGED, UNSET = range(5)
KEY = {
    "fk_name": name_of("fk"),
    "ref_table": name_of("parent"),
    "cols": [name_of("v")],
    "ref_cols": [name_of("id")],
    "version": 1,
}


def row_of_age(days):
    day = datetime.now(UTC) - timedelta(days=days)
    packed = ((day.year * 13 + day.month) << 5 | day.day) << 41
    return row_v2({2: packed.to_bytes(8, "little")})


@pytest.fixture(scope="module")
def night(tmp_path_factory):
    folder = tmp_path_factory.mktemp("night")
    store, tidb = opened(folder / "store-1")
    with store:
        columns = [
            column(1, "id", 515, 8),
            column(2, "at", 128, 12) | {"origin_default": "CURRENT_DATE"},
        ]
        by_v = index(1, "iv") | {"idx_cols": [{"name": name_of("v"), "offset": 1, "length": -1}]}
        tables = {
            name: tidb.create_table("test", name, cache_table_status=0, **more)
            for name, more in (
                ("events", {"cols": columns, "ttl_info": TTL}),
                ("parent", {}),
                ("child", {"fk_info": [KEY], "index_info": [by_v]}),
            )
        }
        for handle, row in enumerate((row_of_age(10), row_of_age(40), row_v2({2: None}), b"\x80")):
            tidb.put(row_key(tables["events"]["id"], number(handle)), row)
        tidb.put(row_key(tables["events"]["id"], number(UNSET)), row_v2({9: b"x"}))
        for name in ("parent", "child"):
            tidb.insert(tables[name]["id"], 1, b"1")
        tidb.put(TablePart(tables["child"]["id"], 1).prefix + b"1", b"0")
        end_ts = tidb.mark()
    with inline():
        backup(folder / "store-1", folder / "r", end_ts=end_ts)
    return folder, tables


@pytest.fixture
def cluster(night, tmp_path):
    shutil.copytree(night[0], tmp_path, dirs_exist_ok=True)
    with Cluster(tmp_path, stores=1) as cluster:
        yield cluster


def alter(cluster, table, **fields):
    key = meta_key(b"DB:2", b"Table:%d" % table["id"])
    write(cluster, {key: json.dumps(table | fields).encode()})


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("lost", "change", "code"),
    [
        (RECENT, {}, 0),
        (TIMELESS, {}, 0),
        (UNSET, {}, 0),
        (OLD, {}, 8),
        (DAMAGED, {}, 8),
        (OLD, {"interval_expr": "9999", "interval_time_unit": YEAR}, 0),
        (OLD, {"enable": False}, 0),
        (RECENT, {"interval_time_unit": HOUR}, 8),
        (RECENT, {"interval_expr": "'1 2'", "interval_time_unit": DAY_HOUR}, 8),
    ],
)
def test_only_a_restored_row_that_may_have_expired_needs_attention(
    night, cluster, lost, change, code
):
    table = night[1]["events"]
    alter(cluster, table, ttl_info=TTL | change)
    before, loss = cluster.contents(), {row_key(table["id"], number(lost)): None}
    for options, wanted in (((), code), (("--keep-ttl",), 0)):
        write(cluster, loss)
        planned = put_back(cluster, "--dry-run", *options)
        assert (planned.code, DISABLE in planned.stderr) == (0, bool(wanted)), planned.stderr
        done = put_back(cluster, *options)
        assert (done.code, DISABLE in done.stderr) == (wanted, bool(wanted)), done.stderr
        assert cluster.contents() == before


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("selected", "name", "index_id", "suffix", "value", "code"),
    [
        ("parent", "parent", None, number(2), b"new", 8),
        ("parent", "parent", None, number(1), None, 0),
        ("child", "child", 1, b"1", None, 8),
        ("child", "child", 1, b"2", b"0", 0),
        ("child", "child", None, number(1), b"another column", 0),
        ("*", "parent", None, number(2), b"new", 0),
        ("*", "child", 1, b"1", None, 0),
    ],
)
def test_only_changes_that_can_make_orphans_need_attention(
    night, cluster, selected, name, index_id, suffix, value, code
):
    write(cluster, {TablePart(night[1][name]["id"], index_id).prefix + suffix: value})
    done = put_back(cluster, "--filter", f"test.{selected}")
    assert (done.code, "FROM `test`.`child` c WHERE" in done.stderr) == (code, bool(code))


def test_a_foreign_key_that_is_newer_than_the_backup_needs_attention(night, cluster):
    child = night[1]["child"]
    alter(cluster, child, fk_info=[KEY | {"fk_name": name_of("later")}])
    write(cluster, {TablePart(child["id"], 1).prefix + b"1": None})
    done = put_back(cluster, "--json")
    assert (done.code, len(done.document["orphan_queries"])) == (8, 1)
