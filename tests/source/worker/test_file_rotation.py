"""Tests that a worker stays responsive while it writes the files of many small tables."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from bkctl.source.worker import file_rotation
from examples.tikv_store import TikvStore
from tests.support.inline_execution import inline
from tests.support.take_backup import backup
from tests.tidb.made import MadeTidb
from tests.tidb.stores import START_TS

TABLES = 10


def test_each_table_of_a_batch_sends_a_heartbeat_and_can_be_cancelled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with TikvStore(tmp_path / "store") as store:
        tidb = MadeTidb(store, START_TS)
        for number in range(TABLES):
            tidb.insert(tidb.create_table("test", f"t{number}")["id"], 1, b"row")
        end_ts = tidb.mark()
    beats: list[None] = []
    heartbeat = SimpleNamespace(beat=lambda: beats.append(None), is_cancelled=lambda: False)
    monkeypatch.setattr(file_rotation, "heartbeat", heartbeat)
    with inline():
        assert backup(tmp_path / "store", tmp_path / "whole", end_ts=end_ts).status == "ok"
        assert len(beats) >= TABLES
        beats.clear()
        heartbeat.is_cancelled = lambda: len(beats) == 3
        assert backup(tmp_path / "store", tmp_path / "cut", end_ts=end_ts).status != "ok"
        assert len(beats) == 3
