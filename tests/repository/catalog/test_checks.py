"""Tests how findings and passed checks are stored in a repository."""

import pytest
from msgspec.structs import replace

from bkctl.keys import KeyRange
from bkctl.repository.catalog.checks import (
    CheckRecords,
    FindingKind,
    OpenFinding,
    backup_subject,
    log_subject,
    replicas_subject,
    same_backupmeta,
)
from bkctl.storage.base import DeniedError, NoSpaceError
from bkctl.storage.local import LocalStorage
from tests.support.repository.findings import ROWS, corrupt, read_back

HASH = bytes(range(32))
FULL, OTHER = backup_subject("my-full", HASH), backup_subject("other", bytes(32))


@pytest.fixture
def storage(tmp_path):
    return LocalStorage(tmp_path)


@pytest.fixture
def records(storage):
    return CheckRecords(storage)


def stored(storage):
    return [each.name.removeprefix(".bkctl-checks/") for each in storage.list()]


def test_subjects_keep_their_stored_names():
    assert (FULL, log_subject(7, 9), replicas_subject(7)) == (
        "backup-my-full-0001020304050607",
        "log-7-9",
        "replicas-7",
    )
    others = backup_subject("re-named", HASH), OTHER, "log-7-0001020304050607"
    assert [same_backupmeta(FULL, each) for each in others] == [True, False, False]
    assert not same_backupmeta(backup_subject("a", b""), backup_subject("b", b""))


def test_an_update_keeps_earlier_findings_until_they_are_cleared(records, storage):
    records.update(FULL, [corrupt("a")])
    records.update(FULL, [corrupt("b"), ROWS])
    records.update(FULL, [corrupt("a", level="deep")])
    assert records.findings(FULL) == (corrupt("a", level="deep"), corrupt("b"), ROWS)
    records.update(FULL, (), [corrupt("b")])
    assert records.findings(FULL) == (corrupt("a", level="deep"), ROWS)
    records.update(FULL, (), records.findings(FULL))
    assert (records.findings(FULL), stored(storage)) == ((), [])


def test_findings_move_from_a_former_name(records, storage):
    records.update(OTHER, [corrupt("a")])
    records.update(FULL, (), former=[OTHER])
    assert (records.findings(FULL), stored(storage)) == ((corrupt("a"),), [f"{FULL}.findings"])


def test_all_findings_are_listed_except_those_of_skipped_backups(records):
    assert records.all_findings() == {}
    for subject in FULL, OTHER, "replicas-7":
        records.update(subject, [ROWS])
    records.add_pass("log-7-9", "size", 1)
    assert records.all_findings(["my-full"]) == {OTHER: (ROWS,), "replicas-7": (ROWS,)}
    assert records.verified_subjects() == {"log-7-9"}


def test_passes_are_kept_by_level(records):
    records.add_pass(FULL, "deep", 1.23456)
    records.add_pass(FULL, "size", 7)
    assert (records.verified(FULL), records.verified(OTHER)) == ({"deep": 1.235, "size": 7}, {})


@pytest.mark.parametrize("content", [b"", b"[1]", b"[" + b" " * (4 << 20) + b"]"], ids=len)
def test_an_invalid_record_is_a_finding_and_no_pass(records, storage, content):
    for suffix in "findings", "verified":
        storage.write(f".bkctl-checks/{FULL}.{suffix}", content)
    assert [each.kind for each in records.findings(FULL)] == [FindingKind.FILES]
    assert records.verified(FULL) == {}


def test_findings_that_cannot_be_read_are_an_error(records, storage, monkeypatch):
    records.update(FULL, [ROWS])
    records.add_pass(FULL, "deep", 1)

    def deny(*_):
        raise DeniedError("permission denied")

    monkeypatch.setattr(storage, "open", deny)
    with pytest.raises(DeniedError):
        records.all_findings()
    assert records.verified(FULL) == {}


def test_a_full_disk_still_records_corrupt_files(records, storage, monkeypatch):
    write = storage.write

    def only_empty(name, data):
        if data:
            raise NoSpaceError("the disk is full")
        write(name, data)

    monkeypatch.setattr(storage, "write", only_empty)
    with pytest.raises(NoSpaceError):
        records.update(FULL, [ROWS])
    records.update(FULL, [ROWS, corrupt("a")])
    assert [each.kind for each in records.findings(FULL)] == [FindingKind.FILES]


def test_nothing_is_recorded_in_a_single_backup(records, storage):
    storage.write("backupmeta", b"")
    records.update(FULL, [ROWS])
    records.add_pass(FULL, "deep", 1)
    assert stored(storage) == ["backupmeta"]


def test_only_the_records_of_removed_backups_are_obsolete(records, storage):
    for subject in FULL, OTHER, "log-7-9":
        records.update(subject, [ROWS])
    records.remove_obsolete({"my-full"})
    assert stored(storage) == [f"{FULL}.findings", "log-7-9.findings"]


@pytest.mark.parametrize("level", ["size", "deep"])
def test_too_many_findings_become_one_that_only_a_complete_check_clears(records, level):
    many = [corrupt(str(n), stores=(n % 2 + 1,)) for n in range(1, 32)]
    many.insert(0, replace(corrupt("first", level=level), message="x" * 600, found_at=3.0))
    records.update(FULL, many)
    assert records.findings(FULL) == (replace(many[0], message=read_back("x" * 500)), *many[1:])
    records.update(FULL, [ROWS, replace(many[1], keys=KeyRange(b"a", b"b"))])
    summary = OpenFinding(FindingKind.FILES, read_back(f"{'x' * 500} (and 32 more findings)"), 3.0)
    summary = replace(summary, level="deep" if level == "deep" else "sha256", stores=(1, 2))
    assert records.findings(FULL) == (summary, ROWS)


def test_a_repository_without_records_has_no_findings(tmp_path):
    assert CheckRecords(LocalStorage(tmp_path / "missing")).all_findings() == {}
