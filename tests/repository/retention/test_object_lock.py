"""Prune and delete keep backups that object lock protects, together with their base backups."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import pytest

from bkctl.errors import StorageError, UsageError
from bkctl.repository.backup_dir.directory import BackupDir, list_backups
from bkctl.repository.retention.delete import plan_deletion
from bkctl.repository.retention.policy import RetentionPolicy
from bkctl.repository.retention.prune import DirectoryKind, PrunePlan, execute_plan, plan_prune
from bkctl.storage.base import Storage
from bkctl.storage.url import open_storage, parse_storage
from tests.repository.repositories import claim, publish, save
from tests.storage.clouds import CLOUDS, Endpoints
from tests.storage.keeping import keeping
from tests.support.repository.schedules import ts

pytestmark = pytest.mark.xdist_group("object-stores")

DAY = 86400


@pytest.fixture(params=CLOUDS)
def storages(request: pytest.FixtureRequest, endpoints: Endpoints) -> Iterator[list[Storage]]:
    """Provide two storages for one bucket prefix, with and without 30 days of retention."""
    kind, prefix = str(request.param), uuid4().hex
    with ExitStack() as stack:
        url = stack.enter_context(keeping(kind, endpoints[kind]))
        yield [
            stack.enter_context(open_storage(parse_storage(url(prefix, options))))
            for options in ("&retain=30d", "")
        ]


def plan(storage: Storage, days: int = 0) -> PrunePlan:
    now = time.time() + days * DAY
    return plan_prune(storage, RetentionPolicy(last=1), 7 * 86400, now)


@pytest.mark.thorough
def test_protected_backups_stay_intact_and_the_others_are_deleted(
    storages: list[Storage], tmp_path: Path
) -> None:
    keeping_all, plain = storages
    publish(plain, tmp_path, "old", 0, ts(1))
    publish(plain, tmp_path, "full", 0, ts(2))
    publish(keeping_all, tmp_path, "incr", ts(2), ts(3))
    publish(plain, tmp_path, "new", 0, ts(9))
    planned = plan(plain)
    reasons = {decision.name: decision.reasons for decision in planned.decisions}
    day = time.strftime("%Y-%m-%dT%H", time.gmtime(time.time() + 30 * DAY + 5))[:10]
    (why,) = reasons["incr"]
    assert why.startswith(f"protected from deletion by the storage until {day}")
    assert reasons["full"] == ("incr depends on it",)
    assert [each.name for each in execute_plan(plain, planned, lambda: None)] == ["old"]
    with pytest.raises(
        UsageError, match=rf"incr is protected from .* until {day}.*nothing was deleted"
    ):
        plan_deletion(plain, ["full", "incr"], time.time())
    names = [entry.name for entry in list_backups(plain) if entry.complete]
    assert names == ["full", "incr", "new"]
    assert [decision.name for decision in plan(plain, days=31).removals] == ["incr", "full"]


def test_object_lock_protects_all_files_except_mutable_ones(
    storages: list[Storage], tmp_path: Path
) -> None:
    storage = storages[0]
    publish(storage, tmp_path, "full", 0, ts(2))
    backup_dir = BackupDir(storage, "full")
    kept = {
        info.name.removeprefix("full/")
        for info in backup_dir.list_files()
        if (found := storage.stat(info.name)) and found.kept_until > time.time() + 29 * DAY
    }
    ssts = {"1_1_1_0_1_write.sst", "1_1_1_1_1_write.sst"}
    assert kept == {"backupmeta", "report.json", *ssts}
    storage.create("full/tags.json", b"{}")
    storage.write("full/backup.lock", b"{}")
    storage.delete("full/tags.json")


def test_leftovers_of_an_interrupted_publication_are_reported(
    storages: list[Storage], tmp_path: Path
) -> None:
    storage = storages[0]
    backup_dir = claim(storage, "left", 0, ts(2))
    save(backup_dir, tmp_path, "1_1_1_1_1_write.sst")
    storage.retain("left/1_1_1_1_1_write.sst")
    (decision,) = plan(storage, days=8).of(DirectoryKind.LEFTOVER)
    if storage.url.startswith("s3"):  # where only a version is kept, and that goes by itself
        assert not decision.is_kept
        return
    assert decision.reasons[0].startswith("protected from deletion")
    with pytest.raises(StorageError, match=r"cannot be deleted .*wait until it ends"):
        backup_dir.delete()
