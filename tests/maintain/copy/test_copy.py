"""Tests that a copied backup is identical to its source or absent, even after interruptions."""

from __future__ import annotations

import hashlib
import itertools
import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from bkctl.errors import CancelledError, StorageError, UsageError
from bkctl.maintain.copy import copy as copying
from bkctl.maintain.copy.copy import CopyResult, copy, plan_copy
from bkctl.maintain.copy.plan import CopyRequest
from bkctl.maintain.fetch.progress import FetchProgress
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.pins_tags import Marks, change_marks
from bkctl.repository.backup_dir.report import RangeCounts, Report
from bkctl.repository.backup_dir.sealed_claim import DELETED_FIELD
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta
from bkctl.repository.catalog.listing import read_catalog
from bkctl.storage.base import Storage
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import StorageSpec, parse_storage
from tests.repository.repositories import claim
from tests.support.soak import rounds

NAMES = ("full", "incr", "next")


def publish(
    storage: Storage, scratch: Path, name: str, window: tuple[int, int], store: int
) -> None:
    """A complete backup of two files."""
    backup_dir = claim(storage, name, *window, store)
    files = []
    for number, keys in enumerate(((b"", b"k"), (b"k", b""))):
        content = f"{name} {number}".encode() * 100
        (scratch / "file").write_bytes(content)
        backup_dir.save_file(f"{store}_1_1_{number}_1_write.sst", scratch / "file")
        files.append(
            BackupFile(
                f"{store}_1_1_{number}_1_write.sst",
                hashlib.sha256(content).digest(),
                *keys,
                *window,
                crc64xor=0,
                total_kvs=1,
                total_bytes=1,
                cf="write",
                size=len(content),
            )
        )
    size = sum(file.size for file in files)
    counts = RangeCounts(1, 1, 0, 0)
    report = Report(name, "ok", "txn", *window, store, 7, counts, 2, 2, 2, 0, size, 0.1)
    backup_dir.publish(BackupMeta(7, "", tuple(files), *window), report)


@pytest.fixture
def source(tmp_path: Path) -> Path:
    """Return a repository with a chain of three backups, an unfinished one, and one of store 2."""
    storage = LocalStorage(tmp_path / "source")
    for name, window in zip(NAMES, ((0, 10), (10, 20), (20, 30)), strict=True):
        publish(storage, tmp_path, name, window, 1)
    publish(storage, tmp_path, "other", (0, 15), 2)
    claim(storage, "unfinished", 30, 40)
    change_marks(storage, BackupDir(storage, "incr"), lambda marks: Marks(True, ("monthly",)))
    return tmp_path / "source"


@pytest.fixture
def target(tmp_path: Path) -> Path:
    return tmp_path / "target"


def asked(source: Path, target: Path, *names: str, **options: object) -> CopyRequest:
    return CopyRequest(parse_storage(str(source)), parse_storage(str(target)), names, **options)  # type: ignore[arg-type]


def states(result: CopyResult) -> dict[str, str]:
    return {backup.name: backup.state.value for backup in result.backups}


def tree(repository: Path) -> dict[str, bytes]:
    """Return the content of each file in a repository, by relative path."""
    files = (path for path in repository.rglob("*") if path.is_file())
    return {str(path.relative_to(repository)): path.read_bytes() for path in files}


def without(files: dict[str, bytes], *names: str) -> dict[str, bytes]:
    return {path: data for path, data in files.items() if not path.startswith(names)}


def test_a_repository_is_copied_byte_for_byte_and_then_has_nothing_to_copy(
    source: Path, target: Path
) -> None:
    (source / "full" / "stray.tmp").write_bytes(b"nobody's")
    assert set(states(plan_copy(asked(source, target))).values()) == {"planned"}
    assert not target.exists()
    assert set(states(copy(asked(source, target))).values()) == {"copied"}
    assert tree(target) == without(tree(source), "unfinished/", "full/stray.tmp")
    before = {path: path.stat().st_mtime_ns for path in target.rglob("*/*")}
    assert set(states(copy(asked(source, target))).values()) == {"present"}
    assert {path: path.stat().st_mtime_ns for path in target.rglob("*/*")} == before


def test_a_backup_is_copied_with_its_base_backups(source: Path, target: Path) -> None:
    assert states(copy(asked(source, target, "incr"))) == {"full": "copied", "incr": "copied"}
    latest = copy(asked(source, target, "latest", store_id=1))
    assert states(latest) == {"full": "present", "incr": "present", "next": "copied"}
    (marks,) = (
        each.marks for each in read_catalog(LocalStorage(target)).backups if each.marks.tags
    )
    assert marks == Marks(True, ("monthly",))
    assert states(copy(asked(source, target, store_id=2))) == {"other": "copied"}


class Cut(LocalStorage):
    """A storage whose writes fail from call number `left` on.

    With `is_done_first`, a failing write still takes effect.
    """

    left = 0
    is_done_first = False

    def _count(self, name: str) -> None:
        if "lock" not in name.split("/")[0]:
            Cut.left -= 1
        if Cut.left <= 0:
            raise StorageError("cut off")

    def save_file(self, name: str, path: Path) -> None:
        if self.is_done_first:
            super().save_file(name, path)
        self._count(name)
        if not self.is_done_first:
            super().save_file(name, path)

    def write(self, name: str, data: bytes) -> None:
        if self.is_done_first:
            super().write(name, data)
        self._count(name)
        if not self.is_done_first:
            super().write(name, data)

    def create(self, name: str, data: bytes) -> None:
        if self.is_done_first or "lock" in name.split("/")[0]:
            super().create(name, data)
        self._count(name)
        if not self.is_done_first and "lock" not in name.split("/")[0]:
            super().create(name, data)


@pytest.mark.thorough
@pytest.mark.parametrize("is_done_first", [False, True])
def test_a_copy_resumes_after_an_interruption_at_any_point(
    source: Path, tmp_path: Path, is_done_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Cut, "is_done_first", is_done_first)
    whole = without(tree(source), "unfinished/", "other/", "next/")
    for calls in itertools.count(1, rounds(3, soak=1)):
        target = tmp_path / f"target-{calls}"

        def opened(spec: StorageSpec, target: Path = target) -> Storage:
            return (Cut if spec.path == str(target) else LocalStorage)(Path(spec.path))

        with monkeypatch.context() as patch:
            patch.setattr(copying, "open_storage", opened)
            patch.setattr(Cut, "left", calls)
            try:
                copy(asked(source, target, "incr"))
                break
            except StorageError:
                pass
        there = tree(target)
        for name in ("full", "incr"):
            if f"{name}/backupmeta" in there:
                own = without(whole, *({"full/", "incr/"} - {f"{name}/"}))
                assert own.items() <= there.items()
        assert "full/backupmeta" in there or "incr/backupmeta" not in there
        copy(asked(source, target, "incr"))
        assert tree(target) == whole
    assert calls > 10


def test_files_of_an_earlier_copy_are_kept_if_they_are_valid(source: Path, target: Path) -> None:
    seen: list[int] = []
    with pytest.raises(CancelledError, match="the files copied so far are kept"):
        copy(
            asked(source, target, "full"),
            lambda progress: seen.append(progress.files),
            lambda: len(seen) > 1,
        )
    assert not (target / "full" / "backupmeta").exists()
    first, second = sorted((target / "full").glob("*.sst"))
    first.write_bytes(first.read_bytes()[::-1])
    inode = second.stat().st_ino
    (done,) = copy(asked(source, target, "full")).backups
    assert (done.state.value, done.kept) == ("copied", 1)
    assert second.stat().st_ino == inode
    assert tree(target / "full") == tree(source / "full")


def test_a_corrupt_backup_and_its_dependents_are_not_published(source: Path, target: Path) -> None:
    file = next((source / "incr").glob("*.sst"))
    file.write_bytes(file.read_bytes()[::-1])
    result = copy(asked(source, target))
    assert states(result) == {
        "full": "copied",
        "incr": "damaged",
        "next": "left out",
        "other": "copied",
    }
    (finding,) = next(each.findings for each in result.backups if each.findings)
    assert str(finding) == f"{file.name}: the file's SHA-256 does not match backupmeta"
    assert not result.is_whole
    assert sorted(path.parent.name for path in target.rglob("backupmeta")) == ["full", "other"]


def test_an_interrupted_deletion_in_the_target_does_not_block_the_copy(
    source: Path, target: Path
) -> None:
    copy(asked(source, target))
    storage = LocalStorage(target)
    lock = json.loads((target / "incr" / "backup.lock").read_bytes())
    storage.write("incr/backup.lock", json.dumps({**lock, DELETED_FIELD: True}).encode())
    storage.delete("incr/backupmeta")
    assert states(copy(asked(source, target)))["incr"] == "copied"
    assert tree(target) == without(tree(source), "unfinished/")


@pytest.mark.parametrize("files", [1, 3, 4])
def test_backups_pruned_during_the_copy_are_skipped_and_the_others_are_copied(
    source: Path, target: Path, files: int
) -> None:
    """`full` has two files, then it is the turn of `other`."""

    def prune(progress: FetchProgress) -> None:
        if progress.files == files:
            BackupDir(LocalStorage(source), "other").delete()

    result = copy(asked(source, target), prune)
    assert states(result) == {**dict.fromkeys(NAMES, "copied"), "other": "left out"}
    assert not (target / "other" / "backupmeta").exists()


def test_backups_without_a_base_are_skipped_by_default_and_refused_by_name(
    source: Path, target: Path
) -> None:
    BackupDir(LocalStorage(source), "full").delete()
    result = copy(asked(source, target))
    assert states(result) == {"other": "copied", "incr": "left out", "next": "left out"}
    with pytest.raises(UsageError, match="needs the base backup that ends at 10"):
        copy(asked(source, target, "next"))


@pytest.mark.parametrize("state", ["complete", "unfinished", "single"])
def test_different_data_of_the_same_name_in_the_target_is_left_unchanged(
    source: Path, target: Path, tmp_path: Path, state: str
) -> None:
    if state == "unfinished":
        claim(LocalStorage(target), "full", 0, 11)
    else:
        publish(LocalStorage(target), tmp_path, "full", (0, 9), 1)
    before = tree(target)
    place = target / "full" if state == "single" else target
    with pytest.raises(
        UsageError, match=r"differs from the backup|not a copy of the source|is a single"
    ):
        copy(asked(source, place))
    assert tree(target) == before


def test_a_backup_at_the_storage_root_is_copied_into_its_own_directory(
    source: Path, target: Path
) -> None:
    assert states(copy(asked(source / "full", target))) == {"full": "copied"}
    assert tree(target / "full") == tree(source / "full")


def test_invalid_sources_and_targets_are_refused(source: Path, target: Path) -> None:
    with pytest.raises(UsageError, match="cannot copy a repository to itself"):
        asked(source, source)
    with pytest.raises(UsageError, match="discards all data"):
        CopyRequest(parse_storage(str(source)), parse_storage("noop://"))
    with pytest.raises(StorageError):
        copy(asked(source / "nowhere", target))
    assert not target.exists()


def test_a_copy_with_missing_files_does_not_count_as_present(source: Path, target: Path) -> None:
    request = CopyRequest(parse_storage(str(source)), parse_storage(str(target)))
    assert copy(replace(request, names=("full",))).is_whole
    next((target / "full").glob("*.sst")).unlink()
    for result in (plan_copy(request), copy(request)):
        states = {each.name: each.state.value for each in result.backups}
        assert states.pop("full") == "left out"
        assert "1 of its 2 files are missing; remove it from the target" in result.backups[0].why
        assert not result.is_whole
    assert states == {"other": "copied", "incr": "left out", "next": "left out"}
