"""Fills gaps in the WAL from the Raft log, and limits what a damaged Raft log may apply."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from bkctl.codec.proto import raft_serverpb_pb2
from bkctl.keys import KeyRange, KeySet
from bkctl.raft.raft_apply.apply import ApplyProgress
from bkctl.raft.raft_apply.apply_process import ReadLog, _OpenLog
from bkctl.raft.raft_apply.rescued_log import LogDoubts
from bkctl.raft.raft_apply.stored_replicas import Replicas
from bkctl.raft.raft_apply.wal_refill import Refill
from bkctl.raft.raft_log.salvage import SalvagedLog
from bkctl.raft.replayed_store import RaftSource
from bkctl.regions.local_state import region_state_key
from bkctl.store.datadir.store_ident import IDENT_KEY
from bkctl.store.open_store import SourceOptions
from tests.raft.raft_apply.logged import DictLog, Logged, admin, merging, peers, put, region
from tests.store.held import in_view
from tests.support.real_stores import unpack


class FullLog(DictLog):
    notes = ()

    def store_value(self, key: object) -> None:
        return None

    def is_compacted(self, region_id: int, index: int) -> bool:
        return False

    def region_ids(self) -> list[int]:
        return sorted(self.regions)

    def last_index(self, region_id: int) -> int | None:
        return max(self.regions[region_id][1], default=None)


def two_regions() -> Logged:
    store = Logged(log=FullLog())
    store.region(region(1, b"", b"m"))
    store.region(region(2, b"m", b""))
    store.entries(1)
    return store


def doubts_of(store: Logged) -> LogDoubts:
    log: Any = store.log
    return LogDoubts(SalvagedLog(log), Replicas(store.kv, 1).at_first())


def refill(store: Logged, before: dict[bytes, bytes]) -> list[tuple[bytes, bytes]]:
    log: Any = store.log
    unfilled = Refill(store.kv, 1, log, doubts_of(store), lambda name: None).run(before)
    return [(keys.start_key, keys.end_key) for keys in unfilled.ranges]


def test_lost_writes_and_a_lost_split_are_restored() -> None:
    store = two_regions()
    before = dict(store.kv.kv["raft"])
    split = admin("split", ([(b"t", 90, [901, 902])], True))
    store.entries(2, put(b"n", b"old"), put(b"o", b"lost"), split, put(b"u", b"stale epoch"))
    store.entries(90, put(b"n", b"new", version=2))
    store.apply()
    expected = {family: dict(records) for family, records in store.kv.kv.items()}
    del store.kv.kv["default"][b"zo"], store.kv.kv["raft"][region_state_key(90)]
    store.kv.put("raft", region_state_key(2), before[region_state_key(2)])
    assert refill(store, before) == []
    assert store.kv.kv == expected


def test_a_region_whose_entries_cannot_all_be_repeated_is_left_unchanged() -> None:
    store = two_regions()
    before = dict(store.kv.kv["raft"])
    name = "00000000-0000-0000-0000-000000000001_2"
    ingest = {"epoch": (1, 1), "writes": [("ingest", "default", name, (1, 1), (b"n", b"o"))]}
    store.entries(1, put(b"a", b"lost"))
    store.entries(2, put(b"n", b"old"), ingest, put(b"n", b"new"))
    store.region(region(1, b"", b"m"), applied=6)
    store.region(region(2, b"m", b""), applied=8)
    store.kv.put("default", b"zn", b"new")
    assert refill(store, before) == [(b"zm", b"{")]
    assert store.values() == {b"a": b"lost", b"n": b"new"}


def test_the_keys_of_a_region_whose_record_was_lost_are_uncertain() -> None:
    store = two_regions()
    store.entries(2, put(b"n", b"1"))
    del store.kv.kv["raft"][region_state_key(2)]
    assert refill(store, dict(store.kv.kv["raft"])) == [(b"zm", b"{")]


def test_a_new_region_without_a_raft_state_may_have_been_removed() -> None:
    store = two_regions()
    store.entries(2, admin("split", ([(b"t", 90, [901, 902])], True)))
    assert refill(store, dict(store.kv.kv["raft"])) == [(b"zm", b"zt")]


def test_a_merging_region_is_uncertain_if_another_region_is_not_restored() -> None:
    store = two_regions()
    store.region(region(1, b"", b"m", merge=(6, 6)))
    before = dict(store.kv.kv["raft"])
    store.region(region(2, b"m", b""), applied=9)
    assert refill(store, before) == [(b"z", b"{")]


def test_borrowed_entries_do_not_hide_a_raft_snapshot_in_the_gap(tmp_path: Path) -> None:
    store, other = two_regions(), two_regions()
    before = dict(store.kv.kv["raft"])
    writes = [put(b"n", b"1")] * 3
    store.entries(2, *writes)
    del store.log.regions[2][1][6]  # the store received a Raft snapshot at this index
    store.region(region(2, b"m", b""), applied=8)
    other.entries(2, *writes, put(b"n", b"2"))
    ident = raft_serverpb_pb2.StoreIdent(store_id=1)
    store.kv.put("default", IDENT_KEY, ident.SerializeToString())

    def pinned(log: Any) -> Any:
        return SimpleNamespace(salvage=lambda keep_from: SalvagedLog(log))

    request = ReadLog(tmp_path, tmp_path, tmp_path, reports_replicas=False, salvages=True)
    opened = _OpenLog(request, store.kv, pinned(store.log), before)
    opened.borrow([other.log])
    assert opened.unfilled == KeySet.of([KeyRange(b"zm", b"{")])


@pytest.mark.parametrize(("commit_term", "last_index"), [(6, 7), (7, 6)])
def test_a_sole_voter_uses_the_end_of_a_damaged_log_only_if_its_term_is_current(
    commit_term: int, last_index: int
) -> None:
    store = two_regions()
    store.region(region(2, b"m", b"", peers=peers(2, 1)))
    store.entries(2, put(b"n", b"1"), put(b"n", b"2"), commit=6)
    replica = Replicas(store.kv, 1).load(2)
    assert replica is not None
    replica.apply_state.commit_term = commit_term
    log: Any = store.log
    position = LogDoubts(SalvagedLog(log, "corrupt"), []).position(replica, log)
    assert (position.commit, position.last_index) == (6, last_index)


def test_a_log_that_is_behind_for_one_region_is_in_doubt_for_all() -> None:
    store = two_regions()
    store.region(region(1, b"", b"m"), applied=9)
    del store.log.regions[1]
    store.entries(2, put(b"n", b"1"), put(b"n", b"uncommitted"), commit=6)
    doubts, replica = doubts_of(store), Replicas(store.kv, 1).load(2)
    assert replica is not None
    log: Any = store.log
    progress = ApplyProgress(replica, doubts.position(replica, log))
    doubts.mark(progress)
    assert progress.log_position is not None
    assert progress.log_position.last_index == 6
    assert "ends before entry 9 of Region 1" in str(progress.trouble)


@pytest.mark.thorough
def test_a_real_store_survives_a_missing_wal_file_or_a_missing_raft_log(tmp_path: Path) -> None:
    (store,) = unpack("tidb", tmp_path)

    def read() -> tuple[dict[Any, bytes], RaftSource]:
        with RaftSource(SourceOptions(store, salvages=True)) as source:
            found = in_view(source.db_dir, source.path)
        return {key: value for key, value in found.items() if key[0] != "raft"}, source

    expected, _ = read()
    (store / "db/000011.log").rename(tmp_path / "wal")
    found, source = read()
    assert (found, source.damage.uncertain) == (expected, [])
    assert "restored from the Raft log" in source.damage.repairs[0]
    (tmp_path / "wal").rename(store / "db/000011.log")
    shutil.rmtree(store / "raft-engine")
    found, source = read()
    assert found == expected
    assert len(source.damage.uncertain) == len(source.replica_statuses) > 0
    assert all(each.trouble and each.has_data for each in source.replica_statuses)


@pytest.mark.parametrize("applied", [5, 7])
def test_a_merge_that_the_kv_store_has_lost_is_blamed_on_the_wal(applied: int) -> None:
    store, source = two_regions(), region(2, b"m", b"")
    store.region(source, applied=applied)
    store.entries(1, merging(source, 9))
    store.log.is_removed = lambda region_id: region_id == 2
    cause = "newest write-ahead log (WAL) is probably missing"
    assert (cause in doubts_of(store).damage) == (applied > 5)
    store.apply()
    assert cause in store.trouble(1)
    assert cause in store.trouble(2)


def test_a_removed_region_does_not_hide_a_truncated_raft_log() -> None:
    store = Logged(log=FullLog())
    store.region(region(1, b"", b"m"), applied=9)
    store.region(region(2, b"m", b""), applied=9)
    store.log.is_removed = lambda region_id: region_id == 1
    assert "the Raft log is truncated" in doubts_of(store).damage
