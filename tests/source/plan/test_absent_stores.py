"""Test the warnings of a scheduled backup about stores that are missing, stopped or corrupt."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.clients.settled_tso import SettledTso
from bkctl.source.locks import OnlineCluster
from bkctl.source.plan.absent_stores import describe_hung_stores, describe_stopped_stores
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.source.replicated_stores import END_TS, KEYS, corrupt, make_stores

pytestmark = pytest.mark.usefixtures("one_process")


def test_a_store_is_stopped_only_next_to_running_ones() -> None:
    assert not describe_stopped_stores({1: False, 2: False})
    assert not describe_stopped_stores({1: True, 2: True})
    (warning,) = describe_stopped_stores({1: True, 2: False})
    assert "not running on store 2" in warning


def test_a_running_store_hangs_only_if_pd_and_this_machine_miss_it(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=4) as cluster:
        for each in (1, 2, 3):
            cluster.stop_store(each)
        for each in (1, 2, 4):
            cluster.state.stores[each].state_name = "Down"
        online = OnlineCluster(cluster.pd_address, settled=SettledTso(1, 1))
        (warning,) = describe_hung_stores({1: False, 2: True, 3: True, 4: True}, online)
    assert "running on store 2, but answers neither" in warning


@pytest.mark.thorough
def test_a_scheduled_backup_names_a_missing_store_and_a_corrupt_one(tmp_path: Path) -> None:
    stores = make_stores(tmp_path)

    def night(name: str, *paths: Path) -> str:
        options = "--storage", tmp_path / "repo", "--name", name, "--end-ts", END_TS
        done = bkctl("backup", "--db", *paths, *options, "--warnings-only")
        assert (done.code, done.stdout) == (0, ""), done.stderr
        return done.stderr

    assert night("healthy", *stores) == ""
    assert night("missing", *stores[:2]).count("warning: store 3 was not read") == 1
    for number, store in enumerate(stores):
        corrupt(store, "write", KEYS[3 + number])
    assert "checksum" in night("corrupt", *stores)
