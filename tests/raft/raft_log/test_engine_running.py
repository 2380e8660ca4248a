"""Tests what opening the Raft Engine log of a running store reads, waits for and copies."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from bkctl.errors import CancelledError
from bkctl.process import heartbeat
from bkctl.raft.raft_log import engine
from bkctl.raft.raft_log.engine import PinnedRaftEngine
from bkctl.raft.raft_log.files.log_reads import LogReads
from bkctl.raft.raft_log.locate import EnginePlace
from bkctl.raft.raft_log.pin import pin_raft_log
from bkctl.store.datadir.read_policy import PolicyReader
from tests.raft.raft_log.logs import add, data, indexes, make_log
from tests.raft.raft_log.writer import Batch, FileWriter, entry
from tests.support.raft.recycling import During, recycle


class Counted(LogReads):
    """Counts the bytes that are read."""

    total = 0

    def pread(self, descriptor: int, length: int, offset: int) -> bytes:
        data = super().pread(descriptor, length, offset)
        self.total += len(data)
        return data


def on_charge(monkeypatch: pytest.MonkeyPatch, wait: Callable[[int], object]) -> None:
    monkeypatch.setattr(PolicyReader, "charge", lambda _, nbytes: wait(nbytes))


def busy_file(folder: Path, number: int, batches: int = 400) -> FileWriter:
    """Return a file with the entries of Region 1 from 1000 times its number on."""
    file = FileWriter(folder, number)
    for index in range(1000 * number, 1000 * number + batches):
        file.add(add(Batch(), 1, index, 1))
    return file


def rewrite_idle_regions(folder: Path) -> None:
    batch = Batch()
    for region_id in (1, 2, 3, 9):
        add(batch, region_id, 10, 10, last=20 if region_id == 9 else 49)
    FileWriter(folder, 1, "rewrite").add(batch).write()


def with_idle_region(folder: Path) -> None:
    """Write a log in which Region 9 is only in the oldest file, and has committed entry 19."""
    make_log(folder)[0].add(add(Batch(), 9, 10, 10, last=20)).write()


def test_snapshot_reads_only_the_writes_since_its_preparation(tmp_path: Path) -> None:
    file, place, reads = busy_file(tmp_path, 1), EnginePlace((tmp_path,)), Counted()
    # The stale batches of a recycled file start exactly where the written ones end.
    file.write(b"".join(add(Batch(), 7, 5, 1).encode(99) for _ in range(3)))
    with pin_raft_log(place, tmp_path, is_live=True, reads=reads, is_early=True) as pinned:
        file.add(add(Batch(), 1, 1400, 2)).write(bytes(2000))
        reads.total = 0
        pinned.renew()
        assert reads.total < len(file.content) / 5
        file.add(add(Batch(), 1, 1402, 1)).write(bytes(1000))
        assert pinned.read({}).last_index(1) == 1401


def test_idle_region_survives_the_recycling_of_a_file_that_was_read_ahead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine, "_ITEMS_AHEAD", 1)
    with_idle_region(tmp_path)
    with PinnedRaftEngine([tmp_path], copy_to=tmp_path) as pinned:
        pinned.read_ahead()
        recycle(tmp_path, 1, 5)
        log = pinned.read({1: 40, 2: 40, 3: 40, 9: 19}, {9: 5})
        # Region 4 is only in the new file, so the snapshot is still the first one.
        assert log.region_ids() == [1, 2, 3, 9]
        assert log.term_of(9, 19) == 5
        assert indexes(log, 1, 40, 50) == [*range(40, 50)]


def test_scan_continues_after_a_needed_entry_was_moved(tmp_path: Path) -> None:
    with_idle_region(tmp_path)
    # This would act at the next read of the second file after its header and its batches.
    reopening = During(2, 3, lambda: pytest.fail("the file is scanned twice"))
    with PinnedRaftEngine([tmp_path], copy_to=tmp_path, open_file=reopening) as pinned:
        pinned.read_ahead()
        rewrite_idle_regions(tmp_path)
        os.truncate(tmp_path / f"{1:016}.raftlog", 0)
        recycle(tmp_path, 1, 5)
        log = pinned.read({1: 40, 2: 40, 3: 40, 9: 15}, {9: 5})
        assert log.region_ids() == [1, 2, 3, 4, 9]
        assert indexes(log, 9, 16, 20) == [16, 17, 18, 19]
        assert indexes(log, 1, 40, 50) == [*range(40, 50)]


@pytest.mark.parametrize("term", [0, 5])
def test_applied_entries_are_not_copied(tmp_path: Path, term: int) -> None:
    make_log(tmp_path)
    with PinnedRaftEngine([tmp_path], copy_to=tmp_path) as pinned:
        log = pinned.read(dict.fromkeys((1, 2, 3), 48), dict.fromkeys((1, 2, 3), term))
        assert pinned._copy is not None
        assert pinned._copy.size == 3 * len(last_entry_alone())
        assert [log.term_of(2, index) for index in (47, 48, 49, 50)] == [None, 5, 5, None]
        assert indexes(log, 2, 49, 50) == [49]


def last_entry_alone() -> bytes:
    return Batch().entries(1, 49, [entry(49, 5, data(1, 49))]).encode()


def test_term_of_an_uncommitted_entry_comes_from_the_log(tmp_path: Path) -> None:
    make_log(tmp_path)
    with PinnedRaftEngine([tmp_path], copy_to=tmp_path) as pinned:
        assert pinned.read({1: 49}, {1: 6}).term_of(1, 49) == 5


@pytest.mark.parametrize(("is_live", "term"), [(True, 5), (False, None)])
def test_only_a_running_store_may_have_compacted_the_applied_entry(
    tmp_path: Path, is_live: bool, term: int | None
) -> None:
    FileWriter(tmp_path, 1, "rewrite").add(add(Batch(), 9, 10, 10)).write()
    FileWriter(tmp_path, 1).add(add(Batch(), 9, 20, 5).compact(9, 22)).write()
    with PinnedRaftEngine([tmp_path], copy_to=tmp_path if is_live else None) as pinned:
        assert pinned.read({9: 19}, {9: 5}).term_of(9, 19) == term


@pytest.mark.parametrize("is_live", [True, False])
def test_reads_count_against_the_read_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_live: bool
) -> None:
    charges: list[int] = []
    on_charge(monkeypatch, charges.append)
    size = busy_file(tmp_path, 1).write().stat().st_size
    with pin_raft_log(EnginePlace((tmp_path,)), tmp_path, is_live=is_live) as pinned:
        assert not charges
        pinned.read({1: 1399})
    assert size * (1 + is_live) <= sum(charges) < size * (2 + is_live)


def test_read_limit_yields_to_a_store_that_writes_faster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(number: int) -> None:
        content = busy_file(tmp_path, number).add(Batch().compact(1, 1000 * number + 400)).content
        with (tmp_path / f"{number:016}.raftlog").open("r+b") as out:
            out.write(content)

    def overwrite_all(nbytes: int) -> None:
        for path in sorted(tmp_path.glob("*.raftlog")):
            number = int(path.stem) + 3
            path.rename(tmp_path / f"{number:016}.raftlog")
            write(number)

    for number in (20, 21, 22):
        FileWriter(tmp_path, number).write()
        write(number)
    on_charge(monkeypatch, overwrite_all)
    with pin_raft_log(EnginePlace((tmp_path,)), tmp_path, is_live=True) as pinned:
        state = pinned.read({}).raft_local_state(1)
    assert state is not None
    assert state.last_index in range(25_399, 100_000, 3000)


def test_cancellation_ends_the_scan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_log(tmp_path)
    with pin_raft_log(EnginePlace((tmp_path,)), tmp_path, is_live=True) as pinned:
        monkeypatch.setattr(heartbeat, "is_cancelled", lambda: True)
        with pytest.raises(CancelledError):
            pinned.read({})


def test_no_file_of_the_store_stays_open(tmp_path: Path) -> None:
    make_log(tmp_path)
    with pin_raft_log(EnginePlace((tmp_path,)), tmp_path, is_live=True) as pinned:
        log = pinned.read({})
        targets = [os.path.realpath(path) for path in Path("/proc/self/fd").iterdir()]
        assert not [each for each in targets if each.startswith(str(tmp_path / "0"))]
        assert log.last_index(1) == 49
