"""Test the output and exit codes of `bkctl delete`."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.storage.local import LocalStorage
from tests.repository.repositories import claim, publish
from tests.support.console import bkctl
from tests.support.repository.lock_holders import elsewhere
from tests.support.repository.schedules import ts


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    storage = LocalStorage(tmp_path / "repo")
    publish(storage, tmp_path, "full", 0, ts(1))
    publish(storage, tmp_path, "incr", ts(1), ts(2))
    claim(storage, "left", 0, ts(3))
    return tmp_path / "repo"


def there(repository: Path) -> set[str]:
    return {path.name for path in repository.iterdir()}


def test_a_dry_run_says_what_the_deletion_does(repository: Path) -> None:
    full = ("delete", "full", "--storage", repository, "--with-dependents")
    told = bkctl(*full, "--dry-run")
    assert (told.code, "would remove: 2 backups, " in told.stdout) == (0, True)
    planned = bkctl(*full, "--dry-run", "--json").document
    assert there(repository) == {"full", "incr", "left"}
    done = bkctl(*full, "--json")
    assert done.code == 0, done.stderr
    assert done.document["freed"] == planned["freed"]
    assert {e["name"]: e["reasons"] for e in done.document["backups"]} == {
        "full": ["named"],
        "incr": ["depends on full"],
    }
    assert there(repository) == {"left"}


def test_an_unfinished_backup_is_deleted_immediately(repository: Path) -> None:
    done = bkctl("delete", "left", "--storage", repository)
    assert (done.code, "removed: 0 backups, 1 leftover, " in done.stdout) == (0, True)
    assert there(repository) == {"full", "incr"}


def test_a_corrupt_backup_is_deleted_without_a_warning(repository: Path) -> None:
    (repository / "incr" / "backupmeta").write_bytes(b"\xff" * 9)
    done = bkctl("delete", "incr", "--storage", repository)
    assert (done.code, done.stderr) == (0, "")
    assert there(repository) == {"full", "left"}


def test_a_refusal_is_one_line_and_removes_nothing(repository: Path, tmp_path: Path) -> None:
    refused = bkctl("delete", "left", "full", "--storage", repository)
    assert (refused.code, refused.stderr.count("\n")) == (2, 1)
    assert (
        "depends on full. To delete dependent backups too, add --with-dependents" in refused.stderr
    )
    assert there(repository) == {"full", "incr", "left"}
    assert bkctl("delete", "--storage", repository).code == 2
    assert bkctl("delete", "x", "--storage", tmp_path / "nowhere").code == 1
    (repository / "bkctl.lock").write_bytes(elsewhere().encode())
    assert bkctl("delete", "incr", "--storage", repository).code == 6
    assert "incr" in there(repository)
