"""What prune deletes, keeps and ignores, on every kind of storage."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from bkctl.backup.publish.resume import check_same_settings
from bkctl.errors import UsageError
from bkctl.repository.backup_dir.directory import BackupDir, list_backups
from bkctl.repository.retention.policy import RetentionPolicy
from bkctl.repository.retention.prune import DirectoryKind, PrunePlan, execute_plan, plan_prune
from bkctl.storage.base import Storage
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import open_storage, parse_storage
from tests.repository.repositories import CONTENT, claim, publish, save
from tests.storage.clouds import CLOUDS, Endpoints, url_of
from tests.support.repository.schedules import ts
from tests.support.soak import rounds

pytestmark = pytest.mark.xdist_group("object-stores")

WEEK = 7 * 86400
LAST = RetentionPolicy(last=1)


@pytest.fixture(params=["local", *CLOUDS])
def storage(
    request: pytest.FixtureRequest, endpoints: Endpoints, tmp_path: Path
) -> Iterator[Storage]:
    kind = str(request.param)
    url = str(tmp_path / "root")
    if kind != "local":
        url = url_of(kind, endpoints[kind], uuid4().hex)
    with open_storage(parse_storage(url)) as opened:
        yield opened


@pytest.fixture
def local(tmp_path: Path) -> LocalStorage:
    return LocalStorage(tmp_path / "root")


def prune(
    storage: Storage,
    policy: RetentionPolicy = LAST,
    leftovers_after: int = 7 * 86400,
    later: float = 0.0,
) -> PrunePlan:
    plan = plan_prune(storage, policy, leftovers_after, time.time() + later)
    done = list(execute_plan(storage, plan, lambda: None))
    assert done == list(plan.removals)
    return plan


def folders(storage: Storage) -> dict[str, bool]:
    return {entry.name: entry.complete for entry in list_backups(storage)}


@pytest.mark.thorough
def test_old_chains_are_deleted_entirely_and_the_newest_is_kept(
    storage: Storage, tmp_path: Path
) -> None:
    publish(storage, tmp_path, "full1", 0, ts(1))
    publish(storage, tmp_path, "incr1", ts(1), ts(2))
    publish(storage, tmp_path, "full2", 0, ts(3), files=20)
    publish(storage, tmp_path, "incr2", ts(3), ts(4))
    storage.write("notes/readme", b"not ours")
    storage.write("top", b"not ours")
    plan = prune(storage)
    assert folders(storage) == {"full2": True, "incr2": True, "notes": False}
    assert [d.name for d in plan.removals] == ["incr1", "full1"]
    for decision in plan.removals:
        assert decision.objects == 5
        assert decision.size > 2 * len(CONTENT)
    left = {info.name for info in storage.list()}
    assert {"notes/readme", "top"} <= left
    assert not any(name.startswith(("full1", "incr1")) for name in left)
    assert prune(storage).removals == ()
    assert {info.name for info in storage.list()} == left


@pytest.mark.thorough
def test_old_unfinished_backups_are_deleted(storage: Storage, tmp_path: Path) -> None:
    publish(storage, tmp_path, "full1", 0, ts(1))
    publish(storage, tmp_path, "full2", 0, ts(2))
    save(claim(storage, "left", ts(1), ts(3)), tmp_path, "1_1_1_0_1_write.sst")
    storage.write("left/checkpoint/x.json", b"{}")
    plan = prune(storage)
    (leftover,) = plan.of(DirectoryKind.LEFTOVER)
    assert (leftover.is_kept, leftover.objects) == (True, 3)
    assert "started by host h, pid 1; can be resumed" in leftover.reasons[0]
    # What it would build on if it were resumed waits with it.
    assert folders(storage) == {"full1": True, "full2": True, "left": False}
    prune(storage, later=WEEK + 60)
    assert folders(storage) == {"full2": True}


@pytest.mark.thorough
def test_a_half_deleted_backup_is_deleted_and_not_resumed(storage: Storage, tmp_path: Path) -> None:
    publish(storage, tmp_path, "full", 0, ts(1))
    publish(storage, tmp_path, "half", 0, ts(0))
    storage.write("half/backup.lock", json.dumps({"deleted": True}).encode())
    storage.delete("half/backupmeta")
    with pytest.raises(UsageError, match="half is being deleted; run bkctl prune to finish"):
        check_same_settings(BackupDir(storage, "half"), {})
    with pytest.raises(UsageError, match="unfinished"):
        BackupDir(storage, "half").claim(b"{}")
    plan = prune(storage)
    assert [decision.name for decision in plan.of(DirectoryKind.HALF_DELETED)] == ["half"]
    assert folders(storage) == {"full": True}


def test_a_deletion_marker_on_a_kept_backup_is_harmless(
    local: LocalStorage, tmp_path: Path
) -> None:
    publish(local, tmp_path, "full", 0, ts(1))
    local.write("full/backup.lock", json.dumps({"deleted": True}).encode())
    assert prune(local).removals == ()
    assert folders(local) == {"full": True}


@pytest.mark.parametrize("lock", [None, b"", b"not JSON", b"[]"])
def test_a_backup_of_another_program_is_deleted_like_ours(
    local: LocalStorage, tmp_path: Path, lock: bytes | None
) -> None:
    publish(local, tmp_path, "old", 0, ts(1))
    publish(local, tmp_path, "new", 0, ts(2))
    for name in ("old", "new"):
        local.delete(f"{name}/report.json")
        local.delete(f"{name}/backup.lock")
        if lock is not None:
            local.create(f"{name}/backup.lock", lock)
    prune(local)
    # The reports told the store; without them, the files' names do.
    assert folders(local) == {"new": True}


def test_a_corrupt_backup_is_kept_and_reported(local: LocalStorage, tmp_path: Path) -> None:
    publish(local, tmp_path, "full1", 0, ts(1))
    publish(local, tmp_path, "full2", 0, ts(2))
    local.write("full1/backupmeta", b"\xff" * 50)
    plan = prune(local)
    (damaged,) = plan.of(DirectoryKind.DAMAGED)
    assert (damaged.name, damaged.is_kept) == ("full1", True)
    assert "corrupt, never pruned" in damaged.reasons[0]
    assert folders(local) == {"full1": True, "full2": True}


@pytest.mark.parametrize("content", [None, CONTENT[:-1]])
def test_a_backup_with_missing_files_displaces_no_other(
    local: LocalStorage, tmp_path: Path, content: bytes | None
) -> None:
    """As a copy that was cut off does: the one before is the newest of which all is there."""
    for number in range(1, 5):
        publish(local, tmp_path, f"full{number}", 0, ts(number))
    for name in ("full3", "full4"):
        local.delete(file := f"{name}/1_1_1_0_1_write.sst")
        if content is not None:
            local.write(file, content)
    plan = prune(local)
    assert folders(local) == {"full2": True, "full3": True, "full4": True}
    why = "1 of its 2 files are missing" if content is None else "some are truncated"
    assert [why in each.reasons[0] for each in plan.of(DirectoryKind.DAMAGED)] == [True, True]


def test_temporary_files_are_deleted_only_from_backup_directories(
    local: LocalStorage, tmp_path: Path
) -> None:
    publish(local, tmp_path, "full", 0, ts(1))
    local.write("notes/readme", b"")
    root = tmp_path / "root"
    old, new = root / ".bkctl-tmp-old", root / ".bkctl-tmp-new"
    (root / "empty").mkdir()
    ours = [root / folder / ".bkctl-tmp-1" for folder in ("full", "empty")]
    theirs = root / "notes" / ".bkctl-tmp-1"
    for path in (old, new, *ours, theirs):
        path.write_bytes(b"")
    os.utime(old, (1, 1))
    prune(local)
    assert [path.exists() for path in (old, new, *ours, theirs)] == [
        *(False, True, False, False),
        True,
    ]
    assert not (root / "empty").exists()


def test_pruning_can_be_limited_to_one_store(local: LocalStorage, tmp_path: Path) -> None:
    for store_id in (1, 2):
        publish(local, tmp_path, f"old{store_id}", 0, ts(1), store_id=store_id)
        publish(local, tmp_path, f"new{store_id}", 0, ts(2), store_id=store_id)
        claim(local, f"left{store_id}", 0, ts(3), store_id)
    plan = plan_prune(local, LAST, 0, time.time() + 60, store_id=2)
    assert [decision.name for decision in plan.removals] == ["left2", "old2"]
    reasons = {decision.name: decision.reasons for decision in plan.decisions}
    assert reasons["old1"] == reasons["left1"] == ("backup of another store",)


def test_a_url_that_is_not_a_repository_is_rejected(local: LocalStorage, tmp_path: Path) -> None:
    publish(local, tmp_path, "full", 0, ts(1))
    inner = LocalStorage(tmp_path / "root" / "full")
    with pytest.raises(UsageError, match="is a single backup, not a repository"):
        plan_prune(inner, LAST, 0, time.time())
    with pytest.raises(UsageError, match="without a retention rule"):
        plan_prune(local, RetentionPolicy(), 0, time.time())


class Stopped(Exception):
    pass


@pytest.mark.thorough
@given(st.lists(st.tuples(st.booleans(), st.integers(1, 60)), max_size=8), st.integers(1, 3))
@settings(
    max_examples=rounds(6, soak=200), suppress_health_check=[HealthCheck.function_scoped_fixture]
)
def test_a_dry_run_reports_the_same_removals_as_the_real_run(
    tmp_path: Path, ends: list[tuple[bool, int]], last: int
) -> None:
    storage = LocalStorage(tmp_path / uuid4().hex)
    hour = 0
    storage.write("top", b"")
    for number, (is_full, hours) in enumerate(ends):
        start = 0 if is_full else ts(hour)
        hour += hours
        publish(storage, tmp_path, f"b{number}", start, ts(hour), files=1)
    policy = RetentionPolicy(last=last, daily=last)
    told = plan_prune(storage, policy, 0, time.time())
    again = plan_prune(storage, policy, 0, time.time())
    assert told == again
    before = folders(storage)
    done = prune(storage, policy)
    assert done == told
    assert before.keys() - folders(storage).keys() == {d.name for d in told.removals}
    assert prune(storage, policy).removals == ()


def test_a_failed_check_stops_the_prune(local: LocalStorage, tmp_path: Path) -> None:
    for number in range(1, 5):
        publish(local, tmp_path, f"b{number}", 0, ts(number))
    left = [2]

    def check() -> None:
        left[0] -= 1
        if left[0] < 0:
            raise Stopped

    plan = plan_prune(local, LAST, 0, time.time())
    with pytest.raises(Stopped):
        list(execute_plan(local, plan, check))
    assert folders(local) == {"b1": True, "b4": True}
