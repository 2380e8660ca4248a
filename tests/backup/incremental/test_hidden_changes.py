"""Test that an incremental backup detects changes that leave no new commit record.

GC removes a delete together with the deleted versions, a dropped table is removed without delete
records, and imported rows keep their original timestamps.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from bkctl.codec.encryption.cipher import Cipher
from bkctl.codec.memcomparable import encode
from bkctl.mvcc.format.keys import encode_ts
from bkctl.store.datadir.store_ident import API_V2
from examples.tikv_store import TikvStore
from tests.cluster.commands import Write
from tests.support.backup_schedule import LONG, Nights, at, chain_shows
from tests.support.console import bkctl
from tests.support.crashed_stores import Log, collected, made, region, write
from tests.support.take_backup import backup, whole

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]

CIPHER = Cipher("aes256-ctr", b"k" * 32)


@pytest.fixture
def nights(tmp_path: Path, request: pytest.FixtureRequest) -> Nights:
    """Return a store with short and long values, backed up once with no known GC safe point."""
    made = Nights(tmp_path, cipher=getattr(request, "param", None))
    for number in range(20):
        made.put(b"k%02d" % number, 1, LONG if number % 2 else b"v")
    made.back_up("one", 10)
    return made


def assert_same(nights: Nights, name: str = "two", minute: float = 20) -> None:
    nights.back_up(name, minute)
    assert nights.shown(name, nights.options["cipher"]) == nights.there
    if nights.options["cipher"] is None:
        store = ("--against", nights.store.path, "--region-map", "none")
        quick = ("--level", "size", "--jobs", 1)
        done = bkctl("verify", name, "--storage", nights.repository, *store, *quick)
        assert done.code == 0, done.stdout


@pytest.mark.parametrize("nights", [None, CIPHER], ids=["plain", "encrypted"], indirect=True)
def test_rows_added_or_removed_without_a_new_commit_are_detected(nights: Nights) -> None:
    for key in (b"k02", b"k03", b"k04"):
        nights.delete(key, 12)
        nights.store.collect_garbage(key, at(15))
    nights.put(b"k04", 18, LONG)
    nights.drop(b"k05", b"k15")
    nights.ingest(5, b"imported", [b"k00", b"k01", b"new"])
    assert_same(nights)
    assert set(nights.there) == {
        b"k00",
        b"k01",
        b"k04",
        b"new",
        *(b"k%d" % n for n in range(15, 20)),
    }
    assert nights.there[b"k01"] == b"imported"


@pytest.mark.parametrize("change", ["late", "deleted", "dropped", "none"])
def test_changes_are_detected_and_digests_recorded_if_gc_is_held_back(
    nights: Nights, change: str
) -> None:
    nights.put(b"newer", 15)
    nights.back_up("base", 11, gc_safe_point=at(9))
    if change == "late":
        nights.put(b"late", 5, LONG)
    elif change == "deleted":
        nights.remove(b"k05", 1)
    elif change == "dropped":
        nights.drop(b"k05", b"k15")
    nights.put(b"k01", 18)
    report = nights.back_up("two", 19, gc_safe_point=at(9))
    assert nights.shown("two") == nights.there
    assert report.contents


def test_row_removed_by_a_compaction_of_new_files_is_detected(nights: Nights) -> None:
    nights.compact(b"k", b"l")
    nights.put(b"short-lived", 5)
    nights.put(b"unlike", 15)
    nights.back_up("base", 11, gc_safe_point=at(9))
    nights.remove(b"short-lived", 5)
    nights.store.flush()
    for key in (b"sand", b"unlike"):
        nights.put(key, 16)
    nights.compact(b"s", b"z")
    nights.put(b"unlike", 21)
    nights.back_up("two", 18, gc_safe_point=at(9))
    assert b"short-lived" not in nights.shown("two")


@pytest.mark.parametrize("is_collected", [False, True])
def test_row_reimported_with_a_timestamp_before_its_delete_is_detected(
    nights: Nights, is_collected: bool
) -> None:
    """The chain has the delete, and what is there now was committed before it."""
    for key in (b"k02", b"k03", b"k04"):
        nights.delete(key, 12)
    assert_same(nights)
    if is_collected:
        for key in (b"k02", b"k03", b"k04"):
            nights.store.collect_garbage(key, at(15))
    nights.ingest(5, b"back", [b"k02", b"k03"])
    assert_same(nights, "three", 30)
    assert (b"k02" in nights.there) == is_collected
    nights.put(b"k04", 31)
    assert_same(nights, "four", 40)


def test_row_reverted_to_an_older_version_is_detected(nights: Nights) -> None:
    """As by a flashback that is no transaction: its newest version is gone."""
    nights.put(b"k02", 12, b"newer")
    assert_same(nights)
    nights.drop(b"k02", b"k03")
    nights.ingest(1, b"older", [b"k02"])
    assert_same(nights, "three", 30)
    assert nights.there[b"k02"] == b"older"


def test_garbage_collected_rawkv_deletes_are_detected(tmp_path: Path) -> None:
    """Those of API V2 have versions as rows have, and are collected likewise."""
    store, repository = tmp_path / "store", tmp_path / "repo"
    pairs = [encode(b"r\0\0\0" + key) for key in (b"gone", b"kept", b"late")]

    def change(pair: bytes, minute: float, value: bytes | None) -> None:
        with TikvStore(store, api_version=API_V2) as tikv:
            tikv.put_raw(pair + encode_ts(at(minute)), value)

    def back_up(name: str, minute: float) -> dict[bytes, bytes]:
        options: dict[str, Any] = {"is_raw": True, "load_regions": whole, "incremental": True}
        assert backup(store, repository, name=name, end_ts=at(minute), **options).status == "ok"
        return chain_shows(repository, name)

    for pair in pairs[:2]:
        change(pair, 1, b"value\0")
    assert len(back_up("one", 10)) == 2
    change(pairs[0], 12, b"\2")
    for minute in (1, 12):
        change(pairs[0], minute, None)
    change(pairs[2], 5, b"late\0")
    assert back_up("two", 20) == {b"r\0\0\0kept": b"value", b"r\0\0\0late": b"late"}


def test_garbage_collected_deletes_are_detected_in_two_stores(tmp_path: Path) -> None:
    regions = (region(1, b"", b"m", [1]), region(2, b"m", b"", [2]))
    rows = {1: (b"a-gone", b"a-kept"), 2: (b"x-gone", b"x-kept")}
    repository = tmp_path / "repo"

    def night(name: str, minute: float, *more: Callable[[bytes], Write]) -> dict[bytes, bytes]:
        """Apply `more` to each store's first row, back up both, and return the chain's pairs."""
        given: list[object] = []
        for own in regions:
            gone, kept = rows[own.id]
            log = [write(gone, 1, b"v"), write(kept, 1, b"v"), *(change(gone) for change in more)]
            folder = tmp_path / f"{name}-{own.id}"
            given += ["--db", made(folder, Log(log, len(log), own), number=own.id)]
        done = bkctl(
            "backup",
            *given,
            "--region-map",
            "store",
            "--storage",
            repository,
            "--incremental",
            "--name",
            name,
            "--end-ts",
            at(minute),
            "--progress",
            "none",
            "--jobs",
            1,
        )
        assert done.code == 0, done.stderr
        return chain_shows(repository, name)

    assert len(night("one", 10)) == 4
    delete = partial(write, minute=12, value=None)
    collect = [partial(collected, minute=minute) for minute in (1, 12)]
    assert night("two", 20, delete, *collect) == {b"a-kept": b"v", b"x-kept": b"v"}
    back = partial(write, minute=5, value=b"back")
    shown = night("three", 30, delete, *collect, back)
    assert shown == {b"a-kept": b"v", b"x-kept": b"v", b"a-gone": b"back", b"x-gone": b"back"}


def test_row_with_a_resolved_lock_is_unchanged_once_committed(nights: Nights) -> None:
    """And one whose transaction was rolled back stays what it was."""
    store, start_ts = nights.store, at(12)
    for key in (b"k02", b"k03", b"new"):
        store.must_prewrite_put(key, LONG + key, b"k02", start_ts)
    store.must_commit(b"k02", start_ts, at(13))
    store.must_prewrite_delete(b"k05", b"k04", start_ts)
    store.must_prewrite_delete(b"k04", b"k04", start_ts)
    store.must_rollback(b"k04", start_ts, protected=True)
    cipher = nights.options["cipher"]
    nights.back_up("two", 20, resolve_locks=True)
    shown = nights.shown("two", cipher)
    for key in (b"k03", b"new"):
        store.must_commit(key, start_ts, at(13))
    store.must_rollback(b"k05", start_ts)
    assert shown == nights.there
    assert nights.back_up("three", 30).total_kvs == 0
    assert nights.shown("three", cipher) == nights.there


@pytest.mark.parametrize("writes", [1, 9])
@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.parametrize("has_rows", [False, True])
def test_store_replaced_with_an_older_copy_is_detected(
    nights: Nights, writes: int, is_flushed: bool, has_rows: bool
) -> None:
    """It has the MANIFEST and the files that it had, and perhaps as many writes."""
    path = nights.store.path
    nights.restart()
    nights.store.close()
    copy = shutil.copytree(path, path.with_name("copy"))
    nights.restart()
    for number in range(9):  # other families take numbers, too
        nights.store.must_prewrite_put(b"lock%d" % number, LONG, b"lock", at(13))
    if has_rows:
        nights.put(b"lost", 5)
        nights.put(b"lost too", 11)
    nights.back_up("base", 12, gc_safe_point=at(9))
    nights.store.close()
    shutil.rmtree(path)
    copy.rename(path)
    nights.restart()
    for number in range(writes):
        nights.put(b"new%d" % number, 6 + number)
    if is_flushed:
        nights.store.flush()
    nights.back_up("two", 30, gc_safe_point=at(9))
    assert nights.shown("two") == nights.there
    assert b"lost" not in nights.there
