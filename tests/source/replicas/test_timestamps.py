"""Test at which timestamps replicas are compared, and are read afterwards."""

from __future__ import annotations

import time
from types import SimpleNamespace
from unittest import mock

import pytest

from bkctl.backup import pipeline
from bkctl.errors import StorageError
from bkctl.source import replica_comparison as compare
from bkctl.source.gc_hold import GcHold
from bkctl.source.model.scope import Scope
from tests.source.replicas.clusters import make_cluster, row, value_of
from tests.support.console import bkctl
from tests.support.source.comparisons import HISTORY, LOST, ROWS, backup, doctor, losing
from tests.tidb.made import row_v1
from tests.tidb.stores import pairs_of

pytestmark = pytest.mark.usefixtures("one_process")

_HOUR = 3600


@pytest.mark.thorough
def test_gc_may_pass_the_start_time_during_the_comparison(tmp_path, monkeypatch):
    point = time.strftime("%Y%m%d-%H:%M:%S +0000", time.gmtime(time.time() + _HOUR)).encode()
    saved = row(20, 9), 50, row_v1({1: b"tikv_gc_safe_point", 2: point, 3: None})
    stores = make_cluster(tmp_path, [*HISTORY, saved])
    assert backup(stores, tmp_path, "plain").code == 2
    later = SimpleNamespace(time=lambda: time.time() + 2 * _HOUR, monotonic=time.monotonic)
    monkeypatch.setattr(compare, "time", later)
    code, found = doctor(stores)
    assert (code, "--skip-damaged" in found["arguments"]) == (0, False)
    done = backup(stores, tmp_path, "x", "--compare-replicas")
    assert done.code == 0, done.stderr
    options = "--to", tmp_path / "out", "--filter", "shop.orders", "--jobs", 1
    done = bkctl("export", "--db", *stores, "--compare-replicas", *options)
    assert done.code == 0, done.stderr


@pytest.mark.thorough
def test_a_resumed_backup_compares_at_its_own_timestamp(tmp_path):
    stores = make_cluster(tmp_path, [*HISTORY, (LOST, 60, value_of(b"newer"))], losing(1))
    options = "--compare-replicas", "--gc-safe-point", 5
    with mock.patch.object(pipeline, "run_plan", side_effect=StorageError("the disk is full")):
        assert backup(stores, tmp_path, "x", *options, "--end-ts", 50).code
    done = backup(stores, tmp_path, "x", *options, "--resume")
    assert done.code == 0, done.stderr
    assert dict(pairs_of(tmp_path / "repo", "x")) == ROWS


@pytest.mark.parametrize(("pd_safe_point", "is_own"), [(0, True), (200, False)])
def test_a_reserved_safe_point_keeps_the_comparison_at_the_end_timestamp(pd_safe_point, is_own):
    stores = SimpleNamespace(sources=[SimpleNamespace(is_live=True)], pd_safe_point=None)
    with (
        mock.patch("bkctl.clients.pd.PdClient") as client,
        mock.patch.object(compare, "stored_safe_point", return_value=None),
        GcHold(mock.Mock(), 0, pytest.fail) as hold,
    ):
        client.return_value.hold_gc.return_value = pd_safe_point
        hold.reserve([100])
        request = SimpleNamespace(
            scope=Scope(100), gc_hold=hold, gc_safe_point=pd_safe_point, ends_now=False
        )
        assert (compare._timestamp(request, stores, time.time()) == 100) == is_own
