"""Reads the valid parts of corrupt Raft logs, and borrows entries from other logs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from bkctl.codec.proto import metapb_pb2
from bkctl.errors import CorruptionError
from bkctl.raft.raft_apply.apply import ApplyProgress
from bkctl.raft.raft_apply.log_position import LogPosition
from bkctl.raft.raft_apply.replica import Replica
from bkctl.raft.raft_apply.rescued_log import return_unusable_entries
from bkctl.raft.raft_log.borrowed import BorrowedLog
from bkctl.raft.raft_log.engine import PinnedRaftEngine
from bkctl.raft.raft_log.log import RaftLog
from bkctl.raft.raft_log.salvage import SalvagedLog, salvage_log
from tests.raft.raft_log.logs import add, indexes, make_log
from tests.raft.raft_log.writer import Batch, FileWriter

Salvage = Callable[[Path, dict[int, int]], SalvagedLog]


@pytest.fixture
def salvage() -> Iterator[Salvage]:
    with ExitStack() as stack:
        yield lambda folder, keep_from: salvage_log(
            stack.enter_context(PinnedRaftEngine([folder])), keep_from, folder
        )


@pytest.mark.parametrize("place", ["file header", "batch header", "entries"])
def test_a_region_is_complete_only_if_its_needed_entries_follow_the_gap(
    tmp_path: Path, salvage: Salvage, place: str
) -> None:
    file = make_log(tmp_path)[2]
    offset = {"file header": 3, "batch header": file.places[0], "entries": file.places[0] + 40}
    file.content[offset[place]] ^= 0xFF
    file.write()
    found = salvage(tmp_path, {1: 36, 2: 25, 3: 25})
    assert file.path.name in found.damage
    assert found.complete == {1}
    assert indexes(found.log, 1, 36, 50) == list(range(36, 50))
    assert found.log.last_index(2) == 29


def test_a_file_that_is_truncated_between_batches_is_a_gap(
    tmp_path: Path, salvage: Salvage
) -> None:
    file = make_log(tmp_path)[1]
    file.path.write_bytes(file.content[: file.places[1]])
    found = salvage(tmp_path, {1: 45, 2: 20, 3: 20})
    assert (found.complete, found.log.last_index(2)) == ({1}, 24)


def test_compacted_entries_that_are_still_on_disk_are_kept(
    tmp_path: Path, salvage: Salvage
) -> None:
    make_log(tmp_path)[-1].add(Batch().compact(1, 48).compact(2, 48)).write()
    found = salvage(tmp_path, {1: 20})
    assert (found.damage, found.log.first_index(1), found.log.first_index(2)) == ("", 20, 10)


def log_of(salvage: Salvage, folder: Path, *runs: tuple[int, int, int]) -> RaftLog:
    """Write runs of (first index, count, term) for Region 1; the last entry is uncommitted."""
    folder.mkdir()
    file = FileWriter(folder, 1)
    for run in runs:
        file.add(add(Batch(), 1, *run))
    file.write()
    return salvage(folder, {}).log


def test_a_newer_log_replaces_an_uncommitted_entry(tmp_path: Path, salvage: Salvage) -> None:
    own = log_of(salvage, tmp_path / "own", (6, 5, 5))
    other = log_of(salvage, tmp_path / "other", (8, 2, 5), (10, 3, 6))
    log = BorrowedLog(own, [other], {1: 6})
    assert [entry.term for entry in log.entries(1, 6, 13)] == [5, 5, 5, 5, 6, 6, 6]
    assert log.raft_local_state(1) == other.raft_local_state(1)
    assert BorrowedLog(other, [own], {1: 9}).lender(1) is None


@pytest.mark.parametrize(("term", "is_own"), [(5, True), (6, False)])
def test_a_failed_entry_is_an_error_only_if_the_own_log_has_it_too(
    tmp_path: Path, salvage: Salvage, term: int, is_own: bool
) -> None:
    own = log_of(salvage, tmp_path / "own", (6, 5, 5))
    other = log_of(salvage, tmp_path / "other", (8, 2, 5), (10, 3, term))
    replica = Replica(metapb_pb2.Region(id=1), 1, applied=9)
    position = LogPosition(9, 11, 12, term, term)
    progress = ApplyProgress(replica, position, trouble=CorruptionError("entry 10 failed"))
    return_unusable_entries(progress, BorrowedLog(own, [other], {1: 9}))
    assert (progress.trouble is not None) == is_own


@pytest.mark.parametrize("run", [(11, 5, 6), (7, 2, 6)], ids=["starts too late", "conflicts"])
def test_a_log_that_does_not_continue_the_committed_entries_is_not_borrowed(
    tmp_path: Path, salvage: Salvage, run: tuple[int, int, int]
) -> None:
    own = log_of(salvage, tmp_path / "own", (6, 5, 5))
    log = BorrowedLog(own, [log_of(salvage, tmp_path / "other", run)], {1: 6})
    assert (log.lender(1), log.last_index(1)) == (None, 10)


def test_a_region_is_removed_if_nothing_follows_its_clean_command(
    tmp_path: Path, salvage: Salvage
) -> None:
    make_log(tmp_path)[-1].add(Batch().clean(1).clean(2).put(2, b"R", b"")).write()
    log = salvage(tmp_path, {}).log
    assert [each for each in (1, 2, 3, 99) if log.is_removed(each)] == [1]
