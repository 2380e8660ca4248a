"""Tests Raft log replay against a model of TiKV's rules, with random histories."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from bkctl.codec.proto import raft_serverpb_pb2
from bkctl.raft.raft_apply.apply_process import ApplyHandler, ApplyLog, Finish, PinLog, ReadLog
from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.raft.raft_log.locate import find_raft_log
from bkctl.raft.replayed_store import RaftSource
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.open_store import SourceOptions
from tests.raft.raft_apply.apply_cluster import Cluster
from tests.raft.raft_apply.apply_local import STATES, Local
from tests.raft.raft_apply.apply_model import FAMILIES, OWN, Region, Store
from tests.support.raft.contents import read
from tests.support.soak import rounds

pytestmark = pytest.mark.thorough

ROUNDS = rounds(9, soak=8000)
MODES = ("committed", "committed", "all")


def make(seed: int, mode: str, folder: Path) -> Local:
    rng = random.Random(seed)
    cluster = Cluster(rng, is_stale=rng.random() < 0.4)
    cluster.run(rng.choice((10, 60, 200)))
    local = Local(cluster, mode)
    folder.mkdir()
    local.write(folder)
    return local


def check(found: dict[str, dict[bytes, bytes]], expected: Store) -> None:
    """Assert that the records of all CFs and the Region metadata match the model."""
    for family in FAMILIES:
        pairs = {key[1:]: value for key, value in found[family].items() if key[:1] == b"z"}
        assert pairs == expected.kv[family], family
    regions = {}
    for key, value in found["raft"].items():
        if key[:2] == b"\x01\x03":
            region_id = int.from_bytes(key[2:10], "big")
            regions[region_id] = raft_serverpb_pb2.RegionLocalState.FromString(value)
    assert regions.keys() == expected.regions.keys()
    for region_id, state in regions.items():
        check_region(state, found["raft"], expected.regions[region_id])


def check_region(
    state: raft_serverpb_pb2.RegionLocalState, raft: dict[bytes, bytes], region: Region
) -> None:
    assert state.state == STATES[region.state], region
    assert state.region == region.message(), region
    if region.state == "Merging":
        assert (state.merge_state.min_index, state.merge_state.commit) == region.merge
    record = raft.get(b"\x01\x02" + region.id.to_bytes(8, "big") + b"\x03", b"")
    applied = raft_serverpb_pb2.RaftApplyState.FromString(record)
    # A merge's source may have gone on behind what the merge wanted of it, or not.
    if region.state != "Tombstone":
        assert (applied.applied_index or 5) == region.applied, region
    if record:
        truncated = applied.truncated_state
        assert (truncated.index, truncated.term) == region.truncated, region


def check_replica_statuses(found: list[ReplicaStatus], expected: Store, local: Local) -> None:
    """Assert that each Region has exactly one status, and that the status matches the model."""
    replica_statuses = {replica_status.region_id: replica_status for replica_status in found}
    assert replica_statuses.keys() == expected.regions.keys()
    assert len(replica_statuses) == len(found)
    for region in expected.regions.values():
        replica_status = replica_statuses[region.id]
        assert replica_status.trouble == ""
        assert replica_status.state == region.state.lower()
        if region.state != "Tombstone":
            assert replica_status.applied_to == region.applied
        assert (replica_status.start_key, replica_status.end_key) == (region.start, region.end)
        if replica_status.completeness.value == "complete" and not replica_status.is_gone:
            assert region.is_alone
            assert region.applied >= local.parts[region.id].last


def apply_log(applying: ApplyHandler, store: Path, mode: RaftLogMode) -> list[ReplicaStatus]:
    """Apply the store's Raft log in `mode`, and return the replica statuses."""
    reading = ReadLog(store / "db", store / "db", store / "import", reports_replicas=False)
    assert not [*applying(reading)]
    told = [each for batch in applying(ApplyLog(mode)) for each in batch]
    assert not [*applying(Finish())]
    return told


def test_logs_are_applied_as_a_model_applies_them(tmp_path: Path) -> None:
    for seed in range(ROUNDS):
        mode = MODES[seed % 3]
        folder = tmp_path / str(seed)
        local = make(seed, mode, folder)
        place = find_raft_log(folder)
        assert place is not None
        applying = ApplyHandler()
        assert [*applying(PinLog(place, folder, seed % 5 == 0, False))] == []
        told = apply_log(applying, folder, RaftLogMode(mode))
        expected = local.expected(mode)
        try:
            check(read(folder / "db"), expected)
            check_replica_statuses([*{s.region_id: s for s in told}.values()], expected, local)
        except AssertionError as e:
            raise AssertionError(f"round {seed}, {mode}: {e}") from e


@pytest.mark.parametrize("mode", ["committed", "all", "ignore"])
def test_opened_store_matches_the_model(tmp_path: Path, mode: str) -> None:
    for seed in range(1, 2 + ROUNDS // 30):
        folder = tmp_path / f"{seed}"
        local = make(-seed, mode, folder)
        before = {path: path.stat().st_mtime_ns for path in sorted(folder.rglob("*"))}
        options = SourceOptions(folder / "db", raft_log=RaftLogMode(mode))
        expected = local.expected(mode)
        with RaftSource(options) as source:
            found = _view(source)
            check(found, expected)
            if mode != "ignore":
                check_replica_statuses([*source.replica_statuses], expected, local)
            assert source.ident.store_id == OWN
        assert before == {path: path.stat().st_mtime_ns for path in sorted(folder.rglob("*"))}


def _view(source: RaftSource) -> dict[str, dict[bytes, bytes]]:
    from bkctl.store.db.database import Database

    database = Database(source.db_dir, source.path)
    try:
        return {
            name: dict(database.scan(name, b"", b"\xff").take(1 << 20))
            for name in ("raft", *FAMILIES)
        }
    finally:
        database.close()
