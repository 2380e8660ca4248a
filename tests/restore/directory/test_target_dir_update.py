"""Tests that `restore --update` updates a restored directory, or refuses and
leaves it unchanged.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from bkctl.errors import StorageError, UsageError
from bkctl.keys import KeyRange
from bkctl.maintain.fetch.download import FetchMethod
from bkctl.maintain.fetch.progress import FetchProgress
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.restore.directory.manifest import RECORD_NAME
from bkctl.restore.directory.run import RestoreResult, restore
from bkctl.restore.plan import RestoreRequest
from bkctl.storage.url import parse_storage
from examples.make_store import END_TS, MID_TS, make_store, region_map_of
from tests.support.backup_schedule import store_shows
from tests.support.inline_execution import inline
from tests.support.oracles import require_tool
from tests.support.take_backup import backup, regions_from


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with a chain of two backups in `repo`, and the first restored in `db`.

    The repository also has another full backup, and a RawKV backup.
    """
    path = tmp_path_factory.mktemp("update")
    make_store(path / "store", 200, 7)
    load_regions = regions_from(region_map_of(path / "store"))
    with inline():
        for name, start_ts, end_ts in (("a", 0, MID_TS), ("b", MID_TS, END_TS), ("c", 0, END_TS)):
            times = {"start_ts": start_ts, "end_ts": end_ts}
            backup(path / "store", path / "repo", name=name, load_regions=load_regions, **times)
        raw = {"is_raw": True, "start_key": b"\xfe"}
        backup(path / "store", path / "repo", name="other", end_ts=END_TS, **raw)
        restore(RestoreRequest(BackupChoice(parse_storage(str(path / "repo")), "a"), path / "db"))
    return path


@pytest.fixture
def target(folder: Path, tmp_path: Path) -> Path:
    shutil.copytree(folder / "db", tmp_path / "db")
    return tmp_path / "db"


def updated(folder: Path, target: Path, name: str = "b", **options: Any) -> RestoreResult:
    storage = parse_storage(str(folder / "repo"))
    return restore(RestoreRequest(BackupChoice(storage, name), target, update=True, **options))


def listing(target: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in target.iterdir() if path.is_file()}


def put(target: Path) -> None:
    ldb = require_tool("ldb")
    subprocess.run([ldb, f"--db={target}", "put", "key", "value"], check=True, capture_output=True)


def cut_record(target: Path) -> None:
    os.truncate(target / RECORD_NAME, (target / RECORD_NAME).stat().st_size - 5)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("change", "told"),
    [
        (put, "was changed since it was restored"),
        (lambda target: (target / "notes").touch(), "'notes' is new"),
        (lambda target: min(target.glob("*.sst")).unlink(), "sst is missing"),
        (lambda target: (target / "CURRENT").write_text("MANIFEST-000006\n"), "different contents"),
        (lambda target: (target / RECORD_NAME).unlink(), "was not created by bkctl restore"),
        (lambda target: (target / RECORD_NAME).write_bytes(b"[]\n"), "is corrupt"),
        (cut_record, "is corrupt"),
    ],
)
def test_a_directory_that_was_changed_is_refused(
    change: Callable[[Path], None], told: str, folder: Path, target: Path
) -> None:
    change(target)
    before = listing(target)
    with pytest.raises(UsageError, match=told):
        updated(folder, target)
    assert listing(target) == before


@pytest.mark.parametrize(
    ("options", "told"),
    [
        (
            {"name": "other"},
            "holds backup a, which is from a different cluster, store or mode than other",
        ),
        ({"keys": KeyRange(b"t", b"")}, "different key range"),
    ],
)
def test_a_directory_that_holds_something_else_is_refused(
    options: dict[str, Any], told: str, folder: Path, target: Path
) -> None:
    before = listing(target)
    with pytest.raises(UsageError, match=told):
        updated(folder, target, **options)
    assert listing(target) == before


def test_a_directory_that_was_only_read_is_updated_but_not_to_an_older_backup(
    folder: Path, target: Path
) -> None:
    ldb = require_tool("ldb")
    subprocess.run([ldb, f"--db={target}", "scan"], check=True, capture_output=True)
    assert updated(folder, target).findings == ()
    with pytest.raises(UsageError, match="holds backup b, which ends later than a"):
        updated(folder, target, "a")
    before = listing(target)
    assert updated(folder, target).plan.is_held
    assert listing(target) == before
    assert [path.name for path in target.parent.iterdir()] == ["db"]


def test_another_backup_of_the_same_data_takes_its_place(folder: Path, target: Path) -> None:
    """A new chain begins now and then, and a backup may be taken anew under its name."""
    updated(folder, target, "c")
    assert store_shows(target) == store_shows(folder / "store", END_TS)
    repository = folder / "repo"
    (repository / "c").rename(repository / "kept")
    load_regions = regions_from(region_map_of(folder / "store"))
    backup(folder / "store", repository, name="c", load_regions=load_regions, end_ts=END_TS)
    assert not updated(folder, target, "c").plan.is_held
    assert updated(folder, target, "c").plan.is_held


def test_existing_files_are_reused_if_the_repository_is_remote(
    folder: Path, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bkctl.restore.directory.run._local_root", lambda spec: None)
    victim = min(target.glob("*.sst"))
    # Damage that changes no size: the hash finds it, and the file is fetched.
    victim.write_bytes(bytes(victim.stat().st_size))
    kept = len(list(target.glob("*.sst"))) - 1
    result = updated(folder, target)
    assert result.findings == ()
    assert dict(result.counts) == {
        FetchMethod.LINKED: 0,
        FetchMethod.REWRITTEN: 0,
        FetchMethod.KEPT: kept,
        FetchMethod.FETCHED: len(result.plan.files) - kept,
    }


def test_a_directory_written_to_during_the_update_is_not_replaced(
    folder: Path, target: Path
) -> None:
    request = RestoreRequest(
        BackupChoice(parse_storage(str(folder / "repo")), "b"), target, update=True
    )

    def write(progress: FetchProgress) -> None:
        (target / "mine").touch()

    with pytest.raises(StorageError, match="'mine' is new"):
        restore(request, write)
    assert (target / "mine").exists()
    assert [path.name for path in target.parent.iterdir()] == ["db"]


_OPEN = "import fcntl, sys; f = open(sys.argv[1], 'w'); fcntl.lockf(f, 2); print(); input()"


def test_a_directory_that_is_open_elsewhere_is_refused(folder: Path, target: Path) -> None:
    command = [sys.executable, "-c", _OPEN, str(target / "LOCK")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        with pytest.raises(UsageError, match="open in another process"):
            updated(folder, target)
        holder.communicate(b"\n")


def test_where_directories_cannot_be_exchanged_nothing_is_fetched(
    folder: Path, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bkctl.restore.directory.target_dir.can_exchange", lambda path: False)
    before = listing(target)
    with pytest.raises(UsageError, match="cannot exchange two directories"):
        updated(folder, target)
    assert listing(target) == before
    assert [path.name for path in target.parent.iterdir()] == ["db"]
