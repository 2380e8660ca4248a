"""Tests that a snapshot of a Raft log in RocksDB can be prepared before it is taken."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest
from rocksdict import Options, Rdict

from bkctl.errors import CorruptionError
from bkctl.raft.raft_log import rocksdb
from bkctl.raft.raft_log.files.log_reads import LogReads
from bkctl.raft.raft_log.locate import RocksPlace
from bkctl.raft.raft_log.pin import pin_raft_log
from bkctl.store.datadir.read_policy import PolicyReader, ReadPolicy
from bkctl.store.snapshot import snapshot
from tests.raft.raft_log.logs import state
from tests.support.raft.rocksdb_logs import state_key


@pytest.mark.parametrize("is_seen_open", [True, False])
def test_snapshot_shows_the_moment_of_its_renewal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_seen_open: bool
) -> None:
    for module in (snapshot, rocksdb):
        monkeypatch.setattr(module, "is_open", lambda path: is_seen_open)
    charged: list[int] = []
    monkeypatch.setattr(
        PolicyReader,
        "charge",
        lambda reads, size: charged.append(size * (reads.policy.bytes_per_second == 7)),
    )
    place, reads = RocksPlace(tmp_path / "raft", None), LogReads(PolicyReader(ReadPolicy(7)))
    with contextlib.closing(Rdict(str(place.path), Options(raw_mode=True))) as db:
        db[state_key(1)] = state(10)
        with pin_raft_log(place, tmp_path, is_live=True, reads=reads, is_early=True) as pinned:
            db.flush()
            db[state_key(2)] = state(10)
            pinned.renew()
            db[state_key(3)] = state(10)
            assert pinned.read({}).region_ids() == [1, 2]
    assert sum(charged) > 0
    assert [path.name for path in tmp_path.iterdir()] == ["raft"]


def test_failure_to_prepare_is_raised(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rocksdb, "is_open", lambda path: True)
    Rdict(str(tmp_path / "raft"), Options(raw_mode=True)).close()
    next((tmp_path / "raft").glob("MANIFEST-*")).write_bytes(b"\xff" * 100)
    with pytest.raises(CorruptionError, match="MANIFEST"):
        pin_raft_log(RocksPlace(tmp_path / "raft", None), tmp_path, is_live=True, is_early=True)
