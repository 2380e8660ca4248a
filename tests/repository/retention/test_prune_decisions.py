"""Tests each decision of a prune in a directory, with its reasons and figures."""

import os
import time
from unittest import mock

import pytest
from msgspec.structs import replace

from bkctl.errors import StorageError, UsageError
from bkctl.repository.catalog.checks import CheckRecords
from bkctl.repository.catalog.entries.summary import BackupState
from bkctl.repository.catalog.listing import read_catalog
from bkctl.repository.locking.liveness import is_store_backup_running
from bkctl.repository.retention import prune
from bkctl.repository.retention.policy import RetentionPolicy
from bkctl.repository.retention.prune import DirectoryKind, execute_plan, plan_prune
from bkctl.storage.base import DeniedError, NoSpaceError, ObjectInfo
from bkctl.storage.local import LocalStorage
from tests.repository.repositories import CONTENT, claim, publish, save
from tests.support.repository.filtered_backups import of_tables
from tests.support.repository.findings import ROWS, corrupt
from tests.support.repository.schedules import backup, ts

LAST, NOW, DAY = RetentionPolicy(last=1), time.time(), 86400


@pytest.fixture
def storage(tmp_path):
    own = LocalStorage(tmp_path / "root")
    for hour in 1, 2:
        publish(own, tmp_path, f"full{hour}", 0, ts(hour))
    return own


def decisions(storage, leftovers_after=DAY, now=NOW, **options):
    plan = plan_prune(storage, LAST, leftovers_after, now, **options)
    assert plan.url == storage.url
    return {each.name: each for each in plan.decisions}


def outcome(decision):
    return decision.kind, decision.is_kept, *decision.reasons


def deny(*_):
    raise DeniedError("permission denied")


def subject_of(storage, name):
    return read_catalog(storage).chains.look_up(name).subject


def test_decisions_count_the_files_and_bytes(storage):
    own = storage.list("full1")
    size = sum(each.size for each in own)
    storage.write("full1/notes.txt", b"mine")
    old, new = decisions(storage).values()
    assert outcome(old) == (DirectoryKind.BACKUP, False, "no rule keeps it")
    assert (old.objects, old.size, old.other_files, old.warning) == (5, size, 1, "")
    assert outcome(new) == (DirectoryKind.BACKUP, True, "last 1 of 1")
    assert (new.objects, new.size, new.other_files, new.warning) == (2, 2 * len(CONTENT), 0, "")
    storage.delete("full1/notes.txt")
    assert decisions(storage)["full1"].other_files == 0


def test_a_prune_needs_a_rule_and_a_repository(storage, tmp_path):
    with pytest.raises(UsageError, match="without a retention rule"):
        plan_prune(storage, RetentionPolicy(), DAY, NOW)
    with pytest.raises(UsageError, match="is a single backup"):
        plan_prune(LocalStorage(tmp_path / "root" / "full1"), LAST, DAY, NOW)


def test_a_prune_refuses_to_run_with_unreadable_findings(storage, monkeypatch):
    CheckRecords(storage).update(subject_of(storage, "full2"), [corrupt("a")])
    monkeypatch.setattr(CheckRecords, "_read", deny)
    with pytest.raises(StorageError, match=r"cannot prune.*permission denied"):
        decisions(storage)


def test_a_finding_keeps_the_intact_backup_and_warns(storage, tmp_path):
    publish(storage, tmp_path, "full0", 0, ts(0.5))
    CheckRecords(storage).update(subject_of(storage, "full2"), [corrupt("a")])
    oldest, old, new = decisions(storage).values()
    assert (oldest.is_kept, old.reasons) == (False, ("last 1 of 1, of the intact backups",))
    assert new.reasons == ("last 1 of 1", f"full2 is corrupt: {corrupt('a').message}")
    assert "cannot be restored" in new.warning


def test_backups_with_missing_files_take_no_place(storage, tmp_path):
    for hour in 3, 4:
        publish(storage, tmp_path, f"full{hour}", 0, ts(hour))
        storage.delete(f"full{hour}/1_1_1_0_1_write.sst")
    found = [(each.kind.value, each.is_kept) for each in decisions(storage).values()]
    assert found == [("backup", False), ("backup", True), ("damaged", True), ("damaged", True)]


def test_the_storage_can_keep_a_backup_and_with_it_its_base(storage, tmp_path, monkeypatch):
    def blocker(own, objects, now):
        assert (own, now) == (storage, NOW)
        return "locked" if objects[0].name.startswith(("incr", "left")) else ""

    publish(storage, tmp_path, "incr", ts(1), ts(1.5))
    claim(storage, "left", 0, ts(3))
    monkeypatch.setattr(prune, "deletion_blocker", blocker)
    for _ in range(2):
        found = decisions(storage, -DAY)
        assert [(*outcome(found[name])[1:],) for name in ("full1", "incr", "left")] == [
            (True, "incr depends on it"),
            (True, "locked"),
            (True, "locked"),
        ]
        CheckRecords(storage).update(subject_of(storage, "full1"), [ROWS])


def test_a_prune_is_limited_by_the_store_and_the_clock(storage):
    claim(storage, "left", 0, ts(3))
    storage.write("other/notes.txt", b"mine")
    found = decisions(storage, -DAY, store_id=4)
    assert {found[name].reasons for name in ("full1", "left")} == {("backup of another store",)}
    assert all(each.is_kept for each in found.values())
    plan = plan_prune(storage, LAST, DAY, NOW)
    assert [each.name for each in plan.of(DirectoryKind.OTHER)] == ["other"]
    assert prune.classify_unfinished(found["left"].backup) == (DirectoryKind.LEFTOVER, True, "")
    assert outcome(found["other"])[:2] == (DirectoryKind.OTHER, True)
    assert found["other"].reasons[0].startswith("not a backup")
    assert not decisions(storage, -DAY, store_id=1)["left"].is_kept
    assert decisions(storage, now=0)["full1"].reasons[0].startswith("ends in the future")


@pytest.mark.parametrize(
    ("extra", "leftovers_after", "age", "is_kept"),
    [
        ("a.sst", 100, 99, True),
        ("a.sst", 100, 100, False),
        ("parts/store-1.lock", 100, 599, True),
        ("parts/store-1.lock", 100, 600, False),
        ("parts/store-1.lock", 700, 699, True),
    ],
)
def test_an_unfinished_backup_keeps_its_base_until_it_is_too_old(
    storage, tmp_path, extra, leftovers_after, age, is_kept
):
    save(claim(storage, "left", ts(1), ts(3)), tmp_path, "1_1_1_0_1_write.sst")
    storage.write(f"left/{extra}", b"")
    now, objects = int(NOW), storage.list("left")
    for n, each in enumerate(objects := list(objects)):
        os.utime(tmp_path / "root" / each.name, (0, now - age - n))
    found = decisions(storage, leftovers_after, now)
    why = "can be resumed; will be pruned when it is older" if is_kept else "was not resumed"
    reason = f"started by {found['left'].backup.claimed_by}; {why}"
    assert outcome(found["left"]) == (DirectoryKind.LEFTOVER, is_kept, reason)
    assert found["full1"].is_kept is is_kept
    if is_kept:
        assert (found["left"].objects, found["left"].size) == (3, sum(e.size for e in objects))


def test_an_interrupted_deletion_is_finished(storage):
    claim(storage, "half", ts(1), ts(3))._mark_deleted("half/backup.lock")
    found = decisions(storage)
    assert outcome(found["half"]) == (
        DirectoryKind.HALF_DELETED,
        False,
        "its deletion was interrupted",
    )
    assert not found["full1"].is_kept


@pytest.mark.parametrize(
    ("name", "age", "is_running"),
    [("parts/store-1.lock", 599, True), ("parts/store-1.lock", 600, False), ("a.sst", 0, False)],
)
def test_a_recent_lock_shows_that_a_store_is_being_backed_up(name, age, is_running):
    for modified in 1000 - age, 1000 + age:
        objects = [ObjectInfo(f"left/{name}", 0, modified)]
        assert is_store_backup_running(objects, 1000) is is_running


@pytest.fixture
def catalog_of(storage, monkeypatch):
    """Return a function that makes a prune see some backups, which have no files."""

    def use(*backups):
        catalog = type(read_catalog(storage)).of(storage.url, backups)
        monkeypatch.setattr(prune, "read_catalog", lambda _, **options: catalog)
        monkeypatch.setattr(prune.RestoreChecks, "with_gaps", lambda *_: catalog)

    return use


@pytest.mark.parametrize(
    ("newer", "assume_dropped", "is_kept"),
    [("da", True, False), ("da", False, True), ("ec", True, True)],
)
def test_assume_dropped_applies_to_databases_of_the_newer_backup(
    storage, catalog_of, newer, assume_dropped, is_kept
):
    catalog_of(of_tables(1, "Db"), of_tables(2, newer))
    options = {"assume_dropped": True} if assume_dropped else {}
    assert decisions(storage, **options)["1"].is_kept is is_kept


def test_the_ddl_history_shows_dropped_tables_or_causes_a_warning(storage, catalog_of, monkeypatch):
    class History:
        def __init__(self, own, backups):
            assert (own, len(backups)) == (storage, 2)
            self.unreadable = {"2": "it is corrupt"}

        def was_dropped(self, table, newer):
            return (table.name, newer.name) == ("b", "2")

    catalog_of(of_tables(1, "db"), of_tables(2, "da"))
    monkeypatch.setattr(prune, "DropHistory", History)
    plan = plan_prune(storage, LAST, DAY, NOW)
    assert [each.name for each in plan.removals] == ["1"]
    assert plan.warnings == (
        "cannot read the DDL history of 2: it is corrupt. Older backups may be kept for dropped "
        "tables; verify this one, or add --assume-dropped",
    )


def test_an_encrypted_backup_causes_a_warning(storage, catalog_of):
    catalog_of(backup("1", None, 1, state=BackupState.ENCRYPTED, remark="encrypted"))
    assert decisions(storage)["1"].warning == "backup 1 cannot be pruned: it is encrypted"


def test_a_prune_removes_obsolete_records_and_keeps_those_of_renamed_backups(storage, tmp_path):
    records, rows = CheckRecords(storage), ROWS
    for name in "full1", "full2":
        records.update(subject_of(storage, name), [rows])
    (tmp_path / "root" / "full2").rename(tmp_path / "root" / "renamed")
    list(execute_plan(storage, plan_prune(storage, LAST, DAY, NOW), lambda: None))
    assert list(records.all_findings()) == [subject_of(storage, "renamed")]


@pytest.mark.parametrize("error", [DeniedError, NoSpaceError])
def test_temporary_files_are_discarded_only_where_bkctl_writes(storage, monkeypatch, error):
    plan, discarded = plan_prune(storage, LAST, DAY, NOW), []
    kept = plan.decisions[1]

    def other(name, kind=DirectoryKind.OTHER, objects=1, **facts):
        return replace(kept, backup=backup(name, None, 1, **facts), kind=kind, objects=objects)

    def discard(name):
        discarded.append(name)
        if name == "foreign":
            deny()

    log = other("log", DirectoryKind.BACKUP, state=BackupState.LOG)
    others = log, other("notes"), other("foreign", DirectoryKind.BACKUP), other("empty", objects=0)
    monkeypatch.setattr(storage, "discard_staging", discard)
    monkeypatch.setattr(CheckRecords, "remove_obsolete", mock.Mock(side_effect=error("refused")))
    checks = []
    plan = replace(plan, decisions=(*others, *plan.decisions))
    assert list(execute_plan(storage, plan, lambda: checks.append(1))) == [plan.decisions[-2]]
    assert (discarded, len(checks)) == (["full1", "", "foreign", "empty", "full2"], 2)


def test_each_kept_backup_is_checked_once_and_no_other(storage, tmp_path, monkeypatch):
    publish(storage, tmp_path, "full3", 0, ts(3))
    CheckRecords(storage).update(subject_of(storage, "full3"), [corrupt("a")])
    publish(storage, tmp_path, "full4", 0, ts(4))
    storage.delete("full4/1_1_1_0_1_write.sst")
    checked, with_gaps = [], prune.RestoreChecks.with_gaps

    def check(checks, backups):
        checked.extend(each.name for each in backups)
        return with_gaps(checks, backups)

    monkeypatch.setattr(prune.RestoreChecks, "with_gaps", check)
    decisions(storage)
    assert sorted(checked) == ["full2", "full3", "full4"]


def test_an_unfinished_backup_whose_files_have_just_gone_is_old(storage, catalog_of):
    claim(storage, "left", 0, ts(3))
    catalog_of(*read_catalog(storage).backups)
    storage.delete("left/backup.lock")
    assert not decisions(storage, 100, now=100)["left"].is_kept
