"""Deleting backups by name never removes the base of a backup that is kept."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from bkctl.errors import RepositoryLockedError, UsageError
from bkctl.repository.catalog.listing import read_catalog
from bkctl.repository.retention.delete import plan_deletion
from bkctl.repository.retention.prune import PrunePlan, execute_plan
from bkctl.storage.local import LocalStorage
from tests.repository.repositories import claim, publish
from tests.support.repository.schedules import ts


@pytest.fixture
def storage(tmp_path: Path) -> LocalStorage:
    """Return a repository with a chain of three backups, and a separate full backup.

    The chain's fourth backup is unfinished.
    """
    opened = LocalStorage(tmp_path / "repo")
    publish(opened, tmp_path, "full", 0, ts(1))
    publish(opened, tmp_path, "one", ts(1), ts(2))
    publish(opened, tmp_path, "two", ts(2), ts(3))
    publish(opened, tmp_path, "other", 0, ts(9))
    claim(opened, "left", ts(3), ts(4))
    return opened


def plan(storage: LocalStorage, *names: str, with_dependents: bool = False) -> PrunePlan:
    return plan_deletion(storage, names, time.time(), with_dependents=with_dependents)


def going(planned: PrunePlan) -> dict[str, str]:
    return {decision.name: decision.reasons[0] for decision in planned.removals}


def test_a_backup_without_dependents_is_deleted(storage: LocalStorage) -> None:
    planned = plan(storage, "left", "other")
    assert going(planned) == {"left": "named", "other": "named"}
    assert [each.name for each in execute_plan(storage, planned, lambda: None)] == ["left", "other"]
    assert [backup.name for backup in read_catalog(storage).backups] == ["full", "one", "two"]
    assert storage.list_folders() == ("full", "one", "two")


def test_a_base_is_deleted_only_together_with_its_dependents(storage: LocalStorage) -> None:
    with pytest.raises(UsageError, match=r"one, two, left depend on full. .*--with-dependents"):
        plan(storage, "full")
    with pytest.raises(UsageError, match="left depends on two"):
        plan(storage, "full", "one", "two")
    named = plan(storage, "full", "one", "two", "left")
    assert going(named).keys() == {"full", "one", "two", "left"}
    assert going(plan(storage, "one", with_dependents=True)) == {
        "left": "depends on one",
        "two": "depends on one",
        "one": "named",
    }
    # Cut off anywhere, what is left has all that it builds on.
    assert [d.name for d in named.removals] == ["left", "two", "one", "full"]


def test_either_of_two_equivalent_bases_may_be_deleted(
    storage: LocalStorage, tmp_path: Path
) -> None:
    publish(storage, tmp_path, "merged", 0, ts(2))
    assert going(plan(storage, "merged")).keys() == {"merged"}
    assert going(plan(storage, "full", "one")).keys() == {"full", "one"}
    with pytest.raises(UsageError, match="two, left depend on merged"):
        plan(storage, "merged", "one")


def test_a_corrupt_backup_cannot_replace_a_deleted_base(
    storage: LocalStorage, tmp_path: Path
) -> None:
    publish(storage, tmp_path, "merged", 0, ts(2))
    storage.write("one/backupmeta", b"\xff" * 9)
    with pytest.raises(UsageError, match="depend on merged"):
        plan(storage, "merged")
    assert going(plan(storage, "one")) == {"one": "named"}


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("ful", "did you mean full"),
        ("latest", "Specify the backup by name"),
        ("notes", "not a backup written by bkctl or br"),
    ],
)
def test_invalid_deletions_are_rejected(storage: LocalStorage, name: str, message: str) -> None:
    storage.write("notes/readme", b"")
    with pytest.raises(UsageError, match=message):
        plan(storage, "other", name)


def test_a_backup_is_kept_while_a_per_store_backup_runs(storage: LocalStorage) -> None:
    storage.write("left/parts/store-4.lock", b"{}")
    with pytest.raises(
        RepositoryLockedError, match="left: one of its per-store backups is running"
    ):
        plan(storage, "left")
    later = plan_deletion(storage, ["left"], time.time() + 3600)
    assert going(later) == {"left": "named"}
