"""Tests that several local stores replay their logs at the same time."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest

from bkctl.raft.raft_apply.replayer import RaftReplayer
from bkctl.raft.stores import open_stores
from bkctl.store.open_store import SourceOptions
from tests.support.real_stores import unpack

pytestmark = pytest.mark.thorough


def test_stores_are_read_at_once_with_the_same_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = [SourceOptions(store) for store in unpack("txn-three", tmp_path)]
    with open_stores(options, selects_replicas=True) as stores:
        expected = stores.choices
    together, read = threading.Barrier(len(options), timeout=60), RaftReplayer.read

    def read_together(replayer: RaftReplayer) -> Any:
        together.wait()
        return read(replayer)

    monkeypatch.setattr(RaftReplayer, "read", read_together)
    with open_stores(options, selects_replicas=True, jobs=len(options)) as stores:
        assert expected
        assert stores.choices == expected
