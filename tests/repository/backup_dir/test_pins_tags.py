"""A backup's pin and tags change atomically, and a corrupt file never unpins the backup."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from bkctl.errors import CorruptionError, UsageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.pins_tags import (
    MAX_TAGS,
    NO_MARKS,
    Marks,
    change_marks,
    check_tag,
    read_marks,
)
from bkctl.storage.local import LocalStorage


@pytest.fixture
def storage(tmp_path: Path) -> LocalStorage:
    return LocalStorage(tmp_path)


def add(tag: str) -> Marks:
    return Marks(False, (tag,))


def test_the_tags_file_exists_only_while_there_is_a_pin_or_tag(storage: LocalStorage) -> None:
    backup = BackupDir(storage, "b")
    assert read_marks(storage, backup) == NO_MARKS
    marks = Marks(True, ("audit", "monthly"))
    assert change_marks(storage, backup, lambda _: marks) == marks
    assert read_marks(storage, backup) == marks
    before = storage.read("b/tags.json")
    change_marks(storage, backup, lambda same: same)
    assert storage.read("b/tags.json") == before
    change_marks(storage, backup, lambda _: NO_MARKS)
    assert storage.stat("b/tags.json") is None


def test_no_concurrent_change_is_lost(storage: LocalStorage) -> None:
    backup = BackupDir(storage, "b")
    barrier = threading.Barrier(6)

    def tag(number: int) -> None:
        barrier.wait()
        change_marks(
            storage, backup, lambda marks: Marks(False, tuple(sorted({*marks.tags, str(number)})))
        )

    threads = [threading.Thread(target=tag, args=(number,)) for number in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert read_marks(storage, backup).tags == tuple("012345")


@pytest.mark.parametrize(
    "content",
    [
        *(b"", b"[]", b"{}", b'{"pinned": 1, "tags": []}', b'{"pinned": false, "tags": ["a b"]}'),
        b'{"pinned": false, "tags": ' + b"[" * 9000,
    ],
)
def test_an_unreadable_tags_file_counts_as_a_pin(storage: LocalStorage, content: bytes) -> None:
    backup = BackupDir(storage, "b")
    storage.write("b/tags.json", content)
    with pytest.raises(CorruptionError, match="is treated as pinned"):
        read_marks(storage, backup)
    changed = change_marks(storage, backup, lambda marks: Marks(marks.is_pinned, ("x",)))
    assert changed == read_marks(storage, backup) == Marks(True, ("x",))


@pytest.mark.parametrize("tag", ["", "a b", "a,b", "a\n", "x" * 65, "\x1b[1m"])
def test_invalid_tags_are_rejected(tag: str) -> None:
    with pytest.raises(UsageError, match="invalid tag"):
        check_tag(tag)


def test_the_number_of_tags_is_limited(storage: LocalStorage) -> None:
    many = Marks(False, tuple(map(str, range(MAX_TAGS + 1))))
    with pytest.raises(UsageError, match="more than 32 tags"):
        change_marks(storage, BackupDir(storage, "b"), lambda _: many)
