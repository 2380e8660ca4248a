"""`restore --pd` turns TTL off, so that a starting TiDB deletes none of the restored rows."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from bkctl.commands.restore import pd_settings
from bkctl.errors import ClusterError
from bkctl.restore.cluster.for_tidb.ttl import TtlSwitch
from tests.restore.into_cluster import Archive, restore
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.inline_execution import inline
from tests.support.take_backup import backup
from tests.tidb.made import meta_key, name_of
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("at_once")

TTL = {"column": name_of("v"), "interval_expr": "1", "interval_time_unit": 5, "enable": True}


def statements(*names: str) -> list[str]:
    return [f"ALTER TABLE `test`.`{name}` TTL_ENABLE='ON';" for name in names]


def turned_off(pairs: dict[bytes, bytes]) -> dict[bytes, bytes]:
    result = {k: value.replace(b'"enable":true', b'"enable":false') for k, value in pairs.items()}
    assert result != pairs
    return result


@pytest.fixture(scope="module")
def chain(tmp_path_factory: pytest.TempPathFactory) -> Archive:
    """Return a chain whose incremental backup alters one TTL table, and drops another."""
    folder = tmp_path_factory.mktemp("ttl")
    store, tidb = opened(folder / "store")
    with store:
        same, altered, _ = (
            tidb.create_table("test", name, ttl_info=TTL, cache_table_status=0)
            for name in ("same", "altered", "dropped")
        )
        tidb.create_table("test", "paused", ttl_info=TTL | {"enable": False})
        tidb.insert(same["id"], 1, b"row")
        middle = tidb.mark()
        tidb.write_table("test", altered | {"comment": "new"})
        tidb.drop_table("test", "dropped")
        end = tidb.mark()
    paths = folder / "store", folder / "backups"
    with inline():
        backup(*paths, end_ts=middle, name="full")
        backup(*paths, start_ts=middle, end_ts=end, name="incremental")
    return Archive(folder / "backups", (tidb.at(middle).pairs, tidb.at(end).pairs))


def test_ttl_is_off_by_default_and_nothing_else_changes(chain, tmp_path):
    with Cluster(tmp_path, stores=1) as cluster:
        done = restore(chain, cluster, tmp_path)
        assert cluster.contents() == turned_off(chain.contents[1])
    assert (done.code, "TTL" in done.stderr) == (0, False)
    assert "matching the backup" in done.stdout
    (saved,) = tmp_path.rglob("*.sql")
    assert saved.read_text().splitlines() == statements("same", "altered")
    assert all(each in done.stdout for each in (*statements("same", "altered"), str(saved)))


@pytest.mark.thorough
@pytest.mark.parametrize("is_repeated", [False, True])
def test_keep_ttl_leaves_the_definitions_of_the_backup(chain, tmp_path, is_repeated):
    with Cluster(tmp_path, stores=1) as cluster:
        if is_repeated:
            assert restore(chain, cluster, tmp_path).code == 0
        done = restore(chain, cluster, tmp_path, "--keep-ttl", *["--into-nonempty"] * is_repeated)
        assert cluster.contents() == chain.contents[1]
    assert (done.code, "TTL" in done.stderr, "TTL_ENABLE" in done.stdout) == (0, False, False)


def test_a_later_backup_can_be_restored_on_top(chain, tmp_path):
    with Cluster(tmp_path, stores=1) as cluster:
        assert restore(chain, cluster, tmp_path, "full").code == 0
        assert cluster.contents() == turned_off(chain.contents[0])
        done = restore(chain, cluster, tmp_path, "--into-nonempty", "--verify")
        assert done.code == 0, done.stdout
        assert cluster.contents() == turned_off(chain.contents[1])


def test_a_restore_in_steps_turns_ttl_off_wherever_the_definitions_come(chain, tmp_path):
    steps = (
        ("--start-key", "6D45", "--end-key", "6E"),
        ("--start-key", "6D", "--end-key", "6D45"),
        ("--filter", "test.*", "--filter", "mysql.*"),
    )
    with Cluster(tmp_path, stores=1) as cluster:
        assert [restore(chain, cluster, tmp_path, *e).code for e in steps] == [0, 0, 0]
        assert cluster.contents() == turned_off(chain.contents[1])


def test_a_resumed_restore_turns_ttl_off(chain, tmp_path, monkeypatch):
    def fail(*arguments):
        raise ClusterError("the store is down")

    with Cluster(tmp_path, stores=1) as cluster:
        with monkeypatch.context() as patch:
            patch.setattr(TtlSwitch, "apply", fail)
            failed = restore(chain, cluster, tmp_path)
        assert (failed.code, "--resume" in failed.stderr) == (1, True)
        assert restore(chain, cluster, tmp_path, "--resume").code == 0
        assert cluster.contents() == turned_off(chain.contents[1])


@pytest.mark.parametrize("options", [(), ("--warnings-only",)])
def test_statements_that_are_not_printed_are_in_a_named_file(chain, tmp_path, monkeypatch, options):
    monkeypatch.setattr(pd_settings, "_MAX_TTL_STATEMENTS", 1)
    with Cluster(tmp_path, stores=1) as cluster:
        done = restore(chain, cluster, tmp_path, *options)
    (saved,) = tmp_path.rglob("*.sql")
    assert f"run: {saved}" in (done.stderr if options else done.stdout)
    assert (done.code, "TTL_ENABLE" in done.stdout) == (0, False)


def test_statements_that_cannot_be_saved_are_printed(chain, tmp_path):
    (tmp_path / "state").touch()
    options = "--checkpoint-storage", tmp_path / "checkpoints", "--warnings-only"
    with Cluster(tmp_path, stores=1) as cluster:
        done = restore(chain, cluster, tmp_path, *options)
    assert (done.code, " ".join(statements("same", "altered")) in done.stderr) == (0, True)


def test_an_unreadable_definition_keeps_no_other_table_on(tmp_path):
    store, tidb = opened(tmp_path / "store")
    with store:
        tidb.create_table("test", "expiring", ttl_info=TTL, affinity="unknown")
        tidb.put(meta_key(b"DB:2", b"Table:1"), b'{"ttl_info":{')
        end = tidb.mark()
    backup(tmp_path / "store", tmp_path / "backups", end_ts=end)
    with Cluster(tmp_path / "cluster", stores=1) as cluster:
        done = restore(Archive(tmp_path / "backups", ({}, {})), cluster, tmp_path)
        assert cluster.contents() == turned_off(tidb.at(end).pairs)
    assert (done.code, "cannot read the TTL of test.Table:1" in done.stderr) == (8, True)


def test_ttl_is_off_in_each_keyspace(chain: Archive, tmp_path: Path) -> None:
    pairs = {b"x\0\0" + n + k: v for n in (b"\1", b"\7") for k, v in chain.contents[1].items()}
    repository = tmp_path / "backups"
    with Cluster(tmp_path / "old", stores=1, api_version=2) as old:
        for key, value in pairs.items():
            old.commit(key, old.now(), old.now(), value)
        source = "--db", old.store_path(1), "--region-map", "none", "--end-ts", old.now()
        taken = bkctl("backup", *source, "--storage", repository, "--api-version", "v2", "--no-raw")
        assert taken.code == 0, taken.stderr
    with Cluster(tmp_path / "new", stores=1, api_version=2) as new:
        done = restore(Archive(repository, ({}, {})), new, tmp_path, "--json")
        assert new.contents() == turned_off(pairs)
        again = restore(Archive(repository, ({}, {})), new, tmp_path, "--into-nonempty")
    places = [each["reason"] for each in json.loads(done.stdout)["settings"]["items"]]
    assert (done.code, places) == (0, ["in keyspace 1"] * 2 + ["in keyspace 7"] * 2)
    assert (again.code, "TTL is not changed in keyspace 7" in again.stderr) == (8, True)
