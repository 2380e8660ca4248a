"""Tests that a Raft log's files are opened as a consistent set."""

from __future__ import annotations

import os
import resource
from collections.abc import Callable
from pathlib import Path

import pytest

from bkctl.errors import AccessError, CorruptionError, OpenFileLimitError, SourceError
from bkctl.raft.raft_log.files.directory import LogFiles
from bkctl.raft.raft_log.files.log_file import FileId, PlainFile, Queue, parse_name
from tests.raft.raft_log.writer import FileWriter


def make(folder: Path, *numbers: int, suffix: str = "raftlog") -> None:
    for number in numbers:
        FileWriter(folder, number, suffix).write()


def opened(files: LogFiles) -> list[str]:
    return [file.path.name for file in files.files]


class Opening:
    """A file opener that calls `between` before it first opens the log file `number`."""

    def __init__(self, number: int, between: Callable[[], None]) -> None:
        self.number, self.between = number, between
        self.opened: list[PlainFile] = []
        self.done = False

    def __call__(self, path: Path) -> PlainFile:
        if not self.done and path.name.startswith(f"{self.number:016}"):
            self.done = True
            self.between()
        self.opened.append(PlainFile(path))
        return self.opened[-1]


def test_file_names_are_parsed() -> None:
    assert parse_name("0000000000000012.raftlog") == FileId(Queue.APPEND, 12)
    assert parse_name("0000000000000012.rewrite") == FileId(Queue.REWRITE, 12)
    for other in ("LOCK", "0000000000000012.raftlog.reserved", "12.raftlog", "swap"):
        assert parse_name(other) is None


def test_files_are_ordered_by_queue_then_by_number(tmp_path: Path) -> None:
    make(tmp_path, 9, 10, 11)
    make(tmp_path, 1, 2, suffix="rewrite")
    (tmp_path / "0000000000000012.raftlog.reserved").write_bytes(b"")
    (tmp_path / "LOCK").write_bytes(b"")
    with LogFiles([tmp_path], PlainFile) as files:
        assert opened(files) == [
            "0000000000000001.rewrite",
            "0000000000000002.rewrite",
            "0000000000000009.raftlog",
            "0000000000000010.raftlog",
            "0000000000000011.raftlog",
        ]
        assert [files.is_newest(file) for file in files.files] == [False, True, False, False, True]
        assert files.ignored == ()


def test_files_before_a_gap_in_the_numbers_are_skipped(tmp_path: Path) -> None:
    make(tmp_path, 1, 2, 5, 7, 8)
    make(tmp_path, 3, 5, suffix="rewrite")
    with LogFiles([tmp_path], PlainFile) as files:
        assert opened(files) == [
            "0000000000000005.rewrite",
            "0000000000000007.raftlog",
            "0000000000000008.raftlog",
        ]
        assert sorted(path.name for path in files.ignored) == [
            "0000000000000001.raftlog",
            "0000000000000002.raftlog",
            "0000000000000003.rewrite",
            "0000000000000005.raftlog",
        ]


def test_spill_directory_is_part_of_the_log(tmp_path: Path) -> None:
    spill = tmp_path / "spill"
    spill.mkdir()
    make(tmp_path, 1, 3)
    make(spill, 2, 4)
    with LogFiles([tmp_path, spill], PlainFile) as files:
        assert [file.id.number for file in files.files] == [1, 2, 3, 4]
    make(spill, 3)
    with pytest.raises(CorruptionError, match="has the same number"):
        LogFiles([tmp_path, spill], PlainFile)


@pytest.mark.parametrize("names", [[], ["0000000000000001.rewrite"]])
def test_a_log_without_files_is_reported(tmp_path: Path, names: list[str]) -> None:
    for name in names:
        (tmp_path / name).write_bytes(b"")
    with pytest.raises(CorruptionError, match=r"no \*\.raftlog file"):
        LogFiles([tmp_path], PlainFile)


def test_a_directory_that_cannot_be_read_is_reported(tmp_path: Path) -> None:
    with pytest.raises(SourceError, match=r"none: the Raft log directory cannot be read"):
        LogFiles([tmp_path / "none"], PlainFile)


def test_a_file_that_cannot_be_opened_is_reported(tmp_path: Path) -> None:
    make(tmp_path, 1, 2)

    def denied(path: Path) -> PlainFile:
        if path.name.startswith("0000000000000002"):
            raise PermissionError(13, "Permission denied")
        return PlainFile(path)

    before = os.listdir("/proc/self/fd")
    with pytest.raises(AccessError, match=r"0002\.raftlog: .* cannot be read .Permission denied"):
        LogFiles([tmp_path], denied)
    assert os.listdir("/proc/self/fd") == before


def test_files_are_reopened_if_one_is_purged_during_opening(tmp_path: Path) -> None:
    make(tmp_path, 1, 2, 3)
    opening = Opening(1, (tmp_path / "0000000000000001.raftlog").unlink)
    with LogFiles([tmp_path], opening) as files:
        assert [file.id.number for file in files.files] == [2, 3]


def test_files_are_reopened_if_an_opened_one_is_purged(tmp_path: Path) -> None:
    make(tmp_path, 1, 2, 3)
    opening = Opening(3, (tmp_path / "0000000000000001.raftlog").unlink)
    with LogFiles([tmp_path], opening) as files:
        assert [file.id.number for file in files.files] == [2, 3]
        assert len(opening.opened) == 5
    assert all(reader.fileno() < 0 for reader in opening.opened)


def test_files_are_reopened_if_one_is_recycled_during_opening(tmp_path: Path) -> None:
    make(tmp_path, 1, 2, 3)

    def recycle() -> None:
        (tmp_path / "0000000000000001.raftlog").rename(tmp_path / "0000000000000004.raftlog")

    with LogFiles([tmp_path], Opening(2, recycle)) as files:
        assert [file.id.number for file in files.files] == [2, 3, 4]


def test_files_are_reopened_if_one_is_replaced_during_opening(tmp_path: Path) -> None:
    make(tmp_path, 1, 2)

    def replace() -> None:
        (tmp_path / "0000000000000001.raftlog").unlink()
        make(tmp_path, 1)

    opening = Opening(2, replace)
    with LogFiles([tmp_path], opening) as files:
        assert [file.id.number for file in files.files] == [1, 2]
        assert not files.is_recycled(files.files[0])


def test_file_created_during_opening_may_be_omitted(tmp_path: Path) -> None:
    make(tmp_path, 1, 2)
    opening = Opening(2, lambda: make(tmp_path, 3))
    with LogFiles([tmp_path], opening) as files:
        assert [file.id.number for file in files.files] == [1, 2]
        assert len(opening.opened) == 2


def test_gap_in_file_numbers_is_confirmed_by_a_second_listing(tmp_path: Path) -> None:
    make(tmp_path, 1, 3)
    with LogFiles([tmp_path], Opening(3, lambda: make(tmp_path, 2))) as files:
        assert [file.id.number for file in files.files] == [1, 2, 3]


def test_opening_fails_if_the_files_keep_changing(tmp_path: Path) -> None:
    make(tmp_path, 1, 2)
    count = 0

    def replacing(path: Path) -> PlainFile:
        nonlocal count
        count += 1
        reader = PlainFile(path)
        path.unlink()
        path.write_bytes(b"")
        return reader

    with pytest.raises(SourceError, match="changed the Raft log's files 200 times"):
        LogFiles([tmp_path], replacing)
    assert count == 400


def test_renamed_file_counts_as_recycled(tmp_path: Path) -> None:
    make(tmp_path, 1, 2)
    make(tmp_path, 1, 2, suffix="rewrite")
    with LogFiles([tmp_path], PlainFile) as files:
        for file in files.files:
            assert not files.is_recycled(file)
        (tmp_path / "0000000000000001.raftlog").rename(tmp_path / "0000000000000003.raftlog")
        (tmp_path / "0000000000000001.rewrite").unlink()
        assert [files.is_recycled(file) for file in files.files] == [False, False, True, False]


def test_exceeding_the_open_file_limit_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make(tmp_path, 1)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (200, 200))
    with pytest.raises(
        OpenFileLimitError, match=r"Raft log files must be kept open, but .* is 200"
    ):
        LogFiles([tmp_path], PlainFile)
