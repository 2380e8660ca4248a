"""Test the order and the form of advised commands. `Scene.run` checks every other refusal."""

from __future__ import annotations

import json
import shutil

import pytest

from bkctl.errors import Advice, UsageError
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.sql import SqlServer
from tests.tidb.living import LivingTidb
from tests.tidb.made import row_v2
from tests.tidb.stores import opened
from tests.verdict import faults
from tests.verdict.advice import PREVIEW, checked_advice
from tests.verdict.scene import TABLE, Scene

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.mark.parametrize("plant", [faults.wrong_data, faults.log_with_a_sign])
def test_a_preview_precedes_the_overwrite_with_doubtful_data(plant, tmp_path, monkeypatch):
    plant(scene := Scene(tmp_path / "scene", monkeypatch))
    shutil.copytree(scene.store, tmp_path / "cluster" / "store-1")
    with Cluster(tmp_path / "cluster", stores=1) as cluster:
        cluster.commit(scene.key(1), cluster.now(), cluster.now(), row_v2({2: b"live"}))
        live = cluster.contents()
        words = "restore", *scene.source, *scene.at, *TABLE, "--pd", cluster.pd_address, "--as-new"
        (_, first), (purpose, last) = checked_advice(words, bkctl(*words).stderr)
        assert (bkctl(*first).code, cluster.contents()) == (8, live)
        assert "which destroys any correct live rows" in purpose
        assert (bkctl(*last).code, cluster.contents() != live) == (8, True)


@pytest.mark.parametrize("plant", [faults.wrong_data, faults.log_lacks_a_write])
def test_a_preview_precedes_the_replacement_by_doubtful_data(plant, tmp_path, monkeypatch):
    plant(scene := Scene(tmp_path / "scene", monkeypatch))
    opened(tmp_path / "cluster" / "store-1")[0].close()
    with (
        Cluster(tmp_path / "cluster", stores=1) as cluster,
        SqlServer(LivingTidb(cluster, [scene.model]).answer) as sql,
    ):
        target = "--pd", cluster.pd_address, "--tidb", sql.address, "--replace"
        words = "restore", *scene.source, *scene.at, *TABLE, *target
        (first, _), (last, _) = checked_advice(words, bkctl(*words).stderr)
    assert (first, "which destroys the live tables" in last) == (PREVIEW, True)


def test_each_command_has_one_line_whatever_the_users_text(tmp_path, monkeypatch):
    def refuse(*_, **__):
        raise UsageError("table a\nb exists").advising(
            Advice("To replace a\nb", {"store_id": 1, "storage": "x\ny"}, destroys="its rows"),
            Advice("To copy it", {"store_id": 2}),
        )

    monkeypatch.setattr("bkctl.commands.options.stored.repository.Repository.spec", refuse)
    words = "verify", "--storage", tmp_path
    lines = bkctl(*words).stderr.splitlines()
    assert [line.partition(", run: bkctl verify ")[0] for line in lines] == [
        "bkctl: table a b exists",
        "bkctl: To copy it",
        "bkctl: To replace a b, which destroys its rows",
    ]
    error = json.loads(bkctl(*words, "--log-format", "json").stderr)
    assert [each.partition(",")[0] for each in error["advice"]] == ["To copy it", "To replace a\nb"]
