"""Reading a store spares its machine: the read limit, the priority and the page cache."""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs
from rocksdict import Options, Rdict

from bkctl.process import heartbeat
from bkctl.process.files import page_cache
from bkctl.process.host import priority
from bkctl.process.rate_limit import TokenBucket
from bkctl.process.workers.helper import Helper
from bkctl.repository.backup_dir.report import Report
from bkctl.store.datadir.layout import locate
from bkctl.store.datadir.priority import Priority
from bkctl.store.datadir.read_policy import UNRESTRICTED, begin_reading
from bkctl.store.datadir.snapshot_files import open_plain
from bkctl.store.db.database import Database
from bkctl.store.open_store import Source, SourceOptions
from bkctl.store.snapshot import snapshot
from tests.support.plain_readers import decode_report

PAGE = mmap.PAGESIZE
VALUES = 2000 * 1000
FAST = 1 << 40


@pytest.fixture
def store(tmp_path: Path) -> Path:
    db = Rdict(str(tmp_path / "db"), Options(raw_mode=True))
    values = random.Random(1)
    for number in range(2000):
        db[b"z%06d" % number] = values.randbytes(1000)
    db.flush()
    db.close()
    return tmp_path / "db"


@pytest.fixture
def live(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "is_open", lambda db_dir: True)
    monkeypatch.setattr(page_cache, "_drops_written", False)


@pytest.fixture
def charged(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    taken: list[int] = []
    monkeypatch.setattr(TokenBucket, "take", lambda self, nbytes, cancelled: taken.append(nbytes))
    return taken


def cached(path: Path) -> bytes | None:
    with path.open("rb") as file:
        return page_cache.cached_pages(file.fileno(), 0, path.stat().st_size)


def cache_some_pages(path: Path) -> bytes:
    """Leave only some pages of a file in the cache, and return which."""
    with path.open("rb", buffering=0) as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        if (pages := cached(path)) is None or 1 in pages:
            pytest.skip("this file system does not drop pages from the cache")
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        for page in (0, 1, 2, 50, 51, 200):
            os.pread(file.fileno(), PAGE, page * PAGE)
    pages = cached(path)
    assert pages is not None
    assert 0 < pages.count(1) < len(pages)
    return pages


def read_all(source: Source, *, with_rocksdb: bool) -> None:
    database = Database(source.db_dir, source.path)
    count = 0
    if with_rocksdb:
        scan = database.scan("default", b"z", b"{")
        while records := scan.take(100):
            count += len(records)
        del scan
    else:
        columns = database.scan_columns("default", b"z", b"{")
        while (batch := columns.take()) is not None:
            count += len(batch[0])
    database.close()
    assert count == 2000


@pytest.mark.parametrize("has_direct_reads", [True, False])
def test_sparing_reads_return_the_data_and_leave_the_cache_as_it_was(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_direct_reads: bool
) -> None:
    path, data = tmp_path / "file", random.Random(2).randbytes(300 * PAGE + 17)
    path.write_bytes(data)
    before = cache_some_pages(path)
    if not has_direct_reads:

        def refuse(*arguments: object) -> int:
            raise OSError(errno.EINVAL, "Invalid argument")

        monkeypatch.setattr(os, "preadv", refuse)
    with path.open("rb") as file:
        for offset in range(0, len(data) + 20_000, 9_999):
            found = page_cache.read_sparing(file.fileno(), 12_345, offset)
            assert found == data[offset : offset + 12_345]
    assert cached(path) == before


@pytest.mark.usefixtures("live")
@pytest.mark.parametrize("with_rocksdb", [True, False])
def test_reading_a_store_in_use_leaves_the_cache_as_it_was(store: Path, with_rocksdb: bool) -> None:
    (sst,) = store.glob("*.sst")
    if not page_cache.can_read_direct(sst):
        pytest.skip("this file system does not support O_DIRECT")
    before = cache_some_pages(sst)
    with Source(SourceOptions(store)) as source:
        read_all(source, with_rocksdb=with_rocksdb)
    assert cached(sst) == before


def test_a_stopped_store_is_read_without_restrictions(store: Path) -> None:
    with Source(SourceOptions(store)) as source:
        assert begin_reading(source.db_dir) is UNRESTRICTED


@pytest.mark.parametrize("with_rocksdb", [True, False])
def test_the_limit_counts_the_bytes_read(
    store: Path, charged: list[int], with_rocksdb: bool
) -> None:
    with Source(SourceOptions(store, read_limit=FAST)) as source:
        read_all(source, with_rocksdb=with_rocksdb)
        assert VALUES <= sum(charged) < 1.5 * VALUES
        assert begin_reading(source.without(()) / "titandb").policy.bytes_per_second == FAST


@pytest.mark.parametrize("is_live", [True, False])
def test_the_limit_counts_the_wal_but_does_not_delay_the_snapshot_of_a_store_in_use(
    store: Path, charged: list[int], monkeypatch: pytest.MonkeyPatch, is_live: bool
) -> None:
    db = Rdict(str(store), Options(raw_mode=True))
    db[b"y"] = bytes(50_000)
    monkeypatch.setattr(snapshot, "is_open", lambda db_dir: is_live)
    with snapshot.StoreSnapshot(locate(store, None), read_limit=FAST) as view:
        assert (charged == []) == is_live
        view.charge_logs()
        assert sum(charged) >= 50_000
    db.close()


def test_cancelling_ends_the_wait_for_the_limit(store: Path) -> None:
    with snapshot.StoreSnapshot(locate(store, None), None, lambda: True, read_limit=1) as view:
        (sst,) = view.db_dir.glob("*.sst")
        with open_plain(sst) as reader:
            assert len(reader.read_at(0, VALUES)) == VALUES


def _describe_process() -> Callable[[Any], Iterator[Any]]:
    def describe(db_dir: Path) -> Iterator[Any]:
        begin_reading(db_dir)
        threads = map(int, os.listdir("/proc/self/task"))
        yield {os.getpriority(os.PRIO_PROCESS, thread) for thread in threads}
        yield ctypes.CDLL(None).syscall(priority._IOPRIO_CALLS[os.uname().machine][1], 1, 0)
        yield os.sched_getscheduler(0)
        yield heartbeat.is_cancelled()

    return describe


@pytest.mark.parametrize(
    ("is_live", "choice", "is_low"),
    [(True, "auto", True), (True, "normal", False), (False, "auto", False), (False, "low", True)],
)
def test_only_child_processes_lower_their_priority(
    store: Path, monkeypatch: pytest.MonkeyPatch, is_live: bool, choice: str, is_low: bool
) -> None:
    monkeypatch.setattr(snapshot, "is_open", lambda db_dir: is_live)
    own = os.getpriority(os.PRIO_PROCESS, 0)
    helper = Helper(_describe_process, "test")
    with snapshot.StoreSnapshot(locate(store, None), priority=Priority(choice)) as view:
        begin_reading(view.db_dir)
        nice, io_priority, policy, is_cancelled = helper.ask(view.db_dir)
    helper.close()
    usual = os.sched_getscheduler(0)
    assert policy == (os.SCHED_BATCH if is_low and usual == os.SCHED_OTHER else usual)
    assert os.getpriority(os.PRIO_PROCESS, 0) == own
    assert nice == {max(own, priority.NICE) if is_low else own}
    assert not is_low or io_priority == 2 << 13 | 7 or io_priority >> 13 == 3
    assert not is_cancelled


def test_deleted_files_are_counted_as_held_back(store: Path) -> None:
    (sst,) = store.glob("*.sst")
    size = sst.stat().st_size
    with Source(SourceOptions(store)) as source:
        assert source.held_back_bytes() == 0
        sst.unlink()
        assert source.held_back_bytes() == size


def test_the_report_keeps_the_held_back_bytes_and_loads_without_them() -> None:
    report = Report("nightly", "ok", "txn", 0, 1)
    assert b"held_back_bytes" not in report.to_json()
    assert decode_report(report.to_json(), "report.json").held_back_bytes == 0
    stored = structs.replace(report, held_back_bytes=5).to_json()
    assert decode_report(stored, "report.json").held_back_bytes == 5
