"""Tests the history in stores: locks, missing Regions, GC and the end of the time range."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from bkctl.commands.history.sources import HistorySources, open_history
from bkctl.errors import (
    CorruptionError,
    GcPassedError,
    KeyIsLockedError,
    RangesFailedError,
    UsageError,
)
from bkctl.history.model import KeyHistory, Version
from bkctl.history.sources import history_files, store_snapshots, stores, write_records
from bkctl.history.sources import stores as portions
from bkctl.keys import KeyRange
from bkctl.mvcc.format.keys import versioned_key
from bkctl.store.open_store import Source
from examples.tikv_store import TikvStore
from tests.support.fake_cluster.cluster import Cluster
from tests.support.source.replicated_stores import END_TS, KEYS, ROWS, corrupt, make_stores
from tests.tidb.made import MadeTidb, number, row_key, row_v1
from tests.tidb.stores import START_TS

pytestmark = pytest.mark.usefixtures("one_process")

LONG = b"x" * 300


def put(store: TikvStore, key: bytes, value: bytes, start_ts: int) -> None:
    store.must_prewrite_put(key, value, key, start_ts)
    store.must_commit(key, start_ts, start_ts + 1)


def sources(path: Path) -> HistorySources:
    return HistorySources(db=[str(path)])


def test_a_committed_secondary_lock_is_a_version_and_a_gap_is_an_error(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "store") as store:
        put(store, b"b", LONG, 10)
        put(store, b"c", b"unchanged", 10)
        store.flush()
        for key in (b"a", b"b"):
            store.must_prewrite_put(key, LONG + key, b"a", 20)
        store.must_commit(b"a", 20, 21)
        store.must_prewrite_put(b"y", b"undecided", b"elsewhere", 30)
        store.set_regions([(2, b"", b"b", 5), (3, b"b", b"d", 5), (4, b"x", b"", 5)])
    with open_history(sources(tmp_path / "store"), 15, None) as history:
        assert list(history.changed(b"", b"d")) == [
            KeyHistory(b"a", None, [Version(21, 20, LONG + b"a")]),
            KeyHistory(b"b", LONG, [Version(21, 20, LONG + b"b")]),
        ]
        assert [each.key for each in history.changed(b"a\0", b"c")] == [b"b"]
        assert "record no GC safe point" in " ".join(map(str, history.notes))
        with pytest.raises(RangesFailedError, match="specify all of the cluster's stores"):
            list(history.changed(b"", b"e"))
        with pytest.raises(KeyIsLockedError):
            list(history.changed(b"x", b""))


def test_a_running_store_is_read_again_from_the_locked_range(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with TikvStore(tmp_path / "store") as store:
        put(store, b"a", b"1", 10)
        store.must_prewrite_put(b"c", b"2", b"c", 20)
        store.set_regions([(2, b"", b"b", 5), (3, b"b", b"", 5)])
    with TikvStore(tmp_path / "later") as store:
        put(store, b"a", b"1", 10)
        put(store, b"c", b"2", 20)
        store.set_regions([(2, b"", b"", 5)])
    always = property(lambda _: True, lambda _, value: None)
    monkeypatch.setattr(Source, "is_live", always, raising=False)
    monkeypatch.setattr(stores, "_LOCK_SECONDS_WITHOUT_PD", 0.01)
    with open_history(sources(tmp_path / "store"), 5, 100) as history:
        with pytest.raises(KeyIsLockedError):
            list(history.changed(b"", b""))
        (tmp_path / "store").rename(tmp_path / "earlier")
        (tmp_path / "later").rename(tmp_path / "store")
        assert [each.key for each in history.changed(b"", b"")] == [b"a", b"c"]


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(3))
def test_any_key_range_has_the_versions_of_a_model(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_snapshots, "_PORTION_RANGES", 2 + seed)
    monkeypatch.setattr(portions, "_KEPT_PORTIONS", 1 + seed)
    monkeypatch.setattr(history_files, "_CHUNK_BYTES", 400)
    monkeypatch.setattr(write_records, "MOST_VERSIONS", 3)
    rng, keys = random.Random(seed), [b"k%02d" % number for number in range(40)]
    model: dict[bytes, list[Version]] = {key: [] for key in keys}
    with TikvStore(tmp_path / "store") as store:
        for ts in range(10, 410, 2):
            key, value = rng.choice(keys), rng.choice((b"", LONG)) + b"%d" % ts
            put(store, key, value, ts)
            model[key].append(Version(ts + 1, ts, value))
        cuts = [b"", *sorted(rng.sample(keys, 6)), b""]
        store.set_regions([(2 + 2 * n, cuts[n], cuts[n + 1], 5) for n in range(7)])

    def expected(start: bytes, end: bytes) -> list[KeyHistory]:
        found = []
        for key in (key for key in keys if start <= key < end):
            older = [each.value for each in model[key] if each.commit_ts <= 100]
            if versions := [each for each in model[key] if 100 < each.commit_ts <= 380]:
                found.append(KeyHistory(key, older[-1] if older else None, versions))
        return found

    with open_history(sources(tmp_path / "store"), 100, 380) as history:
        tables = [(keys[n], keys[n + 3]) for n in range(0, 36, 4)]
        history.expect([KeyRange(*each) for each in tables])
        outer = history.changed(b"", b"")
        first = next(outer).key
        for start, end in (*tables, *(sorted(rng.sample(keys, 2)) for _ in range(10))):
            found = history.changed(start, end)
            listed = [KeyHistory(each.key, each.before, list(each.versions)) for each in found]
            assert listed == expected(start, end)
        assert [first, *(each.key for each in outer)] == [e.key for e in expected(b"", b"z")]


@pytest.mark.thorough
def test_corrupt_blocks_are_read_from_other_replicas_even_for_old_values(tmp_path: Path) -> None:
    deletes = {("write", versioned_key(key, 40)): b"D\x1e" for key in KEYS}
    first, second, third = make_stores(tmp_path, deletes, deletes, deletes)
    corrupt(first, "write", KEYS[3])
    corrupt(second, "default", KEYS[3])
    all_stores = sources(tmp_path / "stores/*")
    with open_history(all_stores, 25, END_TS) as history:
        assert {each.key: each.before for each in history.changed(b"", b"")} == ROWS
        assert str(first) in " ".join(map(str, history.notes))
    corrupt(third, "default", KEYS[3])
    with open_history(all_stores, 25, END_TS) as history, pytest.raises(CorruptionError):
        list(history.changed(b"", b""))
    with (
        open_history(sources(third), 25, END_TS) as history,
        pytest.raises(RangesFailedError, match="read a running cluster with only --pd"),
    ):
        list(history.changed(b"", b""))


def test_schemas_are_those_at_the_start_and_gc_is_refused(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "store") as store:
        tidb = MadeTidb(store, START_TS)
        tidb.create_database("shop")
        tidb.create_table("shop", "early")
        start_ts = tidb.mark()
        tidb.create_table("shop", "late")
    with open_history(sources(tmp_path / "store"), start_ts, None) as history:
        names = {each.full_name for each in history.schemas()[1]}
        assert "shop.early" in names
        assert "shop.late" not in names
    with TikvStore(tmp_path / "collected") as store:
        point = row_v1({1: b"tikv_gc_safe_point", 2: b"20260101-00:00:00 +0000", 3: None})
        MadeTidb(store, START_TS).put(row_key(20, number(9)), point)
    with (
        pytest.raises(GcPassedError, match=r"2026-01-01T00:00:00.999Z.*--storage and --log"),
        open_history(sources(tmp_path / "collected"), start_ts, None),
    ):
        pass


def test_commits_ahead_of_the_clock_are_not_omitted(tmp_path: Path) -> None:
    ahead = 1 << 62
    with TikvStore(tmp_path / "store") as store:
        put(store, b"k", b"v", ahead)
    with (
        open_history(sources(tmp_path / "store"), 1, None) as history,
        pytest.raises(UsageError, match="ahead of this machine's clock"),
    ):
        list(history.changed(b"", b""))
    with open_history(sources(tmp_path / "store"), 1, ahead + 1) as history:
        assert len(list(history.changed(b"", b""))) == 1
        assert "is in the future" in str(history.notes[-1])


def test_pd_holds_back_gc_while_stores_are_read(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "store") as store:
        put(store, b"k", b"v", 200)
    with Cluster(tmp_path / "cluster", stores=1) as cluster:
        options = HistorySources(db=[str(tmp_path / "store")], pd=cluster.pd_address)
        held = cluster.placement.service_safe_points
        cluster.placement.safe_point = 100
        with open_history(options, 100, 300) as history:
            assert [point for point, _ in held.values()] == [100]
            assert [each.key for each in history.changed(b"", b"")] == [b"k"]
            assert not history.notes
        with pytest.raises(GcPassedError, match="--log"), open_history(options, 99, 300):
            pass
        assert not held
