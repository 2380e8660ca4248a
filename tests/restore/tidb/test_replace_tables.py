"""`restore --tidb --replace` swaps tables, and loses neither a foreign key nor a wrong table."""

import re
import shlex
import shutil
from pathlib import Path

import pytest

from bkctl.clients.pd import PdClient
from bkctl.restore.tidb.objects import publish_tables
from bkctl.restore.tidb.objects.create_tables import name_while_loading
from bkctl.restore.tidb.replacing import old_tables, replace_tables, run_lease
from bkctl.restore.tidb.replacing.cached_tables import read_uncached
from bkctl.restore.tidb.replacing.old_tables import LiveTables, database_aside
from examples.tikv_store import TikvStore
from tests.support.console import bkctl
from tests.support.fake_cluster.placement import CLUSTER_ID
from tests.support.fake_cluster.sql import SqlProblem
from tests.support.inline_execution import inline
from tests.support.restore.interruptions import running
from tests.support.restore.subscribers import feed
from tests.support.restore.swapping import SwappingTidb, foreign_key
from tests.support.restore.tables import Made
from tests.support.soak import some
from tests.support.take_backup import backup
from tests.tidb.made import MadeTidb, column, index, meta_key, name_of, sequence_info, value_key
from tests.tidb.stores import START_TS

pytestmark = pytest.mark.usefixtures("at_once")

TABLES = "a_parent", "b_child", "c_parent"
BACKED_UP = {*TABLES, "ids", "v"}
KEYS = {
    ("b_child", "to_a", "a_parent", True),
    ("b_child", "to_c", "c_parent", False),
    ("live", "fk", "a_parent", True),
}
AUTO_INCREMENT = 512
TTL = {"column": {"O": "v", "L": "v"}, "interval_expr": "1", "interval_time_unit": 5}


def make(folder, cluster_id, start_ts=START_TS):
    """Back up two parents with a child, a sequence and a view, on two nights."""
    with TikvStore(folder / "store", cluster_id=cluster_id) as store:
        tidb = MadeTidb(store, start_ts)
        tidb.create_database("shop")
        keys = [foreign_key("to_a", "a_parent", on_delete=2), foreign_key("to_c", "c_parent")]
        columns = [column(1, "id", 515 | AUTO_INCREMENT, 8), column(2, "v")]
        own = {"a_parent": {"cols": columns}, "b_child": {"fk_info": keys}}
        own["c_parent"] = {"max_col_id": 3}  # It has lost a column, so TiDB checks it.
        own["ids"] = {"sequence": sequence_info(), "cols": []}
        own["v"] = {"view": {"view_select": "SELECT 1"}}
        models = [tidb.create_table("shop", k, cache_table_status=0, **v) for k, v in own.items()]
        tidb.count("shop", "SID", models[3]["id"], 40)
        for model in models[:3]:
            tidb.insert(model["id"], 1, b"row")
        store.set_regions([(2, b"", b"", 1)])
        store.write_region_map(folder / "store.regions.json")
        ends = {"monday": tidb.mark(), "tuesday": tidb.mark()}
    with inline():
        for name, end_ts in ends.items():
            backup(folder / "store", folder / "backups", end_ts=end_ts, name=name)
    return Made(folder / "backups", models)


@pytest.fixture(scope="module")
def backups(tmp_path_factory):
    ids = {"other": 77, "own": CLUSTER_ID, "unknown": 0}
    return {name: make(tmp_path_factory.mktemp(name), each) for name, each in ids.items()}


@pytest.fixture
def site(backups, tmp_path, request):
    """A cluster that has the backup's tables, and a table of its own that refers to one."""
    made = backups[getattr(request, "param", "other")]
    with running(made, tmp_path) as site:
        site.tidb = SwappingTidb(site.cluster, made.models)
        site.sql.answer = site.tidb.answer
        assert site.restore("monday", "--replace").code == 0
        key = foreign_key("fk", "a_parent", on_delete=2)
        by_id = index(1, "fk") | {"idx_cols": [{"name": key["cols"][0], "offset": 0, "length": -1}]}
        site.tidb.add("live", "c_parent", fk_info=[key], index_info=[by_id])
        site.sql.statements.clear()
        yield site


def ids(site):
    return {".".join(e).removeprefix("shop."): info["id"] for e, info in site.tidb.tables.items()}


def databases(site):
    return {name for (name,) in site.tidb.answer("SHOW DATABASES") if name.startswith("shop")}


def keys_of_old_tables(site):
    tables = site.tidb.tables.items()
    return [key for (database, _), e in tables if database != "shop" for key in e["fk_info"] or ()]


def make_foreign(site, *names):
    """Drop tables and create them again, as the load of a dump does."""
    for name in names:
        keys = site.tidb.tables["shop", name]["fk_info"]
        site.tidb.answer(f"DROP TABLE `shop`.`{name}`")
        site.tidb.add(name, name, fk_info=keys)


def assert_replaced(site, before):
    now = ids(site)
    assert (now.keys(), databases(site)) == (before.keys(), {"shop"})
    assert {name for name in now if now[name] != before[name]} == BACKED_UP - {"ids"}
    assert site.tidb.foreign_keys() == KEYS
    assert [site.tidb.answer(f"SELECT COUNT(*) FROM `shop`.`{e}`") for e in TABLES] == [[(1,)]] * 3


@pytest.mark.thorough
def test_connected_tables_are_swapped_in_one_statement_with_their_keys(site):
    before = ids(site)
    done = site.restore("monday", "--replace")
    assert (done.code, "warning" in done.stderr) == (0, False), done.stderr
    assert_replaced(site, before)
    (rename,) = (each for each in site.sql.statements if each.startswith("RENAME"))
    later = site.sql.statements[site.sql.statements.index(rename) :]
    waiting = "ALTER TABLE `shop`.`live` COMMENT = '{}'".format(
        site.tidb.tables["shop", "live"]["comment"]
    )
    assert [each for each in later if each.startswith("ALTER TABLE `shop`.")] == [waiting]
    assert all("DROP FOREIGN KEY" in each for each in later[1:3])
    assert done.document["replace"] == {
        "tables": [{"name": f"shop.{name}", "kept_as": ""} for name in (*TABLES, "v")],
        "why_kept": "",
        "drop": "",
        "children": ["shop.live"],
        "not_in_backup": ["shop.live"],
    }


def test_without_the_option_one_refusal_names_all_tables(site):
    refused = site.restore("monday")
    assert refused.code == 2
    assert all(f"shop.{name}" in refused.stderr for name in BACKED_UP)
    assert " --replace" in refused.stderr


@pytest.mark.thorough
@pytest.mark.parametrize("site", ["own", "unknown"], indirect=True)
def test_old_tables_that_may_have_later_writes_are_kept(site):
    site.tidb.alter(("shop", "c_parent"), ttl_info=TTL | {"enable": True}, cache_table_status=1)
    site.tidb.add("other", "c_parent")
    keys = [*site.tidb.tables["shop", "b_child"]["fk_info"], foreign_key("later", "other")]
    site.tidb.alter(("shop", "b_child"), fk_info=keys)
    site.tidb.answer("ALTER TABLE `shop`.`a_parent` AUTO_INCREMENT=9001")
    before = ids(site)
    planned = site.restore("monday", "--replace", "--dry-run")
    assert (planned.code, ids(site)) == (0, before)
    done = site.restore("monday", "--replace")
    assert (done.code, "warning" in done.stderr) == (0, False), done.stderr
    assert done.document["replace"] == planned.document["replace"]
    aside = f"shop_replaced_{max(before[name] for name in TABLES)}"
    assert [ids(site)[f"{aside}.{name}"] for name in TABLES] == [before[name] for name in TABLES]
    assert (site.tidb.foreign_keys(), keys_of_old_tables(site)) == (KEYS, [])
    assert not site.tidb.tables[aside, "c_parent"]["ttl_info"]["enable"]
    counter = meta_key(b"DB:5001", b"TID:%d" % ids(site)["a_parent"])
    assert site.cluster.contents()[counter] == b"9000"
    drop = done.document["replace"]["drop"]
    assert f"-- {drop};" in Path(done.document["sql_file"]).read_text()
    site.tidb.answer(drop)
    assert ids(site).keys() == before.keys()


@pytest.mark.parametrize("names", [TABLES, TABLES[1:2]])
def test_a_table_that_no_refresh_has_put_there_is_kept_once(site, names):
    make_foreign(site, *names)
    before = ids(site)
    planned = site.restore("monday", "--replace", "--dry-run").document["replace"]
    done = site.restore("monday", "--replace")
    assert (done.code, "warning" in done.stderr, done.document["replace"]) == (0, False, planned)
    kept = {name: own for name, own in ids(site).items() if name not in before}
    assert sorted(kept.values()) == sorted(before[name] for name in names)
    assert planned["why_kept"] == "no earlier --replace has put them there"
    site.tidb.answer(planned["drop"])
    assert site.restore("tuesday", "--replace").document["replace"]["drop"] == ""
    assert_replaced(site, before)


@pytest.mark.thorough
def test_a_restore_without_the_option_allows_no_drop(site):
    site.tidb.answer("DROP TABLE `shop`.`b_child`")
    assert site.restore("monday", "--filter", "shop.b_child").code == 0
    before = ids(site)["b_child"]
    assert site.restore("monday", "--replace").code == 0
    assert before in ids(site).values()


@pytest.mark.thorough
@pytest.mark.parametrize("site", ["own"], indirect=True)
def test_a_replacement_in_the_backup_s_own_cluster_allows_no_drop(site, backups):
    before, site.repository = ids(site), backups["other"].repository
    assert site.restore("monday", "--replace").code == 0
    assert {before[name] for name in TABLES} <= {*ids(site).values()}


def test_the_marks_count_only_in_the_cluster_that_got_them(site):
    with PdClient(site.cluster.pd_address) as pd:
        assert old_tables.read_replacements(pd) == {ids(site)[name] for name in TABLES}
        for key, value in site.cluster.contents().items():
            if b"refreshed_cluster" in value:
                other = value.replace(b"%d" % CLUSTER_ID, b"78")
                site.cluster.commit(key, site.cluster.now(), site.cluster.now(), other)
        assert not old_tables.read_replacements(pd)


@pytest.mark.thorough
@pytest.mark.parametrize("again", [("monday", "--resume"), ("tuesday",)])
def test_an_interrupted_swap_goes_on_keeping_the_old_tables(site, monkeypatch, again):
    monkeypatch.setattr(replace_tables, "_MOST_CONNECTED_BYTES", 1)
    monkeypatch.setattr(publish_tables, "_MOST_RENAMED_BYTES", 1)
    make_foreign(site, *TABLES)
    before = ids(site)
    assert site.interrupt(STEPS["swap"], "monday", "--replace").code == 1
    assert site.restore(*again, "--replace").code == 0
    assert {before[name] for name in TABLES} <= {*ids(site).values()}
    assert (site.tidb.foreign_keys(), keys_of_old_tables(site)) == (KEYS, [])


@pytest.mark.thorough
def test_the_leftovers_of_an_earlier_release_are_reported_and_kept(site):
    aside = f"a_parent_dropping_{ids(site)['a_parent']}"
    site.tidb.answer(f"RENAME TABLE `shop`.`a_parent` TO `shop`.`{aside}`")
    site.tidb.add("a_parent", "a_parent")
    done = site.restore("monday", "--replace")
    assert (done.code, aside in ids(site)) == (8, True)
    repairs = re.search(r"To refer to the new table, run: (.*)", done.stderr)[1]
    for statement in (*repairs.split("; "), *done.document["replace"]["drop"].split("; ")):
        site.tidb.answer(statement)
    assert (site.tidb.foreign_keys(), ids(site).keys()) == (KEYS, {*BACKED_UP, "live"})


def test_the_wait_for_a_transaction_precedes_the_swap_and_names_its_session(site):
    def answer(statement):
        if "cluster_tidb_trx" in statement:
            own = f"3,{before['c_parent']}"
            return [(START_TS, 41, "app", "db1:10080", own), (START_TS, 42, "app", "db1", "3")]
        return site.tidb.answer(statement)

    site.tidb.alter(("shop", "c_parent"), comment="it's 100%")
    before, site.sql.answer = ids(site), answer
    done = site.restore("monday", "--replace")
    assert (done.code, re.findall(r"waits for session (\d+)", done.stderr)) == (0, ["41"])
    changes = [e for e in site.sql.statements if e.startswith("RENAME") or "COMMENT =" in e]
    assert "ALTER TABLE `shop`.`c_parent` COMMENT = 'it''s 100%'" in changes
    assert [each.split()[0] for each in changes[:4]] == [*["ALTER"] * 3, "RENAME"]


@pytest.mark.parametrize(("pattern", "code"), [("shop", 2), ("shop%", 0)])
def test_the_user_needs_privileges_for_the_databases_of_old_tables(site, pattern, code):
    grants = [(f"GRANT ALL PRIVILEGES ON `{pattern}`.* TO 'dba'@'%'",)]
    site.sql.answer = lambda each: grants if each == "SHOW GRANTS" else site.tidb.answer(each)
    done = site.restore("monday", "--replace", "--dry-run")
    assert (done.code, "ON `shop_replaced_%`.*" in done.stderr) == (code, bool(code))


@pytest.mark.thorough
@pytest.mark.parametrize(("days", "is_kept"), [(1, True), (-1, False)])
def test_the_successor_of_the_source_keeps_its_old_tables(site, tmp_path, days, is_kept):
    """A staging cluster may share the repository, but the source has backups after its first."""
    own = make(tmp_path / "own", CLUSTER_ID, START_TS + days * (86_400_000 << 18))
    site.repository = shutil.copytree(site.repository, tmp_path / "shared")
    with inline():
        end_ts = START_TS + (days * 86_400_000 + 1 << 18)
        backup(own.repository.parent / "store", site.repository, end_ts=end_ts, name="target")
    planned = site.restore("monday", "--replace", "--dry-run")
    assert bool(planned.document["replace"]["why_kept"]) == is_kept


COPY = "--filter", "shop.b_child", "--rename", "shop.b_child=shop.copy", "--replace"


def add_copy(site, *keys):
    site.tidb._models["copy"] = site.tidb._models["b_child"] | {"name": name_of("copy")}
    site.tidb.add("copy", "copy", fk_info=list(keys))


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["to_a", "other_name"])
def test_a_renamed_child_keeps_its_live_parent_after_kills(site, name):
    add_copy(site, foreign_key(name, "a_parent"))
    first = ids(site)["copy"]
    assert site.interrupt(STEPS["swap"], "monday", *COPY).code == 1
    assert site.interrupt(STEPS["load"], "tuesday", *COPY).code == 1
    assert site.restore("tuesday", *COPY).code == 0
    assert site.tidb.foreign_keys() == KEYS | {("copy", "to_a", "a_parent", True)}
    # No refresh had put the first copy there, so only that one is kept.
    (kept,) = ids(site).keys() - {*BACKED_UP, "live", "copy"}
    assert ids(site)[kept] == first
    assert ids(site).keys() >= {*BACKED_UP, "live", "copy"}


def test_a_key_that_the_replaced_table_enforced_is_not_lost_silently(site):
    add_copy(site, foreign_key("to_a", "a_parent"))
    done = site.restore("monday", *COPY, "--filter", "shop.a_parent")
    assert (done.code, "'to_a' to shop.a_parent is left out" in done.stderr) == (8, True)


def test_long_names_are_found_without_comparing_each_with_all_others(site, monkeypatch):
    names = [(f"{'d' * 62}{number % 2}", f"{number:02}{'x' * 62}") for number in range(10)]
    model = site.tidb.tables["shop", "c_parent"]
    for number, name in enumerate(names):
        aside = database_aside(name[0], 7, is_kept=True), name[1]
        for place, (database, table) in enumerate((name, aside, name_while_loading(name, 1, 0))):
            site.tidb.answer(f"CREATE DATABASE IF NOT EXISTS `{database}`")
            site.tidb._write(
                database, model | {"id": 3 * number + place + 1, "name": name_of(table)}
            )
    calls = []
    monkeypatch.setattr(
        old_tables, "name_while_loading", lambda *own: calls.append(1) or name_while_loading(*own)
    )
    with PdClient(site.cluster.pd_address) as pd:
        live = LiveTables(pd)
    assert {each.former: each.id for each in live.old_tables(names)} == {
        name: 3 * number + 2 for number, name in enumerate(names)
    }
    assert len([*live.unfinished(names)]) == len(calls) == len(names)


def limit_statistics(site):
    """Make TiDB reject ANALYZE, which the restore then leaves to the user."""
    answer = site.tidb.answer

    def limited(statement):
        if statement.startswith("ANALYZE"):
            raise SqlProblem(1105, "no memory")
        return answer(statement)

    site.sql.answer = site.tidb.answer = limited


@pytest.mark.thorough
def test_each_refresh_replaces_the_saved_sql_of_the_last(site):
    healthy = site.tidb.answer
    limit_statistics(site)
    (file,) = {site.restore(e, "--replace").document["sql_file"] for e in ("monday", "tuesday")}
    other = site.restore("monday", "--replace", "--filter", "shop.b_child").document["sql_file"]
    site.sql.answer = healthy
    assert site.restore("monday", "--replace", "--dry-run").code == 0
    assert "a_parent" in Path(file).read_text()
    assert site.restore("monday", "--replace").document["sql_file"] is None
    assert (Path(file).exists(), Path(other).exists()) == (False, True)


@pytest.mark.thorough
@pytest.mark.parametrize(("step", "count"), [("swap", 3), ("own key", 3), ("load", 0)])
def test_the_saved_sql_has_what_an_interrupted_run_has_left(site, step, count):
    healthy = site.tidb.answer
    limit_statistics(site)
    assert site.interrupt(STEPS[step], "monday", "--replace").code == 1
    if step == "load":
        site.sql.answer = healthy
    file = site.restore("monday", "--replace", "--resume").document["sql_file"]
    assert (Path(file).read_text() if file else "").count("ANALYZE TABLE `shop`") == count


@pytest.mark.thorough
def test_the_saved_sql_has_the_check_that_an_interrupted_run_has_left(site):
    healthy = site.tidb.answer

    def limited(statement):
        if statement.startswith("ADMIN CHECK TABLE `shop`.`c_parent"):
            raise SqlProblem(1317, "Query execution was interrupted")
        return healthy(statement)

    site.tidb.answer = limited
    assert site.interrupt(STEPS["swap"], "monday", "--replace").code == 1
    done = site.restore("monday", "--replace", "--resume")
    saved = Path(done.document["sql_file"]).read_text()
    assert (done.code, saved.count("-- ADMIN CHECK TABLE `shop`.`c_parent`;")) == (8, 1)


STEPS = {
    "load": lambda each: each.startswith(("ADMIN CHECK", "ANALYZE")),
    "own key": lambda each: "ADD CONSTRAINT `to_a`" in each,
    "swap": lambda each: each.startswith("RENAME"),
    "database": lambda each: each.startswith("CREATE DATABASE"),
    "wait": lambda each: "COMMENT =" in each,
    "old key": lambda each: "DROP FOREIGN KEY" in each,
    "view": lambda each: " VIEW " in each,
    "drop": lambda each: each.startswith("DROP TABLE"),
    "last drop": lambda each: each.startswith("DROP TABLE") and "c_parent" in each,
}


NEXT_RUNS = ("monday", "--resume"), ("tuesday",), ("monday",)
ALL_KILLS = [(step, again) for step in STEPS for again in NEXT_RUNS]


@pytest.mark.thorough
@pytest.mark.parametrize(("step", "again"), some(*ALL_KILLS[::2], soak=tuple(ALL_KILLS[1::2])))
def test_a_killed_run_is_finished_by_the_next(site, step, again):
    before, tables = ids(site), dict(site.tidb.tables)
    assert site.interrupt(STEPS[step], "monday", "--replace").code == 1
    assert ids(site).keys() >= before.keys()
    assert site.tidb.tables["shop", "live"] == tables["shop", "live"]
    if step in ("load", "own key", "database", "wait"):
        assert site.tidb.tables.items() >= tables.items()
    site.sql.statements.clear()
    done = site.restore(*again, "--replace")
    assert (done.code, "warning" in done.stderr) == (0, False), done.stderr
    assert "waiting" not in done.stderr
    assert_replaced(site, before)
    if "--resume" in again:
        assert not any(each.startswith("CREATE TABLE") for each in site.sql.statements)


def uncached(site):
    with PdClient(site.cluster.pd_address) as pd:
        return read_uncached(pd)


@pytest.mark.thorough
@pytest.mark.parametrize("again", NEXT_RUNS[:2])
def test_a_live_table_gets_back_the_cache_that_a_killed_run_has_turned_off(site, again):
    name = "shop", "a_parent"
    site.tidb.alter(name, cache_table_status=1)
    before = ids(site)
    assert site.interrupt(lambda each: each.endswith("NOCACHE"), "monday", "--replace").code == 1
    assert sum("COMMENT =" in each for each in site.sql.statements) == len(TABLES) - 1
    planned = site.restore("tuesday", "--replace", "--dry-run")
    assert "has the CACHE option" in str(planned.document["tables"][0]["notes"])
    assert not site.tidb.tables[name]["cache_table_status"]
    assert site.interrupt(STEPS["database"], *again, "--replace").code == 1
    assert (site.tidb.tables[name]["cache_table_status"], uncached(site)) == (1, set())
    assert site.interrupt(STEPS["swap"], *again, "--replace").code == 1
    assert (site.restore(*again, "--replace").code, uncached(site)) == (0, set())
    assert_replaced(site, before)


@pytest.mark.thorough
def test_a_table_that_has_outgrown_the_cache_is_replaced(site):
    def answer(statement):
        if statement.endswith(" CACHE"):
            raise SqlProblem(8242, "'table too large' is unsupported on cache tables.")
        return site.tidb.answer(statement)

    site.tidb.alter(("shop", "a_parent"), cache_table_status=1)
    before = ids(site)
    site.interrupt(lambda each: each.endswith("NOCACHE"), "monday", "--replace")
    site.sql.answer = answer
    done = site.restore("tuesday", "--replace")
    assert (done.code, "table too large" in done.stderr, uncached(site)) == (0, True, set())
    assert_replaced(site, before)


@pytest.mark.thorough
def test_a_swap_is_not_resumed_without_the_option(site):
    site.interrupt(STEPS["swap"], "monday", "--replace")
    refused = site.restore("monday", "--resume")
    assert (refused.code, " --replace" in refused.stderr) == (2, True)


@pytest.mark.thorough
def test_the_user_s_own_tables_in_such_databases_are_left_alone(site):
    aside = f"shop_dropping_{max(ids(site)[name] for name in TABLES)}"
    site.interrupt(STEPS["swap"], "monday", "--replace")
    site.tidb.answer(f"DROP TABLE `{aside}`.`c_parent`")
    for database in ("shop_replaced_2", "shop_replaced_20240101"):
        site.tidb.answer(f"CREATE DATABASE `{database}`")
    own = {f"{database}.c_parent" for database in (aside, "shop_replaced_2")}
    for name in own:
        site.tidb.answer("CREATE TABLE `{}`.`{}`".format(*name.split(".")))
    for again in NEXT_RUNS[:2]:
        done = site.restore(*again, "--replace")
        assert (done.code, done.document["replace"]["drop"]) == (0, "")
    assert (ids(site).keys(), len(databases(site))) == ({*BACKED_UP, "live", *own}, 4)


def test_the_tables_of_a_running_restore_are_left_alone(site, monkeypatch):
    site.tidb.add("c_parent_restoring_00abcd_2", "c_parent")
    before = ids(site)
    with PdClient(site.cluster.pd_address) as pd, run_lease.showing_life(pd, 0xABCD):
        monkeypatch.setattr(PdClient, "wait", lambda pd, seconds: None)
        refused = site.restore("monday", "--replace")
    assert (refused.code, "still loading" in refused.stderr, ids(site)) == (2, True, before)


@pytest.mark.thorough
def test_a_failed_table_holds_back_those_that_are_connected_to_it(site):
    def answer(statement):
        if statement.startswith("ADMIN CHECK TABLE `shop`.`c_parent"):
            raise SqlProblem(8134, "data inconsistency")
        return site.tidb.answer(statement)

    before, site.sql.answer = ids(site), answer
    failed = site.restore("monday", "--replace")
    assert failed.document["status"] == "different"
    assert [ids(site)[name] for name in TABLES] == [before[name] for name in TABLES]
    assert site.tidb.foreign_keys() == KEYS
    site.sql.answer = site.tidb.answer
    assert site.restore("tuesday", "--replace").code == 0
    assert_replaced(site, before)


@pytest.mark.thorough
def test_a_table_that_was_not_checked_drops_no_old_table(site):
    def answer(statement):
        if statement.startswith("ADMIN CHECK TABLE `shop`.`c_parent"):
            raise SqlProblem(1317, "Query execution was interrupted")
        return site.tidb.answer(statement)

    before, site.sql.answer = ids(site), answer
    assert site.restore("monday", "--replace").code == 8
    assert {before[name] for name in TABLES} <= {*ids(site).values()}


@pytest.mark.thorough
def test_a_key_that_stops_fitting_during_the_load_holds_its_parent_back(site):
    def answer(statement):
        if statement.startswith("ADMIN CHECK"):
            OBSTACLES["other types"](site)
        return site.tidb.answer(statement)

    before, site.sql.answer = ids(site), answer
    assert site.restore("monday", "--replace").document["status"] == "different"
    assert [ids(site)[name] for name in TABLES] == [before[name] for name in TABLES]


@pytest.mark.thorough
def test_orphans_of_a_live_child_are_counted_after_the_swap(site):
    site.tidb.orphans = 2
    done = site.restore("monday", "--replace")
    assert (done.code, [each["child"] for each in done.document["orphans"]]) == (8, ["shop.live"])
    (query,) = (each for each in site.sql.statements if "LOW_PRIORITY COUNT" in each)
    assert "`shop`.`a_parent`" in query


OBSTACLES = {
    "other types": lambda site: site.tidb.alter(("shop", "live"), cols=[column(1, "id")]),
    "is a view here": lambda site: site.tidb.alter(
        ("shop", "c_parent"), view={"view_select": "SELECT 1"}
    ),
    "treat shop.a_parent_restoring_* and shop_dropping_*.*": lambda site: (
        site.cluster.placement.etcd.update(feed("shop.a_parent"))
    ),
    "treat shop_dropping_*.* and shop_replaced_*.* like": lambda site: (
        site.cluster.placement.etcd.update(feed("shop.*"))
    ),
    "that database is in use": lambda site: (
        site.tidb.answer(f"CREATE DATABASE `{(name := f'shop_dropping_{ids(site)[TABLES[2]]}')}`"),
        site.tidb.answer(f"CREATE TABLE `{name}`.`c_parent`"),
    ),
    "without a unique key": lambda site: (
        site.cluster.placement.etcd.update(feed("shop.*")),
        site.tidb.alter(("shop", "b_child"), pk_is_handle=False),
    ),
}


@pytest.mark.thorough
@pytest.mark.parametrize("words", OBSTACLES)
def test_a_swap_that_would_do_harm_is_refused_before_the_load(site, words):
    OBSTACLES[words](site)
    before = site.cluster.contents()
    refused = site.restore("monday", "--replace")
    assert (refused.code, words in refused.stderr) == (2, True), refused.stderr
    assert site.cluster.contents() == before


@pytest.mark.thorough
@pytest.mark.parametrize("options", [("--replace",), COPY])
def test_under_a_changefeed_the_advice_keeps_all_live_tables(site, options):
    add_copy(site)
    site.cluster.placement.etcd.update(feed("shop.*", sink="kafka://broker"))
    before = ids(site)
    message, step = site.restore("monday", *options).stderr.strip().splitlines()[-2:]
    assert message.endswith("would not follow the RENAME TABLE")
    for name in TABLES:
        site.tidb._models[f"{name}_restored"] = site.tidb._models[name]
    site.tidb._models["copy_restored"] = site.tidb._models["b_child"]
    done = bkctl(*shlex.split(step.partition("run: bkctl ")[2]))
    assert done.code == 0, done.stderr
    assert ids(site).items() > {name: own for name, own in before.items() if name != "v"}.items()


@pytest.mark.thorough
def test_a_changefeed_with_the_advised_rules_follows(site):
    rules, before = ["shop.a_parent"], ids(site)
    site.cluster.placement.etcd.update(feed(*rules))
    advised = re.search(r"treat (.*) like this table", site.restore("monday", "--replace").stderr)
    site.cluster.placement.etcd.update(feed(*rules, *advised[1].split(" and ")))
    assert site.restore("monday", "--replace", "--filter", "shop.a_parent").code == 0
    assert (ids(site).keys(), site.tidb.foreign_keys()) == (before.keys(), KEYS)
    assert ids(site)["a_parent"] != before["a_parent"]


@pytest.mark.thorough
def test_a_changefeed_that_takes_the_old_tables_too_follows(site):
    site.cluster.placement.etcd.update(feed("shop*.*"))
    before = ids(site)
    assert site.restore("monday", "--replace").code == 0
    assert_replaced(site, before)


@pytest.mark.thorough
@pytest.mark.parametrize(("next_value", "last"), [(5, b"40"), (90, b"89")])
def test_a_sequence_only_advances(site, next_value, last):
    site.tidb.answer(f"ALTER SEQUENCE `shop`.`ids` RESTART WITH {next_value}")
    assert site.restore("monday", "--replace", "--filter", "shop.ids").code == 0
    assert site.cluster.contents()[meta_key(b"DB:5001", b"SID:%d" % ids(site)["ids"])] == last


def test_as_new_in_another_cluster_points_to_a_copy(site):
    site.cluster.commit(value_key(b"NextGlobalID"), site.cluster.now(), site.cluster.now(), b"6000")
    target = "--pd", site.cluster.pd_address, "--as-new"
    refused = bkctl("restore", "--storage", site.repository, *target, "--filter", "shop.*")
    assert (refused.code, "truncated" in refused.stderr) == (2, False)
    assert "is of another cluster" in refused.stderr
    assert "--tidb HOST:4000 --rename" in refused.stderr


def test_long_names_stay_apart():
    names = {database_aside("x" * 63 + last, 10**9, is_kept=True) for last in "ab"}
    assert [(len(each), each[-20:]) for each in names] == [(64, "_replaced_1000000000")] * 2
