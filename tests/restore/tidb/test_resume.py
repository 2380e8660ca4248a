"""Tests that `restore --tidb --resume` ends with the same tables as an undisturbed restore."""

from __future__ import annotations

import hashlib
import re
from pathlib import Path

import pytest

from bkctl.clients.ingest.importing import Importer
from bkctl.errors import ClusterError
from bkctl.restore.tidb.objects.backed_up_tables import BackedUpTables
from tests.support.br.log_writer import LogWriter
from tests.support.console import Outcome, bkctl
from tests.support.fake_cluster.sql import Rows
from tests.support.inline_execution import inline
from tests.support.restore.interruptions import ORDERS, ROWS, Site, made, running, site
from tests.support.restore.tables import Made
from tests.support.soak import some
from tests.tidb.made import (
    Json,
    number,
    row_key,
    row_v2,
)

__all__ = ["made", "site"]


pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

_CHANGING = ("CREATE", "ALTER", "RENAME", "DROP", "ADMIN CHECK")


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
    monkeypatch.setattr("bkctl.restore.tidb.objects.publish_tables._MOST_RENAMED_BYTES", 1)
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
    failed = site.interrupt(lambda each: "ADMIN CHECK" in each, *logged)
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
            patch.setattr(BackedUpTables, "digests", lambda *_: {("shop", "orders"): "other"})
        site.load_orders()
    done = site.restore(*ORDERS)
    assert_orders(site, done, expected)
    assert done.document["bytes_taken_up"] == (0 if has_other_files else expected[1][0]["bytes"])


def test_a_restore_that_0_23_0_began_is_started_again(site: Site, expected: Expected) -> None:
    drop = "DROP TABLE `{}`.`{}`".format(*site.load_orders())
    (checkpoint,) = site.checkpoints.iterdir()
    line, flag = checkpoint.read_bytes().splitlines()[0], b',"has_json_digests":true'
    assert line.count(flag) == 1
    line = line.replace(flag, b"")
    checkpoint.write_bytes(b"%s\n%s\n" % (line, hashlib.sha256(line).hexdigest().encode()))
    before = dict(site.tidb.tables)
    for options in (), ("--resume",):
        refused = site.restore(*ORDERS, *options)
        assert (refused.code, site.tidb.tables) == (2, before)
        assert re.search(f"an earlier release .*{drop}.* start again", refused.stderr)
    site.tidb.answer(drop)
    refused = site.restore(*ORDERS, "--resume")
    assert (refused.code, "To start again, omit --resume" in refused.stderr) == (2, True)
    done = site.restore(*ORDERS)
    assert_orders(site, done, expected)
    assert done.document["bytes_taken_up"] == 0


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
