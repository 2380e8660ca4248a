"""`restore --tidb --replace` swaps tables, and loses neither a foreign key nor a wrong table."""

import shutil
from pathlib import Path

import pytest

from bkctl.clients.pd import PdClient
from bkctl.restore.tidb.objects import publish_tables
from bkctl.restore.tidb.objects.create_tables import name_while_loading
from bkctl.restore.tidb.replacing import old_tables, replace_tables, run_lease
from bkctl.restore.tidb.replacing.old_tables import LiveTables, name_aside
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
        assert site.restore("monday").code == 0
        key = foreign_key("fk", "a_parent", on_delete=2)
        by_id = index(1, "fk") | {"idx_cols": [{"name": key["cols"][0], "offset": 0, "length": -1}]}
        site.tidb.add("live", "c_parent", fk_info=[key], index_info=[by_id])
        site.sql.statements.clear()
        yield site


def ids(site):
    return {name: info["id"] for (_, name), info in site.tidb.tables.items()}


def assert_replaced(site, before):
    now = ids(site)
    assert now.keys() == before.keys()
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
    assert not [each for each in later if each.startswith("ALTER TABLE `shop`.`b_child`")]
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
    kept = {name: f"{name}_replaced_{before[name]}" for name in TABLES}
    assert [ids(site)[each] for each in kept.values()] == [before[name] for name in kept]
    among_kept = {(kept[c], name, kept[p], how) for c, name, p, how in KEYS if c in kept}
    assert site.tidb.foreign_keys() == KEYS | among_kept
    assert not site.tidb.tables["shop", kept["c_parent"]]["ttl_info"]["enable"]
    counter = meta_key(b"DB:5001", b"TID:%d" % ids(site)["a_parent"])
    assert site.cluster.contents()[counter] == b"9000"
    drop = done.document["replace"]["drop"]
    assert f"-- {drop};" in Path(done.document["sql_file"]).read_text()
    site.tidb.answer(drop)
    assert ids(site).keys() == before.keys()


def test_a_cluster_that_was_rebuilt_from_the_source_keeps_its_old_tables(site, backups):
    original = backups["other"].models[2]
    site.tidb.answer("DROP TABLE `shop`.`c_parent`")
    site.tidb.add("c_parent", "c_parent", id=original["id"])
    planned = site.restore("monday", "--replace", "--dry-run")
    assert "made from the backup's cluster" in planned.document["replace"]["why_kept"]


@pytest.mark.thorough
def test_a_resumed_swap_goes_on_keeping_the_old_tables(site, backups, monkeypatch):
    monkeypatch.setattr(replace_tables, "_MOST_CONNECTED_BYTES", 1)
    monkeypatch.setattr(publish_tables, "_MOST_RENAMED_BYTES", 1)
    for model in backups["other"].models[:3]:
        own = site.tidb.tables["shop", name := model["name"]["O"]]
        site.tidb.answer(f"DROP TABLE `shop`.`{name}`")
        site.tidb.add(name, name, id=model["id"], fk_info=own["fk_info"])
    before = ids(site)
    assert site.interrupt(STEPS["swap"], "monday", "--replace").code == 1
    for name in TABLES:
        site.tidb.alter(("shop", name), update_timestamp=1)
    assert site.restore("monday", "--replace", "--resume").code == 0
    assert {before[name] for name in TABLES} <= {*ids(site).values()}


@pytest.mark.thorough
def test_a_sequence_from_the_source_keeps_no_table_that_was_refreshed(site, backups):
    site.tidb.answer("DROP TABLE `shop`.`ids`")
    site.tidb.add("ids", "ids", id=backups["other"].models[3]["id"])
    before = ids(site)
    assert site.restore("monday", "--replace").code == 0
    assert_replaced(site, before)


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
    assert site.interrupt(STEPS["swap"], "monday", *COPY).code == 1
    assert site.interrupt(STEPS["load"], "tuesday", *COPY).code == 1
    assert site.restore("tuesday", *COPY).code == 0
    assert site.tidb.foreign_keys() == KEYS | {("copy", "to_a", "a_parent", True)}
    assert ids(site).keys() == {*BACKED_UP, "live", "copy"}


def test_a_key_that_the_replaced_table_enforced_is_not_lost_silently(site):
    add_copy(site, foreign_key("to_a", "a_parent"))
    done = site.restore("monday", *COPY, "--filter", "shop.a_parent")
    assert (done.code, "'to_a' to shop.a_parent is left out" in done.stderr) == (8, True)


@pytest.mark.thorough
def test_the_keys_of_a_child_are_moved_without_reading_all_schemas_for_each(site, monkeypatch):
    reads, read = [], LiveTables.__init__
    monkeypatch.setattr(LiveTables, "__init__", lambda *own: reads.append(1) or read(*own))
    assert site.restore("monday", "--replace").code == 0
    few, live = len(reads), site.tidb.tables["shop", "live"]
    site.tidb.alter(("shop", "live"), fk_info=[*live["fk_info"], foreign_key("two", "a_parent")])
    assert site.restore("tuesday", "--replace").code == 0
    assert site.tidb.foreign_keys() == KEYS | {("live", "two", "a_parent", False)}
    assert len(reads) == 2 * few


def test_a_long_name_is_not_compared_with_all_others(site, monkeypatch):
    names = [("shop", f"{number:02}{'x' * 60}") for number in range(20)]
    for number, name in enumerate(names):
        site.tidb.add(name_aside(name, 7, is_kept=True)[1], "c_parent")
        site.tidb.add(name_while_loading(name, 1, number)[1], "c_parent")
    calls = []
    for own in name_aside, name_while_loading:
        monkeypatch.setattr(
            old_tables, own.__name__, lambda *a, own=own, **k: calls.append(1) or own(*a, **k)
        )
    with PdClient(site.cluster.pd_address) as pd:
        live = LiveTables(pd)
    assert sorted(each.former for each in live.old_tables(names)) == names
    assert len([*live.unfinished(names)]) == len(names)
    assert len(calls) <= 2 * len(names)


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
    "load": lambda each: "ADMIN CHECK" in each,
    "own key": lambda each: "ADD CONSTRAINT `to_a`" in each,
    "swap": lambda each: each.startswith("RENAME"),
    "stand-in": lambda each: "ADD CONSTRAINT `fk$" in each,
    "old key": lambda each: each.endswith("DROP FOREIGN KEY `fk`"),
    "new key": lambda each: "ADD CONSTRAINT `fk`" in each,
    "view": lambda each: " VIEW " in each,
    "drop": lambda each: each.startswith("DROP TABLE"),
}


NEXT_RUNS = ("monday", "--resume"), ("tuesday",), ("monday",)
ALL_KILLS = [(step, again) for step in STEPS for again in NEXT_RUNS]


@pytest.mark.thorough
@pytest.mark.parametrize(("step", "again"), some(*ALL_KILLS[::2], soak=tuple(ALL_KILLS[1::2])))
def test_a_killed_run_is_finished_by_the_next(site, step, again):
    before, tables = ids(site), dict(site.tidb.tables)
    assert site.interrupt(STEPS[step], "monday", "--replace").code == 1
    assert ids(site).keys() >= before.keys()
    assert site.tidb.tables["shop", "live"]["fk_info"]
    if step in ("load", "own key"):
        assert site.tidb.tables.items() >= tables.items()
    site.sql.statements.clear()
    done = site.restore(*again, "--replace")
    assert (done.code, "warning" in done.stderr) == (0, False), done.stderr
    assert "waiting" not in done.stderr
    assert_replaced(site, before)
    if "--resume" in again:
        assert not any(each.startswith("CREATE TABLE") for each in site.sql.statements)


@pytest.mark.thorough
def test_a_swap_is_not_resumed_without_the_option(site):
    site.interrupt(STEPS["swap"], "monday", "--replace")
    refused = site.restore("monday", "--resume")
    assert (refused.code, " --replace" in refused.stderr) == (2, True)


@pytest.mark.thorough
def test_only_the_table_with_the_id_in_its_name_is_dropped(site):
    name = f"c_parent_dropping_{ids(site)['c_parent']}"
    site.interrupt(STEPS["swap"], "monday", "--replace")
    site.tidb.answer(f"DROP TABLE `shop`.`{name}`")
    for each in (name, "a_parent_dropping_1"):
        site.tidb.add(each, "c_parent")
    assert site.restore("monday", "--replace", "--resume").code == 0
    assert site.restore("tuesday", "--replace").code == 0
    assert ids(site).keys() == {*BACKED_UP, "live", name, "a_parent_dropping_1"}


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
def test_a_key_that_cannot_be_moved_keeps_its_parent(site):
    def answer(statement):
        if statement.startswith("ALTER TABLE `shop`.`live`"):
            raise SqlProblem(1215, "Cannot add foreign key constraint")
        return site.tidb.answer(statement)

    before, site.sql.answer = ids(site), answer
    done = site.restore("monday", "--replace")
    assert (done.code, "cannot move its foreign key" in done.stderr) == (8, True)
    assert before["a_parent"] in ids(site).values()
    site.sql.answer = site.tidb.answer
    assert site.restore("tuesday", "--replace").code == 0
    assert_replaced(site, before)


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
    "would not follow": lambda site: site.cluster.placement.etcd.update(feed("shop.a_parent")),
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
def test_a_changefeed_of_the_whole_database_follows(site):
    site.cluster.placement.etcd.update(feed("shop.*"))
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
    names = {name_aside(("shop", "x" * 63 + last), 118, is_kept=True)[1] for last in "ab"}
    assert [(len(each), each[-13:]) for each in names] == [(64, "_replaced_118")] * 2
