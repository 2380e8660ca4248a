"""Tests that a restored table keeps its rows and accepts new ones, with default options."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.tidb.rewrite import id_mapping
from tests.support.fake_cluster.sql import SqlProblem
from tests.support.inline_execution import inline
from tests.support.restore.swapping import SwappingTidb
from tests.support.restore.tables import Made, in_use, restore
from tests.support.take_backup import backup
from tests.tidb.made import column, meta_key, name_of, number, row_key, row_v2
from tests.tidb.stores import opened

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once", "one_process")]

ENABLE = "ALTER TABLE `shop`.`expiring` TTL_ENABLE='ON'"
EXPIRING = "--filter", "shop.expiring"


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    folder = tmp_path_factory.mktemp("usable")
    store, tidb = opened(folder / "store")
    ttl = {"column": name_of("v"), "interval_expr": "1", "interval_time_unit": 5, "enable": True}
    large = {"pk_is_handle": False, "ShardRowIDBits": 4, "max_shard_row_id_bits": 0}
    with store:
        tidb.create_database("shop")
        models = []
        for name, last_id, fields in (
            ("expiring", 30000, {"ttl_info": ttl, "cache_table_status": 0}),
            ("tiny", 30000, {"cols": [column(1, "id", 515, 1), column(2, "v")]}),
            ("lowered", 99, {}),
            ("large", 1 << 60, large),
        ):
            models.append(tidb.create_table("shop", name, **fields))
            tidb.count("shop", "TID", models[-1]["id"], last_id)
            tidb.put(row_key(models[-1]["id"], number(1)), row_v2({2: b"x"}))
        models.append(tidb.create_table("shop", "corrupt"))
        for handle, row in enumerate((row_v2({2: b"x"}), b"\x80", row_v2({2: b"y"}))):
            tidb.put(row_key(models[-1]["id"], number(handle)), row)
        end_ts = tidb.mark()
        store.set_regions([(2, b"", b"", 1)])
        store.write_region_map(folder / "store.regions.json")
    with inline():
        backup(folder / "store", folder / "backups", end_ts=end_ts, name="all")
    return Made(folder / "backups", models)


def changes(sql):
    return [e for e in sql.statements if e.startswith(("CREATE TABLE", "ALTER", "RENAME"))]


def test_ttl_stays_off_and_its_statement_is_saved(made, tmp_path):
    with in_use(made, tmp_path) as (cluster, _, sql):
        done = restore(made, cluster, sql, *EXPIRING)
        assert (done.code, "warning" in done.stderr) == (0, False)
        assert "TTL_ENABLE='ON'" not in "".join(sql.statements)
    assert f"  {ENABLE};\n" in done.stdout
    assert Path(done.stdout.split()[-1]).read_text() == f"{ENABLE};\n"


@pytest.mark.parametrize("was_on", [False, True])
def test_a_refresh_warns_of_ttl_only_if_the_replaced_table_had_it_on(made, tmp_path, was_on):
    refresh = *EXPIRING, "--replace", "--warnings-only"
    with in_use(made, tmp_path) as (cluster, _, sql):
        tidb = SwappingTidb(cluster, made.models)
        sql.answer = tidb.answer
        assert "TTL is off" in restore(made, cluster, sql, *refresh).stderr
        ((name, table),) = tidb.tables.items()
        tidb.alter(name, ttl_info=table["ttl_info"] | {"enable": was_on})
        done = restore(made, cluster, sql, *refresh)
    assert (done.code, "TTL is off" in done.stderr, bool(done.stderr)) == (0, was_on, was_on)


@pytest.mark.parametrize("is_rejected", [False, True])
def test_keep_ttl_turns_it_on_last(made, tmp_path, is_rejected):
    def answer(statement):
        if is_rejected and statement == ENABLE:
            raise SqlProblem(8152, "not allowed for a table that a foreign key refers to")
        return tidb.answer(statement)

    with in_use(made, tmp_path) as (cluster, tidb, sql):
        sql.answer = answer
        done = restore(made, cluster, sql, *EXPIRING, "--keep-ttl", "--json")
        created, _, last = changes(sql)
    assert ("TTL_ENABLE='OFF'" in created, last) == (True, ENABLE)
    left = done.document["tables"][0]["enable_ttl"]
    assert (done.code, left) == ((8, ENABLE) if is_rejected else (0, ""))


@pytest.mark.parametrize(("options", "pairs"), [((), 1), (("--no-verify",), None)])
def test_a_restore_is_verified_by_default(made, tmp_path, options, pairs):
    with in_use(made, tmp_path) as (cluster, _, sql):
        done = restore(made, cluster, sql, *EXPIRING, *options, "--json")
    assert (done.code, done.document["pairs_read_back"]) == (0, pairs)


@pytest.mark.parametrize(("copied", "code"), [(b"\x80", 0), (b"\x80\0", 5)])
def test_a_row_that_was_corrupt_in_the_source_is_compared_as_bytes(
    made, tmp_path, monkeypatch, copied, code
):
    def renumber(values):
        return ByteStrings.of([copied if each == b"\x80" else each for each in values.tolist()])

    monkeypatch.setattr(id_mapping, "without_checksums", renumber)
    with in_use(made, tmp_path) as (cluster, _, sql):
        done = restore(made, cluster, sql, "--filter", "shop.corrupt", "--json")
    assert (done.code, done.document["pairs_read_back"]) == (code, 3), done.stderr


@pytest.mark.parametrize(("name", "next_id"), [("tiny", 121), ("lowered", 100)])
def test_only_a_counter_that_fits_no_row_follows_the_rows(made, tmp_path, name, next_id):
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        tidb.highest_id = 120
        assert restore(made, cluster, sql, "--filter", f"shop.{name}").code == 0
        (setting,) = (each for each in changes(sql) if "AUTO_INCREMENT=" in each)
    assert f"AUTO_INCREMENT={next_id}" in setting


def test_a_counter_within_the_default_shard_bits_gets_no_table_option(made, tmp_path):
    with in_use(made, tmp_path) as (cluster, _, sql):
        assert restore(made, cluster, sql, "--filter", "shop.large").code == 0
        at = sql.statements.index(changes(sql)[0])
        before, created, after = sql.statements[at - 1 : at + 2]
    assert "SHARD_ROW_ID_BITS" not in created
    assert [before, after] == [f"SET SESSION tidb_shard_row_id_bits = {n}" for n in (4, 0)]


@pytest.mark.parametrize(
    ("gap", "code"), [(row_key(9000, number(1)), 0), (meta_key(b"DB:9000", b"Table:1"), 8)]
)
def test_only_a_gap_that_can_hide_a_table_needs_attention(tmp_path, gap, code):
    store, tidb = opened(tmp_path / "store")
    with store:
        tidb.create_database("shop")
        model = tidb.create_table("shop", "orders")
        tidb.put(row_key(model["id"], number(1)), row_v2({2: b"x"}))
        end_ts, end = tidb.mark(), gap + b"\xff"
        store.set_regions([(2, b"", gap, 1), (3, end, b"", 1)])
        store.write_region_map(tmp_path / "store.regions.json")
    with inline():
        backup(tmp_path / "store", tmp_path / "backups", end_ts=end_ts, allow_gaps=True)
    made = Made(tmp_path / "backups", [model])
    with in_use(made, tmp_path) as (cluster, _, sql):
        done = restore(made, cluster, sql)
    assert (done.code, "never covered" in done.stderr) == (code, bool(code)), done.stderr
