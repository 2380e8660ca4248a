"""Tests that a backup of a running store has all writes acknowledged before it started."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.raft.raft_apply.live_store import FIRST
from tests.support.console import bkctl
from tests.support.oracles import ROOT
from tests.support.soak import rounds

pytestmark = pytest.mark.thorough

ROUNDS = rounds(2, soak=15)


def test_backup_contains_all_writes_acknowledged_before_it(tmp_path: Path) -> None:
    store = tmp_path / "store"
    writer = subprocess.Popen(
        [sys.executable, "-m", "tests.raft.raft_apply.live_store", str(store)],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert writer.stdin is not None
    assert writer.stdout is not None
    try:
        assert writer.stdout.readline() == "ready\n"
        for turn in range(ROUNDS):
            rows = acknowledged(store)
            print(file=writer.stdin, flush=True)
            report = back_up(store, tmp_path / "repository", "--name", turn)
            assert writer.stdout.readline() == "ready\n"
            assert report["total_kvs"] >= rows
            assert [replica["replica"] for replica in report["replicas"]] == ["complete"]
    finally:
        writer.stdin.close()
        writer.wait(60)
        writer.stdout.close()

    # The kv store alone has less, so that it was the raft log which had them.
    rows = acknowledged(store)
    assert back_up(store, "noop://")["total_kvs"] == rows
    assert back_up(store, "noop://", "--raft-log", "ignore")["total_kvs"] < rows


def acknowledged(store: Path) -> int:
    """How many rows the store has acknowledged."""
    newest = int.from_bytes((store / "raft-engine" / "acked").read_bytes(), "big")
    return newest - FIRST + 1


def back_up(store: Path, storage: object, *options: object) -> Any:
    """Take a backup that must be complete, and return its report."""
    done = bkctl(
        "backup",
        "--db",
        store,
        "--region-map",
        "store",
        "--end-ts",
        100,
        "--json",
        "--storage",
        storage,
        "--progress",
        "none",
        *options,
    )
    assert done.code == 0, done.stderr
    return done.document
