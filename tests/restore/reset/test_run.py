"""Tests that `restore --as-new` resets keys of a running cluster to their state in a backup."""

from __future__ import annotations

import random
import re
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from bkctl.clients.kv import one_phase
from bkctl.clients.kv.transaction import Transaction
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.errors import CancelledError
from bkctl.restore.reset import run as as_new
from bkctl.restore.reset.schema_match import ResetScope
from examples.tikv_store import TikvStore
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.records import Lock, encode_key
from tests.support.inline_execution import inline
from tests.support.restore.as_new import put_back, write
from tests.support.soak import rounds
from tests.support.take_backup import backup, whole
from tests.tidb.stores import START_TS

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

ROUNDS = rounds(2, soak=60)
_TROUBLE = (
    *(Fault.SPLIT, Fault.MERGE, Fault.MOVE_LEADER, Fault.MOVE_PEER, Fault.NO_LEADER),
    *(Fault.BUSY, Fault.CUT, Fault.LOST_ANSWER),
)


_BEFORE = {b"k%02d" % number: b"%d" % number * 200 for number in range(30)}


def backed_up(folder: Path, pairs: dict[bytes, bytes]) -> None:
    """Write `pairs` to `folder/store-1` for a fake cluster, and back it up into `folder/r`."""
    with TikvStore(folder / "store-1") as store:
        for number, (key, value) in enumerate(pairs.items()):
            ts = START_TS + number * 10
            store.must_prewrite_put(key, value, key, ts)
            store.must_commit(key, ts, ts + 1)
    end_ts = START_TS + len(pairs) * 10
    with inline():
        backup(folder / "store-1", folder / "r", end_ts=end_ts, load_regions=whole)


@pytest.fixture(scope="module")
def night(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("night")
    backed_up(folder, _BEFORE)
    return folder


@pytest.fixture
def cluster(night: Path, tmp_path: Path) -> Iterator[Cluster]:
    """Provide a fake cluster in which keys were deleted, changed and added after its backup."""
    shutil.copytree(night, tmp_path, dirs_exist_ok=True)
    with Cluster(tmp_path, stores=1, bounds=[b"k10", b"k20"]) as cluster:
        write(cluster, {b"k%02d" % number: None for number in range(0, 30, 2)})
        write(cluster, {b"k01": b"other", b"k15x": b"new", b"k29x": b"new"})
        yield cluster


def test_deleted_keys_are_restored_and_added_keys_are_deleted(cluster: Cluster) -> None:
    after = cluster.contents()
    planned = put_back(cluster, "--dry-run", "--json").document
    numbers = {name: planned[f"keys_{name}"] for name in ("back", "changed", "deleted", "equal")}
    assert numbers == {"back": 15, "changed": 1, "deleted": 2, "equal": 14}
    assert planned["status"] == "planned"
    assert cluster.contents() == after
    done = put_back(cluster)
    assert done.code == 0, done.stderr
    assert "keys    15 restored, 1 changed, 2 deleted; 14 equal" in done.stdout
    assert cluster.contents() == _BEFORE
    assert cluster.locks() == {}
    again = put_back(cluster, "--json").document
    assert (again["keys_equal"], again["commit_ts"]) == (30, None)


def test_only_the_requested_keys_are_restored(cluster: Cluster) -> None:
    before = cluster.contents()
    done = put_back(cluster, "--start-key", b"k1".hex(), "--end-key", b"k2".hex())
    assert done.code == 0, done.stderr
    back = {key: value for key, value in _BEFORE.items() if key.startswith(b"k1")}
    kept = {key: value for key, value in before.items() if not key.startswith(b"k1")}
    assert cluster.contents() == back | kept


@pytest.mark.parametrize("seed", range(ROUNDS))
def test_a_large_restore_is_ingested_as_sst_files(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(as_new, "MOST_KEYS", 10)
    monkeypatch.setattr(as_new, "PIECE_BYTES", 20_000)
    draw = random.Random(seed)
    keys = [b"k%03d" % number for number in range(200)]

    def values() -> dict[bytes, bytes]:
        chosen = sorted(draw.sample(keys, 150))
        return {key: draw.randbytes(draw.choice((3, 255, 900))) for key in chosen}

    expected = values()
    backed_up(tmp_path, expected)
    with Cluster(tmp_path, stores=1, bounds=[b"k050", b"k120"], seed=seed) as cluster:
        write(cluster, dict.fromkeys(expected))
        write(cluster, dict(values()))
        cluster.state.split_keys += [encode_key(key) for key in keys]
        cluster.faults.often(0.03, *_TROUBLE)
        done = put_back(cluster)
        cluster.faults.stop()
        assert done.code == 0, done.stderr
        assert cluster.contents() == expected


def test_a_large_restore_requires_other_clients_to_stop_writing(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(as_new, "MOST_KEYS", 10)
    before, locks = cluster.contents(), []
    wait_for_locks = as_new._ResetPart.wait_for_locks

    def then_others_come(part: Any, ts: int) -> None:
        wait_for_locks(part, ts)
        locks.append(Lock("P", b"k03", cluster.now(), ttl=60_000, short_value=b"theirs"))
        cluster.lock(b"k03", locks[0])

    monkeypatch.setattr(as_new._ResetPart, "wait_for_locks", then_others_come)
    refused = put_back(cluster)
    assert refused.code == 2
    assert "Stop writes to the restored keys" in refused.stderr
    assert cluster.contents(ignored=[locks[0].start_ts]) == before


def test_concurrent_writes_are_reported(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(as_new, "MOST_KEYS", 10)
    load = as_new._ResetRun._load

    def load_among_others(run: Any, *given: Any) -> int:
        ts = load(run, *given)
        write(cluster, {b"k03": b"theirs"})
        return ts

    monkeypatch.setattr(as_new._ResetRun, "_load", load_among_others)
    done = put_back(cluster)
    assert done.code == 1
    assert "1 keys still differ from the backup because other clients wrote to them" in done.stderr
    monkeypatch.setattr(as_new._ResetRun, "_load", load)
    assert put_back(cluster).code == 0
    assert len(cluster.contents()) == 30


@pytest.mark.parametrize("has_committed", [False, True])
def test_the_next_run_completes_a_killed_restore(cluster: Cluster, has_committed: bool) -> None:
    with PdClient(cluster.pd_address) as pd:
        killed = Transaction(StoreClient(pd), pd.tso(), [*_BEFORE.items(), (b"k29x", None)], 1)
        killed.prewrite()
        if has_committed:
            killed._commit_primary(lambda commit_ts: None)
    assert len(cluster.locks()) == 31 - has_committed
    cluster.advance(60)
    again = put_back(cluster, "--json").document
    assert again["keys_equal"] == (30 if has_committed else 14)
    assert cluster.locks() == {}
    assert cluster.contents() == _BEFORE


def test_an_interrupt_leaves_no_locks(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    before, locked = cluster.contents(), []

    def interrupt(scope: Any, now: Any) -> None:
        locked.append(len(cluster.locks()))
        raise CancelledError(15)

    monkeypatch.setattr(ResetScope, "check", interrupt)
    assert put_back(cluster).code == 143
    assert (locked, cluster.locks()) == ([18], {})
    assert cluster.contents() == before


def test_a_signal_does_not_interrupt_a_commit(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ResetScope, "check", lambda scope, now: signal.raise_signal(signal.SIGTERM))
    assert put_back(cluster).code == 0
    assert (cluster.locks(), cluster.contents()) == ({}, _BEFORE)


def test_a_backup_of_another_cluster_causes_a_warning(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    (only_warning,) = put_back(cluster, "--dry-run").stderr.splitlines()
    assert "this data is not TiDB's" in only_warning
    monkeypatch.setattr(PdClient, "cluster_id", 77)
    done = put_back(cluster, "--dry-run")
    assert done.code == 0
    assert re.search(r"taken from cluster \d+, but is being restored into cluster 77", done.stderr)


@pytest.mark.parametrize("hazard", ["log backup task 'a'", "TiKV 8.5.3", "does not list"])
def test_large_changes_take_transactions_where_ingestion_is_unsafe(cluster, monkeypatch, hazard):
    monkeypatch.setattr(as_new, "MOST_KEYS", 10)
    monkeypatch.setattr(one_phase, "_MOST_KEYS", 4)
    monkeypatch.setattr(as_new._ResetRun, "_load", lambda *_: pytest.fail("ingested"))
    if "log" in hazard:
        cluster.placement.etcd = {
            b"/tidb/br-stream/info/a": b"",
            b"/tidb/br-stream/ranges/a/k": b"l",
        }
    elif "TiKV" in hazard:
        cluster.state.version = "8.5.3"
    else:
        cluster.placement.service_safe_points["ticdc-default-1"] = 1, 1 << 40
    for done in put_back(cluster, "--dry-run"), put_back(cluster):
        assert (done.code, hazard in done.stderr) == (0, True), done.stderr
    assert (cluster.contents(), cluster.locks()) == (_BEFORE, {})
