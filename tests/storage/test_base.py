from __future__ import annotations

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from bkctl.errors import StorageError
from bkctl.storage import base
from bkctl.storage.base import MAX_NAME_BYTES, check_name, folder_parts, map_concurrently, read_many


@pytest.mark.parametrize(
    "name", ["a", "a/b", "20261123T101500.000Z-full/backupmeta", ".x", "ä/ö", "a b", "n" * 1024]
)
def test_ordinary_relative_names_are_accepted(name: str) -> None:
    check_name(name)


@pytest.mark.parametrize(
    "name",
    [
        "",
        "/a",
        "a/",
        "a//b",
        "..",
        "a/../b",
        "./a",
        "a/.",
        "a\\b",
        "a\0b",
        "a\nb",
        "a\x1b[2Jb",
        "a\x7f",
        "a\u202eb",
        "\udcff",
        "n" * 1025,
        "ä" * 513,
        "a/.bkctl-tmp-1",
        "a/.bkctl-staging/b",
    ],
)
def test_unsafe_names_are_refused_with_a_one_line_error(name: str) -> None:
    with pytest.raises(StorageError) as e:
        check_name(name)
    assert str(e.value).isprintable()
    assert str(e.value).isascii()
    assert len(str(e.value)) < 600


@given(st.text() | st.text("./\\ab\0"))
@example("a/" * 600)
def test_a_name_is_refused_or_stays_below_its_root(name: str) -> None:
    try:
        check_name(name)
    except StorageError:
        return
    parts = name.split("/")
    assert all(part not in ("", ".", "..") for part in parts)
    assert len(name.encode()) <= MAX_NAME_BYTES
    assert name.isprintable()


def test_a_directory_may_have_a_trailing_slash() -> None:
    assert folder_parts("") == folder_parts("/") == ()
    assert folder_parts("a/b") == folder_parts("a/b/") == ("a", "b")
    with pytest.raises(StorageError):
        folder_parts("a/../..")


def test_concurrent_calls_return_results_in_order() -> None:
    assert map_concurrently(str, range(100)) == [str(number) for number in range(100)]
    assert map_concurrently(str, ()) == []


def test_pending_calls_are_cancelled_after_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    told = threading.Event()
    shutdown = ThreadPoolExecutor.shutdown

    def tell_and_shut_down(threads: ThreadPoolExecutor, *args: Any, **options: Any) -> None:
        told.set()
        shutdown(threads, *args, **options)

    monkeypatch.setattr(ThreadPoolExecutor, "shutdown", tell_and_shut_down)
    begun = []

    def call(number: int) -> None:
        begun.append(number)
        if number == 0:
            raise StorageError("the storage is gone")
        told.wait()

    with pytest.raises(StorageError, match="is gone"):
        map_concurrently(call, range(1000))
    assert len(begun) < 20


@pytest.mark.parametrize(("seconds_of_work", "in_this_thread"), [(1, 20), (0, 1)])
def test_reads_switch_to_threads_when_they_block(seconds_of_work, in_this_thread, monkeypatch):
    passed, worked = itertools.count(), itertools.count(0, seconds_of_work)
    clocks = SimpleNamespace(monotonic=passed.__next__, thread_time=worked.__next__)
    monkeypatch.setattr(base, "time", clocks)
    found = read_many(lambda number: (number, threading.get_ident()), range(20))
    assert [number for number, _ in found] == list(range(20))
    assert [thread for _, thread in found].count(threading.get_ident()) == in_this_thread
