"""Checks the Raft logs of real, killed TiKV stores against their KV stores and one another."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from bkctl.codec.proto import eraftpb_pb2, raft_cmdpb_pb2, raft_serverpb_pb2
from bkctl.codec.proto.strict import parse
from bkctl.raft.raft_log.engine import PinnedRaftEngine
from bkctl.raft.raft_log.locate import EnginePlace, find_raft_log
from bkctl.raft.raft_log.log import RaftLog
from bkctl.raft.raft_log.pin import pin_raft_log
from bkctl.store.datadir.layout import StoreLayout
from bkctl.store.db.database import Database
from bkctl.store.snapshot.snapshot import StoreSnapshot
from bkctl.store.snapshot.wal_replay import flush_logs
from tests.raft.raft_log.reference_reader import read_log
from tests.raft.raft_log.writer import Batch, FileWriter
from tests.support.real_stores import unpack
from tests.support.soak import some
from tests.system.real_tikv.conftest import Unpacked

pytestmark = pytest.mark.thorough

NAMES = some(
    "txn-titan", "rawkv-v2", soak=("one", "raw-V2", "dead3", "titan", "raw-V1", "raw-V1TTL")
)
NORMAL = eraftpb_pb2.EntryNormal

ApplyState = raft_serverpb_pb2.RaftApplyState


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Unpacked:
    """Gives the data directories of a real cluster; they are not to be changed."""
    return cache(lambda name: unpack(name, tmp_path_factory.mktemp(name)))


def read_kv(store: Path, work: Path) -> dict[int, ApplyState]:
    """Return the RaftApplyState of each non-tombstone Region by ID, after replaying the WAL."""
    with StoreSnapshot(StoreLayout(store / "db", store / "db", False), work) as view:
        flush_logs(view.db_dir, view.source)
        database = Database(view.db_dir, view.source)
        try:
            found: dict[int, ApplyState] = {}
            for key, value in database.scan("raft", b"\x01\x03", b"\x01\x04").take(1000):
                region = parse(raft_serverpb_pb2.RegionLocalState, value)
                if region.state != raft_serverpb_pb2.Tombstone:
                    apply = database.get("raft", b"\x01\x02" + key[2:10] + b"\x03")
                    assert apply is not None
                    state = parse(raft_serverpb_pb2.RaftApplyState, apply)
                    found[int.from_bytes(key[2:10], "big")] = state
            return found
        finally:
            database.close()


def all_entries(log: RaftLog, region_id: int) -> list[eraftpb_pb2.Entry]:
    first, last = log.first_index(region_id), log.last_index(region_id)
    assert first is not None
    assert last is not None
    return [*log.entries(region_id, first, last + 1)]


def check_region(log: RaftLog, region_id: int, applied: ApplyState) -> None:
    local = log.raft_local_state(region_id)
    assert local is not None
    entries = all_entries(log, region_id)
    first, last = entries[0].index, entries[-1].index
    assert [entry.index for entry in entries] == [*range(first, last + 1)]
    assert last == local.last_index
    commit = max(local.hard_state.commit, applied.commit_index)
    assert applied.applied_index <= commit <= last
    truncated = applied.truncated_state
    assert first <= truncated.index + 1
    assert applied.applied_index >= truncated.index
    terms = [entry.term for entry in entries]
    assert terms == sorted(terms)
    assert truncated.term <= terms[truncated.index + 1 - first]
    assert terms[-1] <= local.hard_state.term
    if first <= truncated.index:
        assert log.term_of(region_id, truncated.index) == truncated.term
    assert log.term_of(region_id, last) == terms[-1]
    for entry in entries:
        if entry.data and entry.entry_type == NORMAL:
            command = parse(raft_cmdpb_pb2.RaftCmdRequest, entry.data)
            assert command.header.region_id == region_id
            assert len(command.requests) > 0 or command.HasField("admin_request")


def logs_of(stores: list[Path], folder: Path) -> Iterator[tuple[Path, RaftLog]]:
    for store in stores:
        place = find_raft_log(store)
        assert place == EnginePlace((store / "raft-engine",))
        with pin_raft_log(place, folder, is_live=store.name != "tikv2") as pinned:
            yield store, pinned.read({})


@pytest.mark.parametrize("name", NAMES)
def test_real_raft_log_is_consistent_with_its_kv_store(
    unpacked: Unpacked, tmp_path: Path, name: str
) -> None:
    checked = 0
    for store, log in logs_of(unpacked(name), tmp_path):
        states = read_kv(store, tmp_path)
        assert log.region_ids() == sorted(states)
        for region_id, applied in states.items():
            check_region(log, region_id, applied)
            checked += 1
    assert checked == 2 if name == "rawkv-v2" else checked >= 3


@pytest.mark.parametrize("name", NAMES)
def test_real_raft_log_matches_the_reference_reader(
    unpacked: Unpacked, tmp_path: Path, name: str
) -> None:
    for store, log in logs_of(unpacked(name), tmp_path):
        expected = read_log(store / "raft-engine")
        assert log.region_ids() == sorted(expected)
        for region_id, region in expected.items():
            found = {e.index: e.SerializeToString() for e in all_entries(log, region_id)}
            assert found == region.entries


def test_committed_entries_are_the_same_on_all_replicas(unpacked: Unpacked, tmp_path: Path) -> None:
    entries: dict[tuple[int, int], bytes] = {}
    compared = 0
    for _, log in logs_of(unpacked("txn-three"), tmp_path):
        for region_id in log.region_ids():
            local = log.raft_local_state(region_id)
            assert local is not None
            for entry in all_entries(log, region_id):
                if entry.index <= local.hard_state.commit:
                    data = entry.SerializeToString()
                    compared += (region_id, entry.index) in entries
                    assert entries.setdefault((region_id, entry.index), data) == data
    assert compared > 1000


def test_only_needed_entries_of_a_real_log_are_kept(unpacked: Unpacked, tmp_path: Path) -> None:
    (store,) = unpacked("txn-titan")
    states = read_kv(store, tmp_path)
    keep = {region_id: state.applied_index for region_id, state in states.items()}
    with PinnedRaftEngine([store / "raft-engine"], copy_to=tmp_path) as pinned:
        log = pinned.read(keep)
        for region_id, applied in keep.items():
            first, last = log.first_index(region_id), log.last_index(region_id)
            assert first is not None
            assert last is not None
            assert first <= applied <= last
            assert log.term_of(region_id, applied) is not None
        assert pinned._copy is not None
        assert pinned._copy.size < 1 << 20


@pytest.mark.parametrize("name", NAMES)
def test_stale_data_in_a_real_recycled_file_is_not_corruption(
    unpacked: Unpacked, tmp_path: Path, name: str
) -> None:
    recycled = tmp_path / "recycled"
    recycled.mkdir()
    for store in unpacked(name):
        old = next((store / "raft-engine").glob("*.raftlog")).read_bytes()
        file = FileWriter(recycled, 9).add(Batch().put(7, b"R", b""))
        for shift in (0, 1, 5):
            file.write(old[len(file.content) + shift :])
            with PinnedRaftEngine([recycled]) as pinned:
                assert pinned.read({}).region_ids() == [7]
