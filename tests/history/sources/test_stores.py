"""Tests the history in stores: locks, missing Regions, GC and the end of the time range."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.commands.history.sources import HistorySources, open_history
from bkctl.errors import GcPassedError, KeyIsLockedError, RangesFailedError, UsageError
from bkctl.history.model import KeyHistory, Version
from bkctl.history.sources import stores
from bkctl.history.sources.store_snapshots import StoreSnapshots
from examples.tikv_store import TikvStore
from tests.tidb.made import MadeTidb, number, row_key, row_v1
from tests.tidb.stores import START_TS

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
        assert "record no GC safe point" in " ".join(history.notes)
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
    monkeypatch.setattr(StoreSnapshots, "is_live", True)
    monkeypatch.setattr(stores, "_LOCK_PAUSES", (0,))
    with open_history(sources(tmp_path / "store"), 5, 100) as history:
        with monkeypatch.context() as patch:
            patch.delattr(StoreSnapshots, "__init__")  # An unchanged store is not opened again.
            with pytest.raises(KeyIsLockedError):
                list(history.changed(b"", b""))
        (tmp_path / "store").rename(tmp_path / "earlier")
        (tmp_path / "later").rename(tmp_path / "store")
        assert [each.key for each in history.changed(b"", b"")] == [b"a", b"c"]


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
        assert "is in the future" in history.notes[-1]
