from __future__ import annotations

import hashlib
import itertools
import threading
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from msgspec.structs import replace

from bkctl.codec.encryption.cipher import random_cipher
from bkctl.codec.proto import backup_pb2
from bkctl.errors import CorruptionError, StorageError, UsageError
from bkctl.repository.backup_dir import directory, stored_backup
from bkctl.repository.backup_dir.directory import BackupDir, BackupEntry, list_backups
from bkctl.repository.backup_dir.report import RangeCounts, Report
from bkctl.repository.backup_dir.stored_backup import StoredMeta
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta, encode_meta
from bkctl.repository.catalog.entries.claim import parse_claim
from bkctl.storage.local import LocalStorage
from bkctl.storage.noop import NoopStorage

FILES = ("1_1_1_x_1_default.sst", "1_1_1_x_1_write.sst")
REPORT = Report("n", "ok", "txn", 0, 7, 1, 1, RangeCounts(1, 1, 0, 0), 2, 2, 2, 0, 6, 0.5)


def meta_of(*names: str, size: int = 3) -> BackupMeta:
    files = (BackupFile(name, b"", b"", b"", 0, 7, 0, 1, 1, "write", size) for name in names)
    return BackupMeta(1, "", tuple(files), 0, 7)


def take_backup(backup_dir: BackupDir, scratch: Path) -> None:
    backup_dir.claim(b'{"pid": 1}')
    for name in FILES:
        path = scratch / name
        path.write_bytes(b"sst")
        backup_dir.save_file(name, path)
    backup_dir.publish(meta_of(*FILES), REPORT)


@pytest.fixture
def storage(tmp_path: Path) -> LocalStorage:
    return LocalStorage(tmp_path / "repository")


@pytest.fixture
def scratch(tmp_path: Path) -> Path:
    path = tmp_path / "scratch"
    path.mkdir()
    return path


def test_a_published_backup_is_complete_and_lists_its_contents(
    storage: LocalStorage, scratch: Path
) -> None:
    backup_dir = BackupDir(storage, "full")
    assert not backup_dir.is_complete()
    take_backup(backup_dir, scratch)
    assert backup_dir.is_complete()
    assert backup_dir.read_meta() == meta_of(*FILES)
    data = storage.read("full/backupmeta")
    digest = hashlib.sha256(data).digest()
    assert backup_dir.load_meta() == StoredMeta(meta_of(*FILES), digest)
    assert backup_dir.read_report() == replace(REPORT, backupmeta_sha256=digest)
    assert backup_dir.read_claim() == b'{"pid": 1}'
    with backup_dir.open_file(FILES[0]) as reader:
        assert reader.read_at(0, 9) == b"sst"
    assert [info.name for info in backup_dir.list_files()] == [
        "full/1_1_1_x_1_default.sst",
        "full/1_1_1_x_1_write.sst",
        "full/backup.lock",
        "full/backupmeta",
        "full/report.json",
    ]


def test_a_name_is_used_once(storage: LocalStorage, scratch: Path) -> None:
    backup_dir = BackupDir(storage, "full")
    backup_dir.claim(b"")
    with pytest.raises(UsageError, match=r"backup full is unfinished.*--name"):
        BackupDir(storage, "full").claim(b"")
    backup_dir.publish(meta_of(), REPORT)
    with pytest.raises(UsageError, match=r"backup full already exists.*--name"):
        BackupDir(storage, "full").claim(b"")
    assert backup_dir.read_claim() == b""


def test_a_backup_cannot_start_in_a_directory_with_other_files(storage: LocalStorage) -> None:
    storage.write("full/notes/x", b"")
    with pytest.raises(UsageError, match=r"\(such as full/notes/x\) but no backup\.lock.*--name"):
        BackupDir(storage, "full").claim(b"")
    assert [info.name for info in storage.list()] == ["full/notes/x"]


def test_a_backup_cannot_start_over_a_br_backup_without_a_lock(storage: LocalStorage) -> None:
    storage.write("full/backupmeta", b"")
    with pytest.raises(UsageError, match="already exists"):
        BackupDir(storage, "full").claim(b"")


def test_exactly_one_of_two_concurrent_runs_reserves_a_name(storage: LocalStorage) -> None:
    barrier = threading.Barrier(4)
    outcomes: list[str] = []

    def contend(info: bytes) -> None:
        barrier.wait()
        try:
            BackupDir(storage, "full").claim(info)
        except UsageError as e:
            outcomes.append("unfinished" if "unfinished" in str(e) else str(e))
        else:
            outcomes.append("claimed")

    threads = [threading.Thread(target=contend, args=(bytes([i]),)) for i in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(outcomes) == ["claimed", "unfinished", "unfinished", "unfinished"]


class Cut(BaseException):
    """Simulates a kill, as an exception that bkctl does not catch."""


class CutStorage(LocalStorage):
    """A storage that raises Cut before, or with `after` after, its modifying call number `at`."""

    def __init__(self, root: Path, at: int, after: bool) -> None:
        super().__init__(root)
        self._steps, self._at, self._after = itertools.count(1), at, after

    def _step(self, call: Callable[[], None]) -> None:
        is_last = next(self._steps) == self._at
        if is_last and not self._after:
            raise Cut
        call()
        if is_last:
            raise Cut

    def write(self, name: str, data: bytes) -> None:
        self._step(lambda: LocalStorage.write(self, name, data))

    def create(self, name: str, data: bytes) -> None:
        self._step(lambda: LocalStorage.create(self, name, data))

    def save_file(self, name: str, path: Path) -> None:
        self._step(lambda: LocalStorage.save_file(self, name, path))

    def delete_all(self, names: Iterable[str]) -> None:
        for name in names:
            self._step(partial(LocalStorage.delete_all, self, [name]))

    def discard_staging(self, backup_name: str) -> None:
        self._step(lambda: LocalStorage.discard_staging(self, backup_name))


def assert_whole_or_unfinished(root: Path) -> bool:
    """Return whether the backup `full` is published; if so, assert that all its files exist."""
    backup_dir = BackupDir(LocalStorage(root), "full")
    if not backup_dir.is_complete():
        with pytest.raises(UsageError, match=r"is unfinished|does not exist"):
            backup_dir.read_meta()
        return False
    for file in backup_dir.read_meta().files:
        with backup_dir.open_file(file.name) as reader:
            assert reader.size == file.size
    assert backup_dir.read_report() is not None
    return True


@pytest.mark.parametrize("after", [False, True])
def test_an_interrupted_run_leaves_no_backupmeta_with_files_missing(
    tmp_path: Path, scratch: Path, after: bool
) -> None:
    steps = 6
    outcomes = []
    for at in range(1, steps + 1):
        root = tmp_path / f"repository-{at}"
        with pytest.raises(Cut):
            take_backup(BackupDir(CutStorage(root, at, after), "full"), scratch)
        outcomes.append(assert_whole_or_unfinished(root))
    # Only what comes after the very last step leaves a backup.
    assert outcomes == [False] * (steps - 1) + [after]
    take_backup(BackupDir(CutStorage(tmp_path / "whole", steps + 1, after), "full"), scratch)
    assert assert_whole_or_unfinished(tmp_path / "whole")


@pytest.mark.parametrize("after", [False, True])
def test_an_interrupted_deletion_leaves_no_backupmeta_with_files_missing(
    tmp_path: Path, scratch: Path, after: bool
) -> None:
    # The mark, backupmeta, two files and the report, staging, the lock.
    for at in range(1, 8):
        root = tmp_path / f"repository-{at}"
        take_backup(BackupDir(LocalStorage(root), "full"), scratch)
        with pytest.raises(Cut):
            BackupDir(CutStorage(root, at, after), "full").delete()
        assert assert_whole_or_unfinished(root) == (at == 1 or (at == 2 and not after))
        storage = LocalStorage(root)
        claim = parse_claim(BackupDir(storage, "full").read_claim())
        whole, gone = at == 1 and not after, at == 7 and after
        assert (claim is None) == gone
        assert gone or (claim is not None and claim.is_deleted != whole)
        BackupDir(storage, "full").delete()
        assert storage.list_folders() == ()


def test_publishing_fails_if_a_file_is_missing_or_truncated(
    storage: LocalStorage, scratch: Path
) -> None:
    backup_dir = BackupDir(storage, "full")
    backup_dir.claim(b"")
    (scratch / "x").write_bytes(b"sst")
    backup_dir.save_file(FILES[0], scratch / "x")
    with pytest.raises(StorageError, match=f"full/{FILES[1]}: is missing"):
        backup_dir.publish(meta_of(*FILES), REPORT)
    with pytest.raises(StorageError, match=f"full/{FILES[0]}: has 3 bytes"):
        backup_dir.publish(meta_of(FILES[0], size=4), REPORT)
    with pytest.raises(CorruptionError, match="twice"):
        backup_dir.publish(meta_of(FILES[0], FILES[0]), REPORT)
    assert not backup_dir.is_complete()
    assert backup_dir.read_report() is None


def test_a_backup_is_published_only_once(storage: LocalStorage, scratch: Path) -> None:
    backup_dir = BackupDir(storage, "full")
    take_backup(backup_dir, scratch)
    with pytest.raises(StorageError, match="backupmeta: already exists"):
        backup_dir.publish(replace(meta_of(*FILES), cluster_id=2), REPORT)
    assert backup_dir.read_meta() == meta_of(*FILES)


def test_publishing_leaves_no_temporary_files(storage: LocalStorage, tmp_path: Path) -> None:
    backup_dir = BackupDir(storage, "full")
    backup_dir.claim(b"")
    (storage.staging_dir("full") / "left").write_bytes(b"")
    backup_dir.publish(meta_of(), REPORT)
    found = {path.name for path in (tmp_path / "repository" / "full").iterdir()}
    assert found == {"backup.lock", "report.json", "backupmeta"}


def test_a_failed_run_leaves_its_report_and_no_backup(storage: LocalStorage) -> None:
    backup_dir = BackupDir(storage, "full")
    backup_dir.claim(b"")
    failed = replace(REPORT, status="failed")
    backup_dir.write_report(failed)
    assert backup_dir.read_report() == failed
    assert not backup_dir.is_complete()


@pytest.mark.parametrize("name", ["backupmeta", "backup.lock", "report.json", "../x", "a/b", ""])
def test_a_file_cannot_be_saved_under_the_name_of_another_file(
    storage: LocalStorage, scratch: Path, name: str
) -> None:
    (scratch / "x").write_bytes(b"")
    with pytest.raises(StorageError):
        BackupDir(storage, "full").save_file(name, scratch / "x")
    assert (scratch / "x").exists()


@pytest.mark.parametrize("name", ["", "..", "a/b", ".hidden"])
def test_an_invalid_backup_name_is_rejected(storage: LocalStorage, name: str) -> None:
    with pytest.raises(UsageError, match="backup name"):
        BackupDir(storage, name)


def test_a_missing_backup_is_a_usage_error(storage: LocalStorage) -> None:
    backup_dir = BackupDir(storage, "full")
    with pytest.raises(UsageError, match="backup full does not exist"):
        backup_dir.read_meta()
    backup_dir.claim(b"")
    with pytest.raises(UsageError, match="backup full is unfinished"):
        backup_dir.read_meta()
    assert BackupDir(storage, "other").read_claim() is None


def test_corrupt_metadata_is_reported_with_its_location(storage: LocalStorage) -> None:
    backup_dir = BackupDir(storage, "full")
    storage.write("full/backupmeta", b"\xff\xff")
    storage.write("full/report.json", b"{")
    place = f"{storage.url}: backup full"
    with pytest.raises(CorruptionError, match=f"{place}: backupmeta: not a valid protobuf"):
        backup_dir.read_meta()
    with pytest.raises(CorruptionError, match=f"{place}: report.json: not readable as JSON"):
        backup_dir.read_report()


def test_index_objects_are_read_from_the_backup_directory(storage: LocalStorage) -> None:
    index = backup_pb2.MetaFile(meta_files=[backup_pb2.File(name="backupmeta.datafile.1")])
    message = backup_pb2.BackupMeta(version=1, file_index=index)
    storage.write("full/backupmeta", message.SerializeToString())
    with pytest.raises(CorruptionError, match=r"backupmeta\.datafile\.1.* is missing"):
        BackupDir(storage, "full").read_meta()
    node = backup_pb2.MetaFile(data_files=[backup_pb2.File(name="x.sst", cf="write", size=3)])
    storage.write("full/backupmeta.datafile.1", node.SerializeToString())
    assert [file.name for file in BackupDir(storage, "full").read_meta().files] == ["x.sst"]


def test_the_list_distinguishes_finished_and_unfinished_backups(
    storage: LocalStorage, scratch: Path
) -> None:
    take_backup(BackupDir(storage, "b-whole"), scratch)
    BackupDir(storage, "a-begun").claim(b"")
    storage.write("c-of-br/backupmeta", b"")
    storage.write("d-other/x", b"")
    storage.write("file-in-the-root", b"")
    storage.write(".hidden/backupmeta", b"")

    def modified(name: str) -> float:
        info = storage.stat(name)
        assert info is not None
        return info.modified

    assert list_backups(storage) == [
        BackupEntry("a-begun", False, modified("a-begun/backup.lock")),
        BackupEntry("b-whole", True, modified("b-whole/backupmeta")),
        BackupEntry("c-of-br", True, modified("c-of-br/backupmeta")),
        BackupEntry("d-other", False, 0.0),
    ]


def test_a_missing_repository_is_an_error(storage: LocalStorage) -> None:
    with pytest.raises(StorageError, match="repository: cannot be listed"):
        list_backups(storage)


def test_a_backup_to_a_discarding_storage_completes(scratch: Path) -> None:
    backup_dir = BackupDir(NoopStorage(), "full")
    take_backup(backup_dir, scratch)
    assert not backup_dir.is_complete()
    assert list(scratch.iterdir()) == []


class Retaining(LocalStorage):
    """A directory that records the steps of publishing, as if it had object lock."""

    retains = True

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.steps: list[str] = []

    def retain(self, name: str) -> None:
        self.steps.append(name)

    def create_retained(self, name: str, data: bytes) -> None:
        self.steps.append(f"create {name}")
        self.create(name, data)

    def discard_staging(self, folder: str) -> None:
        self.steps.append(f"discard {folder}")


@pytest.mark.parametrize("is_copy", [False, True])
def test_backupmeta_is_written_after_all_locks_and_checks(tmp_path: Path, is_copy: bool) -> None:
    storage = Retaining(tmp_path)
    backup_dir, meta = BackupDir(storage, "full"), meta_of(FILES[0])
    backup_dir.claim(b"{}")
    for name in FILES[0], "unused.sst", "tags.json", "checkpoints/1", "report.json":
        storage.write(f"full/{name}", b"sst")
    check = partial(storage.steps.append, "check")
    if is_copy:
        backup_dir.publish_copy(encode_meta(meta), check)
    else:
        report = backup_dir.publish(meta, REPORT, check)
        assert report.backupmeta_sha256 == hashlib.sha256(storage.read("full/backupmeta")).digest()
    assert backup_dir.read_meta() == meta
    assert storage.steps == [
        *("discard full", "check", f"full/{FILES[0]}", "check"),
        *("full/report.json", "create full/backupmeta"),
    ]


@pytest.mark.parametrize("is_copy", [False, True])
@pytest.mark.parametrize(("stored", "found"), [(None, "is missing"), (b"s", "has 1 bytes")])
def test_the_file_that_prevents_publishing_is_named(
    storage: LocalStorage, stored: bytes | None, found: str, is_copy: bool
) -> None:
    backup_dir, meta = BackupDir(storage, "full"), meta_of(FILES[0])
    backup_dir.claim(b"{}")
    if stored:
        storage.write(f"full/{FILES[0]}", stored)
    publish = partial(backup_dir.publish, meta, REPORT)
    if is_copy:
        publish = partial(backup_dir.publish_copy, encode_meta(meta), lambda: None)
    with pytest.raises(
        StorageError, match=f"{storage.url}.*full/{FILES[0]}: {found}.* 3 bytes.*another process"
    ):
        publish()
    assert not backup_dir.is_complete()


def test_corrupt_metadata_is_not_published_as_a_copy(storage: LocalStorage) -> None:
    with pytest.raises(CorruptionError, match="full: backupmeta to be written"):
        BackupDir(storage, "full").publish_copy(b"\xff\xff", lambda: None)


def test_only_unnamed_sst_files_are_leftovers(storage: LocalStorage, scratch: Path) -> None:
    take_backup(backup_dir := BackupDir(storage, "full"), scratch)
    before = {each.name for each in storage.list()}
    backup_dir.remove_unnamed(FILES[:1])
    assert before - {each.name for each in storage.list()} == {f"full/{FILES[1]}"}


def test_a_deletion_removes_the_claim_last(
    storage: LocalStorage, scratch: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    take_backup(backup_dir := BackupDir(storage, "full"), scratch)
    steps: list[object] = []
    monkeypatch.setattr(storage, "delete_all", lambda names: steps.append(sorted(names)))
    for method in "delete", "discard_staging", "remove_folder":
        monkeypatch.setattr(storage, method, steps.append)
    backup_dir.delete()
    others = [f"full/{name}" for name in (*FILES, "report.json")]
    assert steps == ["full/backupmeta", others, "full", "full/backup.lock", "full"]
    assert storage.read("full/backup.lock") == b'{"pid": 1, "deleted": true}'


@pytest.mark.parametrize("is_copy", [False, True])
def test_metadata_is_decoded_with_its_indexes_before_it_is_published(
    storage: LocalStorage, monkeypatch: pytest.MonkeyPatch, is_copy: bool
) -> None:
    backup_dir, cipher = BackupDir(storage, "full"), random_cipher()
    backup_dir.claim(b"{}")
    read_meta = mock.Mock(return_value=meta_of())
    monkeypatch.setattr(directory, "read_meta", read_meta)
    monkeypatch.setattr(storage, "meta_cipher", cipher)
    monkeypatch.setattr(stored_backup, "decrypt_meta", lambda stored, own: own is cipher and stored)
    if is_copy:
        backup_dir.publish_copy(b"encrypted", lambda: None)
    else:
        backup_dir.publish(meta_of(), REPORT)
    stored, where, open_index = read_meta.call_args.args
    assert (bool(stored), "to be written" in where, open_index) == (
        True,
        True,
        backup_dir.open_index,
    )
