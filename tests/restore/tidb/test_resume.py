"""Tests that `restore --tidb --resume` ends with the same tables as an undisturbed restore."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from bkctl.clients.ingest.importing import Importer
from bkctl.errors import ClusterError
from bkctl.restore.tidb.backed_up_tables import BackedUpTables
from tests.restore.tidb.test_run import Made
from tests.support.br.log_writer import LogWriter
from tests.support.console import Outcome, bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.sql import Rows, SqlProblem, SqlServer
from tests.support.inline_execution import inline
from tests.support.soak import some
from tests.support.take_backup import backup
from tests.tidb.living import LivingTidb
from tests.tidb.made import (
    Json,
    index,
    name_of,
    number,
    partitioned,
    row_key,
    row_v2,
    sequence_info,
)
from tests.tidb.stores import opened

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

ROWS = 12
ORDERS = ("--filter", "shop.orders")
_CHANGING = ("CREATE", "ALTER", "RENAME", "DROP", "ADMIN CHECK")


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Made:
    """Back up a table of three slices, one whose index is rebuilt, a sequence and a view."""
    folder = tmp_path_factory.mktemp("tables")
    store, tidb = opened(folder / "store")
    with store:
        tidb.create_database("shop")
        columns = {"cols": [name_of("id")], "ref_cols": [name_of("id")]}
        key = {"fk_name": name_of("fk"), "ref_table": name_of("by_id"), "version": 1, **columns}
        orders = tidb.create_table("shop", "orders", index_info=[index(1, "iv")], fk_info=[key])
        parts = partitioned([tidb.new_id(), tidb.new_id()])
        rebuilt = index(1, "everywhere", is_global=True) | {"global_index_version": 1}
        by_id = tidb.create_table("shop", "by_id", partition=parts, index_info=[rebuilt])
        ids = tidb.create_table("shop", "ids", sequence=sequence_info(), cols=[])
        view = tidb.create_table("shop", "v", view={"view_select": "SELECT 1"})
        tidb.count("shop", "SID", ids["id"], 40)
        for handle in range(ROWS):
            tidb.insert(orders["id"], handle, b"v%d" % handle * 100, (1,))
            tidb.insert(parts["definitions"][handle % 2]["id"], handle, b"p")
        cuts = [b"", *(row_key(orders["id"], number(handle)) for handle in (0, 4, 8)), b""]
        store.set_regions([(2 + i, cuts[i], cuts[i + 1], 1) for i in range(len(cuts) - 1)])
        store.write_region_map(folder / "store.regions.json")
        ends = tidb.mark(), tidb.mark()
    with inline():
        backup(folder / "store", folder / "backups", end_ts=ends[0], name="all")
        shutil.copytree(folder / "backups", folder / "later")
        backup(folder / "store", folder / "later", end_ts=ends[1], name="newer")
    return Made(folder / "backups", [orders, by_id, ids, view])


class StrictTidb(LivingTidb):
    """Also changes indexes, foreign keys and views, and rejects what has been done before."""

    def _change(self, statement: str, names: Sequence[tuple[str, str]]) -> None:
        if statement.startswith("CREATE") and names and names[0] in self.tables:
            raise SqlProblem(1050, "Table already exists")
        if statement.startswith(("ALTER", "DROP", "RENAME")) and names[0] not in self.tables:
            raise SqlProblem(1146, "Table doesn't exist")
        super()._change(statement, names)
        if statement.startswith("CREATE ALGORITHM"):
            self._create_table(*names[0])
        elif statement.startswith("CREATE TABLE"):
            self.alter(names[0], fk_info=None)
        elif statement.startswith("ALTER TABLE"):
            self._alter(names[0], statement.split(" ", 3)[3])

    def _alter(self, table: tuple[str, str], change: str) -> None:
        info, name = self.tables[table], next(iter(re.findall("`(.*?)`", change)), "")
        indexes = {each["idx_name"]["O"]: each for each in info["index_info"] or ()}
        model = self._models[table[1].split("_restoring_")[0]]
        if change.startswith("ADD CONSTRAINT"):
            if info["fk_info"]:
                raise SqlProblem(1826, "Duplicate foreign key constraint name")
            self.alter(table, fk_info=model["fk_info"])
            return
        if change.startswith("ADD"):
            if name in indexes:
                raise SqlProblem(1061, "Duplicate key name")
            indexes[name] = model["index_info"][0] | {"id": self._new_id()}
        elif change.startswith(("DROP INDEX", "RENAME INDEX")):
            if name not in indexes:
                raise SqlProblem(1091, "Index doesn't exist")
            moved = indexes.pop(name)
            if change.startswith("RENAME"):
                indexes[change.split("`")[3]] = moved
        self.alter(table, index_info=[e | {"idx_name": name_of(n)} for n, e in indexes.items()])

    def alter(self, table: tuple[str, str], **fields: object) -> None:
        self._write(table[0], self.tables[table] | fields)


class Site:
    """A cluster with a TiDB, and restores into it."""

    def __init__(self, made: Made, folder: Path, cluster: Cluster, sql: SqlServer) -> None:
        self.repository, self.cluster, self.sql = made.repository, cluster, sql
        self.tidb = StrictTidb(cluster, made.models)
        self.checkpoints = folder / "checkpoints"
        sql.answer = self.tidb.answer

    def restore(self, *options: object) -> Outcome:
        target = ("--pd", self.cluster.pd_address, "--tidb", self.sql.address)
        own = ("--checkpoint-storage", self.checkpoints, "--region-size", "1B", "--jobs", 1)
        return bkctl("restore", "--storage", self.repository, *target, *own, "--json", *options)

    def interrupt(self, is_last: Callable[[str], bool], *options: object) -> Outcome:
        """Restore until a statement has run, and keep only what a killed process would store."""
        stored: dict[Path, bytes] = {}

        def answer(statement: str) -> Rows:
            rows = self.tidb.answer(statement)
            if is_last(statement):
                stored.update({e: e.read_bytes() for e in self.checkpoints.glob("*[0-9a-f]")})
                raise SqlProblem(9005, "Region is unavailable")
            return rows

        self.sql.answer = answer
        outcome = self.restore(*options)
        self.sql.answer = self.tidb.answer
        for path, content in stored.items():
            path.write_bytes(content)
        return outcome

    def load_orders(self) -> tuple[str, str]:
        """Interrupt the restore of one table after its load, and return its temporary name."""
        assert self.interrupt(lambda each: "COUNT(*)" in each, *ORDERS).code == 1
        (name,) = self.tidb.tables
        return name

    def tables(self) -> dict[tuple[str, str], object]:
        """Return the keys, values, indexes and foreign keys of each table, without its IDs."""
        contents = self.cluster.contents()

        def describe(info: Json) -> object:
            parts = (info["partition"] or {}).get("definitions", ())
            prefixes = [b"t" + number(each["id"]) for each in (info, *parts)]
            pairs = [{k[9:]: v for k, v in contents.items() if k[:9] == own} for own in prefixes]
            return pairs, [each["idx_name"] for each in info["index_info"] or ()], info["fk_info"]

        return {name: describe(info) for name, info in self.tidb.tables.items()}


@contextmanager
def running(made: Made, folder: Path) -> Iterator[Site]:
    opened(folder / "store-1")[0].close()
    with Cluster(folder, stores=1) as cluster, SqlServer(lambda statement: []) as sql:
        yield Site(made, folder, cluster, sql)


@pytest.fixture
def site(made: Made, tmp_path: Path) -> Iterator[Site]:
    with running(made, tmp_path) as site:
        yield site


Expected = tuple[dict[tuple[str, str], object], list[Json]]


@pytest.fixture(scope="module")
def expected(made: Made, tmp_path_factory: pytest.TempPathFactory) -> Expected:
    """Return the tables and the report of an undisturbed restore."""
    with inline(), running(made, tmp_path_factory.mktemp("undisturbed")) as site:
        done = site.restore()
        assert done.code == 0, done.stderr
        assert [each["rows"] for each in done.document["tables"]] == [ROWS, ROWS, None, None]
        return site.tables(), done.document["tables"]


def assert_orders(site: Site, done: Outcome, expected: Expected) -> None:
    assert done.code == 0, done.stderr
    assert list(site.tidb.tables) == [("shop", "orders")]
    assert site.tables()["shop", "orders"][:2] == expected[0]["shop", "orders"][:2]
    assert done.document["tables"][0]["rows"] == ROWS


def test_a_restore_is_resumed_after_each_statement(site: Site, expected: Expected) -> None:
    seen: set[str] = set()

    def is_new(statement: str) -> bool:
        is_last = statement.startswith(_CHANGING) and statement not in seen
        seen.add(statement)
        return is_last

    outcome = site.interrupt(is_new)
    while outcome.code == 1 and "Region is unavailable" in outcome.stderr:
        assert "--resume" in outcome.stderr
        assert "loaded again" not in outcome.stderr
        outcome = site.interrupt(is_new, "--resume")
    assert outcome.code == 0, outcome.stderr
    for step in ("ALTER SEQUENCE", "RENAME INDEX", "RENAME TABLE", "FOREIGN KEY", " VIEW "):
        assert any(step in each for each in seen)
    assert (site.tables(), outcome.document["tables"]) == expected
    assert not list(site.checkpoints.iterdir())


@pytest.mark.parametrize("last", [7, 1000])
def test_a_sequence_that_someone_has_used_is_not_taken_over(site: Site, last: int) -> None:
    name, options = ("shop", "ids"), ("--filter", "shop.ids")
    assert site.interrupt(lambda each: each.startswith("CREATE DATABASE"), *options).code == 1
    site.tidb.answer("CREATE SEQUENCE `shop`.`ids`")
    site.tidb.answer(f"ALTER SEQUENCE `shop`.`ids` RESTART WITH {last + 1}")
    before, refused = site.cluster.contents(), site.restore(*options, "--resume")
    assert (refused.code, "in the cluster already" in refused.stderr) == (2, True)
    assert (site.cluster.contents(), list(site.tidb.tables)) == (before, [name])


def test_a_run_that_has_lost_its_checkpoint_ingests_nothing_more(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    upload = Importer._upload

    def take_over(*arguments, **options) -> None:
        upload(*arguments, **options)
        for lock in site.checkpoints.glob("*.lock"):
            lock.unlink()

    monkeypatch.setattr(Importer, "_upload", take_over)
    assert site.restore(*ORDERS).code != 0
    assert [pairs for pairs, *_ in site.tables().values()] == [[{}]]


def test_a_load_is_resumed_after_each_file(
    site: Site, expected: Expected, monkeypatch: pytest.MonkeyPatch
) -> None:
    put, seen, ingested = Importer.put, set[object](), list[object]()

    def put_and_fail(importer: Importer, region, parts, deadline) -> None:
        put(importer, region, parts, deadline)
        ingested.append(part := parts[-1])
        if (part.family, part.first_key) not in seen:
            seen.add((part.family, part.first_key))
            raise ClusterError("the store is gone")

    monkeypatch.setattr(Importer, "put", put_and_fail)
    outcome = site.restore(*ORDERS)
    while outcome.code == 1 and "the store is gone" in outcome.stderr:
        ingested.clear()
        outcome = site.restore(*ORDERS, "--resume", "--region-size", "1GiB", "--jobs", 2)
    assert_orders(site, outcome, expected)
    assert len(ingested) < len(seen) == 4
    assert 0 < outcome.document["bytes_taken_up"] < outcome.document["tables"][0]["bytes"]
    assert outcome.document["tables"][0]["bytes"] == expected[1][0]["bytes"]


@pytest.mark.parametrize("change", some("altered", "written to", soak=("dropped", "truncated")))
def test_a_changed_temporary_table_is_loaded_again(
    site: Site, expected: Expected, change: str
) -> None:
    name = site.load_orders()
    info, now = site.tidb.tables[name], site.cluster.now
    if change in ("dropped", "truncated"):
        site.tidb.answer("DROP TABLE `{}`.`{}`".format(*name))
    if change == "truncated":
        site.tidb.answer("CREATE TABLE `{}`.`{}`".format(*name))
    elif change == "altered":
        site.tidb.alter(name, cols=[info["cols"][0], info["cols"][1] | {"id": 3}])
    elif change == "written to":
        site.cluster.commit(row_key(info["id"], number(9)), now(), now(), row_v2({2: b"other"}))
    if change != "dropped":
        before, refused = dict(site.tidb.tables), site.restore(*ORDERS)
        assert (refused.code, site.tidb.tables) == (2, before)
        assert re.search("with --resume.*DROP TABLE `shop`.`orders_restoring_", refused.stderr)
    done = site.restore(*ORDERS, "--resume")
    assert f"{name[1]} was {change}" in done.stderr
    assert_orders(site, done, expected)
    assert done.document["bytes_taken_up"] == 0


def test_a_restore_that_ends_between_renames_advises_no_drop(
    site: Site, expected: Expected, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bkctl.restore.tidb.publish_tables._MOST_RENAMED_BYTES", 1)
    failed = site.interrupt(lambda each: each.startswith("RENAME TABLE"))
    assert sum("_restoring_" in name for _, name in site.tidb.tables) == 1
    refused = site.restore()
    assert (failed.code, refused.code) == (1, 2)
    for each in (failed, refused):
        assert "--resume" in each.stderr
        assert "The tables are complete" in each.stderr
        assert "DROP" not in each.stderr
    done = site.restore("--resume")
    assert (done.code, site.tables(), done.document["tables"]) == (0, *expected)


def test_a_built_index_that_someone_dropped_is_built_again(site: Site, expected: Expected) -> None:
    site.interrupt(lambda each: each.startswith("SELECT MAX("), "--filter", "shop.by_id")
    (name,) = site.tidb.tables
    site.tidb.alter(name, index_info=None)
    assert site.restore("--filter", "shop.by_id", "--resume").code == 0
    assert site.tables() == {("shop", "by_id"): expected[0]["shop", "by_id"]}


def test_a_point_in_time_is_resumed_only_with_the_same_changes(
    site: Site, made: Made, tmp_path: Path
) -> None:
    end_ts = site.restore(*ORDERS, "--dry-run").document["end_ts"]
    key = row_key(made.models[0]["id"], number(1))

    def with_log(value: bytes) -> tuple[object, ...]:
        writer = LogWriter(tmp_path / value.decode(), end_ts)
        writer.put(key, row_v2({2: value}), end_ts + 1, end_ts + 2)
        return *ORDERS, "--log", writer.finish(end_ts + 9), "--at", end_ts + 5

    logged = with_log(b"logged")
    failed = site.interrupt(lambda each: "COUNT(*)" in each, *logged)
    assert f"--name all --at {end_ts + 5}" in failed.stderr
    refused = site.restore(*with_log(b"other"), "--resume")
    assert (refused.code, "read other files" in refused.stderr) == (2, True)
    done = site.restore(*logged, "--resume")
    assert done.document["bytes_taken_up"] == done.document["tables"][0]["bytes"]
    new_key = row_key(site.tidb.tables["shop", "orders"]["id"], number(1))
    assert site.cluster.contents()[new_key] == row_v2({2: b"logged"})


def test_another_selection_is_refused_and_the_unfinished_one_named(
    site: Site, expected: Expected
) -> None:
    assert "no unfinished restore" in site.restore(*ORDERS, "--resume").stderr
    site.load_orders()
    site.repository = site.repository.with_name("later")
    for options in (ORDERS, ("all",), ("all", *ORDERS, "--rename", "shop=other")):
        refused = site.restore("--resume", *options)
        assert refused.code == 2
        assert "unfinished: --name all with --tidb (1 selected)" in refused.stderr
    planned = site.restore("all", *ORDERS, "--resume", "--dry-run")
    done = site.restore("all", "--filter", "shop.ord*", "--resume")
    assert_orders(site, done, expected)
    sizes = {each.document["bytes_taken_up"] for each in (planned, done)}
    assert sizes == {expected[1][0]["bytes"]}


@pytest.mark.parametrize("has_other_files", [False, True])
def test_a_repeated_command_succeeds_and_leaves_nothing_behind(
    site: Site, expected: Expected, monkeypatch: pytest.MonkeyPatch, has_other_files: bool
) -> None:
    with monkeypatch.context() as patch:
        if has_other_files:
            patch.setattr(BackedUpTables, "digests", lambda own: {("shop", "orders"): "other"})
        site.load_orders()
    done = site.restore(*ORDERS)
    assert_orders(site, done, expected)
    assert done.document["bytes_taken_up"] == (0 if has_other_files else expected[1][0]["bytes"])


def test_a_restore_starts_again_once_its_leftovers_are_dropped(
    site: Site, expected: Expected
) -> None:
    site.tidb.answer("DROP TABLE `{}`.`{}`".format(*site.load_orders()))
    assert_orders(site, site.restore(*ORDERS), expected)


def test_a_users_table_with_the_final_name_is_left_alone(site: Site) -> None:
    site.load_orders()
    site.tidb.answer("CREATE TABLE `shop`.`orders`")
    before = dict(site.tidb.tables)
    refused = site.restore(*ORDERS, "--resume")
    assert "shop.orders is in the cluster already" in refused.stderr
    assert "DROP DATABASE" not in site.restore(*ORDERS).stderr
    assert (refused.code, site.tidb.tables) == (2, before)


def test_a_failed_check_and_a_running_ddl_job_are_resumed(site: Site, expected: Expected) -> None:
    site.tidb.problem = "out of memory"
    assert site.restore(*ORDERS).code == 5
    site.tidb.problem = ""
    (name,) = site.tidb.tables
    states = ["synced", "running"]

    def answer(statement: str) -> Rows:
        if statement.startswith("ADMIN SHOW DDL JOBS"):
            return [(7, *name, "add index", *[0] * 7, states.pop())]
        return site.tidb.answer(statement)

    site.sql.answer = answer
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("bkctl.restore.tidb.session._POLL_SECONDS", 0)
        done = site.restore(*ORDERS, "--resume")
    assert "waiting for TiDB to finish DDL job 7" in done.stderr
    assert_orders(site, done, expected)


def test_only_the_default_place_may_be_unwritable(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.checkpoints.touch()
    failed = site.restore(*ORDERS)
    assert (failed.code, site.tidb.tables) == (1, {})
    assert "cannot create the restore checkpoint" in failed.stderr
    monkeypatch.setenv("XDG_STATE_HOME", str(site.checkpoints))
    target = ("--pd", site.cluster.pd_address, "--tidb", site.sql.address)
    planned = bkctl("restore", "--storage", site.repository, *target, *ORDERS, "--dry-run")
    assert planned.code == 0, planned.stderr
    done = bkctl("restore", "--storage", site.repository, *target, *ORDERS)
    assert done.code == 0
    assert "cannot be resumed" in done.stderr
