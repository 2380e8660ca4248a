"""Tests that restores into a directory match the expected data, and that failures leave nothing."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from bkctl.errors import DamagedBackupError, StorageError, UsageError
from bkctl.keys import KeyRange
from bkctl.maintain.fetch.download import FetchMethod, FetchSettings
from bkctl.maintain.fetch.progress import FetchProgress
from bkctl.mvcc.format.keys import decode_data_key
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.restore.directory.run import plan_restore, restore
from bkctl.restore.plan import RestoreRequest
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import parse_storage
from bkctl.store.db.database import Database
from examples.make_store import END_TS
from tests.conftest import SampleStore
from tests.support.inline_execution import inline
from tests.support.oracles import require_tool
from tests.support.real_stores import raw_backup
from tests.support.restore.directories import (
    CUTS,
    END,
    assert_as_of,
    chain,
    fingerprint,
    full,
    restored,
)
from tests.support.take_backup import backup, regions_from

STORES = ["mvcc-short", "mvcc-long"]


@pytest.fixture(scope="module")
def chain_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Return a function that returns a shared, read-only backup chain of a generated store."""

    @cache
    def made(name: str) -> Path:
        repository = tmp_path_factory.mktemp(name) / "repo"
        with inline():
            chain(name, repository)
        return repository

    return made


def keys_of(target: Path, family: str, *, is_raw: bool = False) -> list[bytes]:
    database = Database(target, target)
    try:
        records = database.scan(family, b"", b"\xff").take(1 << 30)
    finally:
        database.close()
    return [key[1:] if is_raw else decode_data_key(key[:-8]) for key, _ in records]


@pytest.mark.thorough
@pytest.mark.parametrize("name", STORES)
def test_a_full_backup_is_restored_exactly(name: str, tmp_path: Path) -> None:
    full(tmp_path / "repo", name)
    result = restored(tmp_path / "repo", tmp_path / "db")
    assert result.findings == ()
    assert_as_of(name, tmp_path / "db", END)


@pytest.mark.usefixtures("at_once")
@pytest.mark.thorough
@pytest.mark.parametrize("name", STORES)
def test_a_chain_is_restored_exactly_as_of_each_of_its_ends(
    name: str, chain_of: Callable[[str], Path], tmp_path: Path
) -> None:
    repository = chain_of(name)
    before = fingerprint(repository)
    for number, end_ts in enumerate(CUTS[1:], start=1):
        target = tmp_path / f"db-{end_ts}"
        result = restored(repository, target, at=end_ts)
        assert result.plan.end_ts == end_ts
        assert len(result.plan.chain) == number
        # Deletes have come along: the sums count no key that was deleted since.
        assert_as_of(name, target, end_ts)
    assert fingerprint(repository) == before


@pytest.mark.thorough
def test_the_backup_keeps_its_files_when_the_restored_store_is_rewritten(
    chain_of: Callable[[str], Path], tmp_path: Path
) -> None:
    ldb = require_tool("ldb")
    repository = chain_of("mvcc-short")
    before = fingerprint(repository)
    restored(repository, tmp_path / "db")
    subprocess.run(
        [ldb, f"--db={tmp_path / 'db'}", "--column_family=write", "compact"],
        capture_output=True,
        check=True,
    )
    assert_as_of("mvcc-short", tmp_path / "db", END)
    assert fingerprint(repository) == before


@pytest.mark.usefixtures("at_once")
@pytest.mark.thorough
def test_a_timestamp_between_backups_selects_the_newest_earlier_backup(
    chain_of: Callable[[str], Path], tmp_path: Path
) -> None:
    repository = chain_of("mvcc-short")
    plan = plan_restore(
        RestoreRequest(BackupChoice(parse_storage(str(repository)), at=END - 1), tmp_path / "db")
    )
    assert plan.end_ts == CUTS[2]
    assert not (tmp_path / "db").exists()


def test_a_real_raw_backup_is_restored_for_older_tools(tmp_path: Path) -> None:
    ldb = require_tool("ldb")
    real = tmp_path / "real"
    shutil.copytree(raw_backup(), real)
    before = fingerprint(real)
    restored(real, tmp_path / "db")
    told = subprocess.run([ldb, f"--db={tmp_path / 'db'}", "scan"], capture_output=True, check=True)
    assert len(told.stdout.splitlines()) == 1000
    assert fingerprint(real) == before


@pytest.mark.parametrize("edge", [0, 250, 1000])
def test_a_key_range_of_a_raw_backup_restores_only_its_keys(edge: int, tmp_path: Path) -> None:
    real = raw_backup()
    restored(real, tmp_path / "all")
    keys = keys_of(tmp_path / "all", "default", is_raw=True)
    start_key, end_key = keys[edge // 4], keys[min(999, edge + 100)]
    result = restored(real, tmp_path / "db", keys=KeyRange(start_key, end_key))
    assert result.plan.partial + result.plan.left_out > 0
    assert keys_of(tmp_path / "db", "default", is_raw=True) == [
        key for key in keys if start_key <= key < end_key
    ]


@pytest.mark.usefixtures("at_once")
@pytest.mark.thorough
@pytest.mark.parametrize("name", STORES)
def test_a_key_range_of_a_chain_applies_to_both_column_families(
    name: str, chain_of: Callable[[str], Path], tmp_path: Path
) -> None:
    repository = chain_of(name)
    restored(repository, tmp_path / "all")
    keys = sorted(set(keys_of(tmp_path / "all", "write")))
    start_key, end_key = keys[len(keys) // 3], keys[2 * len(keys) // 3]
    result = restored(repository, tmp_path / "db", keys=KeyRange(start_key, end_key))
    assert dict(result.counts)[FetchMethod.REWRITTEN] == result.plan.partial > 0
    assert result.plan.left_out > 0
    for family in ("write", "default"):
        assert keys_of(tmp_path / "db", family) == [
            key for key in keys_of(tmp_path / "all", family) if start_key <= key < end_key
        ]


@pytest.mark.thorough
def test_files_that_cannot_be_linked_are_copied(
    chain_of: Callable[[str], Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any, **__: Any) -> None:
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    repository = chain_of("mvcc-short")
    before = fingerprint(repository)
    monkeypatch.setattr(os, "link", refuse)
    result = restored(repository, tmp_path / "db", fetching=FetchSettings(jobs=3))
    assert dict(result.counts)[FetchMethod.FETCHED] == len(result.plan.files)
    assert_as_of("mvcc-short", tmp_path / "db", END)
    assert fingerprint(repository) == before
    sources = {inode for _, inode, _, _ in before.values()}
    assert not sources & {path.stat().st_ino for path in (tmp_path / "db").iterdir()}


def test_read_only_files_are_copied(
    sample_store: SampleStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sample_backup(sample_store, tmp_path / "repo")
    monkeypatch.setattr(os, "access", lambda path, mode: mode != os.W_OK)
    result = restored(tmp_path / "repo", tmp_path / "db")
    assert dict(result.counts)[FetchMethod.LINKED] == 0


def sample_backup(store: SampleStore, repository: Path) -> None:
    report = backup(
        store.path,
        repository,
        end_ts=END_TS,
        name="b",
        load_regions=regions_from(store.region_map),
    )
    assert report.status == "ok"
    assert report.files > 3


def damage_flip(path: Path) -> None:
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


def damage_cut(path: Path) -> None:
    os.truncate(path, path.stat().st_size - 1)


@pytest.mark.parametrize(
    ("damage", "told"),
    [
        (damage_flip, "SHA-256"),
        (damage_cut, "bytes, backupmeta says"),
        (Path.unlink, "is missing"),
    ],
)
def test_corruption_is_listed_and_nothing_is_left_behind(
    damage: Callable[[Path], None], told: str, sample_store: SampleStore, tmp_path: Path
) -> None:
    sample_backup(sample_store, tmp_path / "repo")
    victims = sorted((tmp_path / "repo" / "b").glob("*.sst"))[:2]
    for victim in victims:
        damage(victim)
    before = sorted(tmp_path.iterdir())
    result = restored(tmp_path / "repo", tmp_path / "deep" / "er" / "db")
    assert {finding.file for finding in result.findings} == {f"b/{path.name}" for path in victims}
    assert all(told in finding.what for finding in result.findings)
    assert sorted(tmp_path.iterdir()) == before


def test_an_unreadable_backupmeta_is_reported_as_corrupt(
    sample_store: SampleStore, tmp_path: Path
) -> None:
    sample_backup(sample_store, tmp_path / "repo")
    (tmp_path / "repo" / "b" / "backupmeta").write_bytes(b"\xff")
    result = restored(tmp_path / "repo", tmp_path / "db", name="b")
    assert [finding.file for finding in result.findings] == ["b/backupmeta"]
    assert not (tmp_path / "db").exists()


def test_a_modified_backupmeta_is_reported_as_corrupt(
    sample_store: SampleStore, tmp_path: Path
) -> None:
    sample_backup(sample_store, tmp_path / "repo")
    meta = tmp_path / "repo" / "b" / "backupmeta"
    meta.write_bytes(meta.read_bytes().replace(b"bkctl ", b"blctl "))
    with pytest.raises(DamagedBackupError, match="no complete backup; backup b is corrupt"):
        restored(tmp_path / "repo", tmp_path / "db")
    result = restored(tmp_path / "repo", tmp_path / "db", name="b")
    assert [finding.file for finding in result.findings] == ["b/backupmeta"]


def test_extra_files_in_a_backup_are_ignored(sample_store: SampleStore, tmp_path: Path) -> None:
    sample_backup(sample_store, tmp_path / "repo")
    (tmp_path / "repo" / "b" / "notes.txt").write_text("mine")
    assert restored(tmp_path / "repo", tmp_path / "db").findings == ()


@pytest.mark.parametrize("kind", ["zeros", "in its first block", "in its properties"])
def test_without_verification_a_file_that_cannot_be_ingested_is_still_reported(
    kind: str, sample_store: SampleStore, tmp_path: Path
) -> None:
    sample_backup(sample_store, tmp_path / "repo")
    victim = min((tmp_path / "repo" / "b").glob("*.sst"))
    content = bytearray(victim.read_bytes())
    if kind == "zeros":
        content = bytearray(len(content))
    else:
        content[20 if "first" in kind else -300] ^= 1
    victim.write_bytes(content)
    result = restored(tmp_path / "repo", tmp_path / "db", fetching=FetchSettings(verify=False))
    (finding,) = result.findings
    assert finding.file == f"b/{victim.name}"
    assert str(tmp_path) not in finding.what
    assert not list(tmp_path.glob("db*"))


def test_without_verifying_a_corrupt_file_is_accepted(tmp_path: Path) -> None:
    full(tmp_path / "repo")
    damage_flip(max((tmp_path / "repo" / "b").glob("*.sst")))
    assert (
        restored(tmp_path / "repo", tmp_path / "db", fetching=FetchSettings(verify=False)).findings
        == ()
    )


@pytest.mark.thorough
def test_an_empty_target_is_accepted_and_a_nonempty_one_is_refused(
    sample_store: SampleStore, tmp_path: Path
) -> None:
    sample_backup(sample_store, tmp_path / "repo")
    (tmp_path / "db").mkdir()
    assert restored(tmp_path / "repo", tmp_path / "db").findings == ()
    content = fingerprint(tmp_path / "db")
    with pytest.raises(UsageError, match="not an empty directory"):
        restored(tmp_path / "repo", tmp_path / "db")
    assert fingerprint(tmp_path / "db") == content
    (tmp_path / "file").touch()
    with pytest.raises(UsageError, match="not an empty directory"):
        restored(tmp_path / "repo", tmp_path / "file")


def test_a_target_in_the_repository_is_refused(sample_store: SampleStore, tmp_path: Path) -> None:
    sample_backup(sample_store, tmp_path / "repo")
    (tmp_path / "link").symlink_to(tmp_path / "repo")
    for target in (tmp_path / "repo" / "db", tmp_path / "link" / "db"):
        with pytest.raises(UsageError, match="inside the backup repository"):
            restored(tmp_path / "repo", target)


def test_a_target_filled_during_the_restore_is_left_unchanged(
    sample_store: SampleStore, tmp_path: Path
) -> None:
    sample_backup(sample_store, tmp_path / "repo")

    def fill(progress: FetchProgress) -> None:
        (tmp_path / "db").mkdir(exist_ok=True)
        (tmp_path / "db" / "mine").touch()

    with pytest.raises(StorageError, match="wrote to the target directory during the restore"):
        restore(
            RestoreRequest(BackupChoice(parse_storage(str(tmp_path / "repo"))), tmp_path / "db"),
            fill,
        )
    assert [path.name for path in (tmp_path / "db").iterdir()] == ["mine"]
    assert not list(tmp_path.glob("*bkctl-tmp*"))


@pytest.mark.parametrize("error", [KeyboardInterrupt, StorageError])
def test_an_aborted_restore_leaves_nothing_behind(
    error: type[BaseException], sample_store: SampleStore, tmp_path: Path
) -> None:
    sample_backup(sample_store, tmp_path / "repo")
    before = sorted(tmp_path.iterdir())

    def stop(progress: FetchProgress) -> None:
        assert list(tmp_path.glob("db.bkctl-tmp-*/files/*.sst"))
        raise error("stop")

    with pytest.raises(error):
        restore(
            RestoreRequest(BackupChoice(parse_storage(str(tmp_path / "repo"))), tmp_path / "db"),
            stop,
        )
    assert sorted(tmp_path.iterdir()) == before


def test_a_storage_failure_aborts_the_restore_and_leaves_nothing_behind(
    sample_store: SampleStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sample_backup(sample_store, tmp_path / "repo")
    monkeypatch.setattr(os, "access", lambda path, mode: not mode & os.W_OK)
    opened = LocalStorage.open

    def fail(self: LocalStorage, name: str) -> Any:
        if name.endswith(".sst"):
            raise StorageError(f"{name}: went away")
        return opened(self, name)

    monkeypatch.setattr(LocalStorage, "open", fail)
    with pytest.raises(StorageError, match="went away"):
        restored(tmp_path / "repo", tmp_path / "db")
    assert not list(tmp_path.glob("db*"))


def test_no_symbolic_link_of_a_backup_is_followed(
    sample_store: SampleStore, tmp_path: Path
) -> None:
    sample_backup(sample_store, tmp_path / "repo")
    victim = min((tmp_path / "repo" / "b").glob("*.sst"))
    shutil.move(victim, tmp_path / "elsewhere.sst")
    victim.symlink_to(tmp_path / "elsewhere.sst")
    with pytest.raises(StorageError, match="symbolic link"):
        restored(tmp_path / "repo", tmp_path / "db", fetching=FetchSettings(verify=False))


def test_progress_counts_all_files(sample_store: SampleStore, tmp_path: Path) -> None:
    sample_backup(sample_store, tmp_path / "repo")
    told: list[FetchProgress] = []
    restore(
        RestoreRequest(BackupChoice(parse_storage(str(tmp_path / "repo"))), tmp_path / "db"),
        told.append,
    )
    assert [progress.files for progress in told] == list(range(1, told[0].total_files + 1))
    assert told[-1].size == told[-1].total_size > 0
