"""Tables with partial indexes are exported and restored, and no query counts through the index."""

from __future__ import annotations

import pytest

from bkctl.tidb.schema import repair_statements as repair
from bkctl.tidb.schema.partial_indexes import Condition, parse_condition, without_partial_indexes
from bkctl.tidb.schema.table_info import read_model
from tests.export.exported import export, tables_in
from tests.export.mariadb import running
from tests.export.recipes import SCRIPT, recipe, run
from tests.support.br.log_writer import LogWriter
from tests.support.console import bkctl
from tests.support.inline_execution import inline
from tests.support.take_backup import backup
from tests.support.tidb.unusual_tables import Backup, foreign_key, target
from tests.tidb.made import index, name_of, number, row_key, row_v2, table_info
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("at_once")

NAMES = ["partial_condition_expr_string", "condition_expr_string"]
SOME = index(1, "some") | {"is_unique": True, NAMES[0]: "`id` > 6"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("`A``b` is not null", Condition("a`b", "is not null")),
        ("`a` = _utf8mb4'it''s'", Condition("a", "=", "'it''s'")),
        ("1.5 >= `a`", Condition("a", "<=", "1.5")),
        ("`a` = 1 or `b` = 2", None),
    ],
)
def test_a_condition_is_parsed(text, expected):
    assert parse_condition(text) == expected


def test_the_hint_names_only_indexes_that_could_miss_the_wanted_rows():
    filled = index(2, "filled") | {NAMES[1]: "`v` is not null"}
    indexes = [SOME, filled, index(3, "all"), SOME | {"id": 4, "is_invisible": True}]
    table = read_model(table_info(7, "t", index_info=indexes), "")
    assert without_partial_indexes(table) == " IGNORE INDEX (`some`, `filled`)"
    assert without_partial_indexes(table, {"v"}) == " IGNORE INDEX (`some`)"
    assert without_partial_indexes(read_model(table_info(7, "t"), "")) == ""


def test_repair_statements_keep_the_condition():
    table = read_model(table_info(7, "t", index_info=[SOME | {"is_invisible": True}]), "")
    (own,) = table.indexes
    assert not repair.can_recover(table, own)
    assert repair.replace_index(table, "t", own)[0].endswith("(`v`) WHERE `id` > 6 INVISIBLE")
    assert "IS NOT NULL AND (`id` > 6) GROUP BY" in repair.duplicates_query(table, "t", own)


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    directory = tmp_path_factory.mktemp("partial")
    prefix = index(2, "prefix") | {"idx_cols": [{"name": name_of("v"), "offset": 1, "length": 2}]}
    tables = {
        "plain": {"index_info": [SOME]},
        "later": {"index_info": [index(1, "some") | {NAMES[1]: "`id` > 6"}]},
        "child": {"index_info": [SOME], "fk_info": [foreign_key("up", 1)]},
        "slow": {"index_info": [SOME, prefix | {NAMES[0]: "`id` > 6"}]},
    }
    store, tidb = opened(directory / "store")
    with store:
        tidb.create_database("shop")
        for name, more in tables.items():
            table = tidb.create_table("shop", name, **more)
            tidb.put(row_key(table["id"], number(1)), row_v2({2: b"one"}))
        end_ts = tidb.mark()
    with inline():
        backup(directory / "store", directory / "backups", end_ts=end_ts, name="all")
    models = {name: info for (db, name), info in tidb.now.tables.items() if db == "shop"}
    return Backup(directory / "backups", models), end_ts


def test_an_export_has_the_index_only_for_tidb(made, tmp_path):
    export(tmp_path, "--storage", made[0].repository, "--filter", "shop.*")
    assert tables_in(tmp_path)["shop", "plain"] == [(b"1", b"one")]
    schema, loader = ((tmp_path / e).read_text() for e in ("shop.plain-schema.sql", "load.sh"))
    assert "/*!99999 ,\n  UNIQUE KEY `some` (`v`) WHERE `id` > 6 */" in schema
    assert "FROM `plain` USE INDEX ();" in loader
    assert "lacks the partial indexes some" in loader


def test_mariadb_loads_the_table_without_the_index(made, tmp_path):
    export(tmp_path, "--storage", made[0].repository, "--filter", "shop.plain", "--format", "sql")
    with running() as server:
        assert "lacks the partial indexes some" in run(recipe(SCRIPT), tmp_path, server, 8)
        assert server.rows("SELECT * FROM shop.plain") == [(b"1", b"one")]


def test_a_restore_reads_no_rows_through_the_index(made, tmp_path):
    with target(made[0], tmp_path) as into:
        into.restore("child", "plain")
        into.tidb.answer("DROP TABLE `shop`.`plain`")
        into.restore("plain")
        assert "WHERE `id` > 6" in into.sent("CREATE TABLE")[0]
        queries = into.sent("COUNT(*)") + into.sent("MAX(")
        assert len(queries) >= 7
        for each in queries:
            hints = each.count(" USE INDEX ()") + each.count(" IGNORE INDEX (`some`)")
            assert hints == each.count(" FROM "), each


def test_indexes_are_checked_singly_if_tidb_cannot_check_the_table(made, tmp_path):
    with target(made[0], tmp_path) as into:
        (table,) = into.restore("slow", options=("--json",)).document["tables"]
        assert into.sent("ADMIN CHECK INDEX")[0].endswith("`some`")
    assert [each for each in table["notes"] if "partial" in each] == [
        "TiDB cannot compare the partial index 'prefix' with the rows"
    ]


@pytest.mark.parametrize("name", ["plain", "later"])
def test_a_logged_insert_without_an_entry_is_no_sign_of_an_ingested_row(made, tmp_path, name):
    saved, end_ts = made
    log = LogWriter(tmp_path / "log", end_ts - 1).without_filter()
    log.put(row_key(saved.models[name]["id"], number(2)), row_v2({2: b"x"}), end_ts + 1, end_ts + 2)
    source = "--storage", saved.repository, "--log", log.finish(end_ts + 10)
    done = bkctl("restore", *source, "--filter", f"shop.{name}", "--to", tmp_path / "restored")
    assert done.code == 0, done.stderr
