"""Tests which findings a verification records, and which it clears."""

import time
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec.structs import replace

from bkctl.keys import NO_KEYS
from bkctl.repository.catalog.checks import CheckRecords, FindingKind, OpenFinding
from bkctl.repository.catalog.listing import Catalog
from bkctl.storage.local import LocalStorage
from bkctl.verify.level import Level
from bkctl.verify.records import record_backup, record_comparisons
from bkctl.verify.result import CheckError, LogResult, PartRead, Verification
from tests.support.repository.findings import ROWS, corrupt, read_back
from tests.support.repository.schedules import backup

FULL = backup("full", None, 1, sha256=bytes(32))
STORE = OpenFinding(FindingKind.STORE, read_back("keys differ"))
LOG = OpenFinding(FindingKind.LOG, read_back("the log differs"))


@pytest.fixture
def records(tmp_path, monkeypatch):
    monkeypatch.setattr(time, "time", lambda: 99.0)
    return CheckRecords(LocalStorage(tmp_path))


def result(level=Level.SHA256, **more):
    return Verification("full", level, 1, 1, **more)


def after(records, before, found, summary=FULL):
    """Record a verification of a backup with the findings `before`; return findings and passes."""
    records.update(summary.subject, before)
    record_backup(records, replace(summary, findings=tuple(before)), found)
    return list(records.findings(summary.subject)), records.verified(summary.subject)


BY_LEVEL = [corrupt(each, level=each) for each in ("size", "sha256", "deep")]


@pytest.mark.parametrize("n", range(3))
def test_a_check_clears_the_findings_that_its_level_would_see(records, n):
    level = Level(BY_LEVEL[n].level)
    expected = [*BY_LEVEL[n + 1 :], ROWS], {level.value: 99.0}
    assert after(records, [*BY_LEVEL, ROWS], result(level)) == expected


def test_a_subset_clears_the_files_that_it_read_and_is_no_pass(records):
    found = result(Level.DEEP, part_read=PartRead("1/2", 1, frozenset({"deep"})))
    assert after(records, BY_LEVEL, found) == ([BY_LEVEL[1]], {})


@pytest.mark.parametrize("outcome", [{"errors": (CheckError("timeout"),)}, {"is_removed": True}])
def test_an_unfinished_check_clears_nothing(records, outcome):
    found = result(Level.ROWS, rows=SimpleNamespace(findings=0), **outcome)
    assert after(records, [*BY_LEVEL, ROWS], found) == ([*BY_LEVEL, ROWS], {})


def test_a_denied_file_is_recorded_until_a_check_reads_all_files(records):
    errors = CheckError("timeout"), CheckError("denied", is_denied=True)
    denied = OpenFinding(FindingKind.ACCESS, read_back("denied"), 99.0)
    assert after(records, [], result(errors=errors)) == ([denied], {})
    assert after(records, [], result(errors=errors[:1])) == ([denied], {})
    record_backup(records, replace(FULL, findings=(denied,)), result())
    assert records.findings(FULL.subject) == ()


def test_corrupt_files_replace_the_earlier_findings_about_files(records):
    found = result(to_record=(corrupt("b"),), damages=("b",), rows=SimpleNamespace(findings=0))
    assert after(records, [corrupt("a"), ROWS], found) == ([corrupt("b"), ROWS], {})


@pytest.mark.parametrize(("count", "level"), [(0, "rows"), (1200, "deep")])
def test_a_check_of_the_rows_replaces_only_its_own_finding(records, count, level):
    message = "rows, indexes or ID counters are inconsistent (findings: 1,200)"
    own = [OpenFinding(FindingKind.ROWS, read_back(message), 99.0)] * bool(count)
    found = result(Level.ROWS, rows=SimpleNamespace(findings=count))
    assert after(records, [ROWS, STORE], found) == ([*own, STORE], {level: 99.0})


@pytest.mark.parametrize("count", [0, 3])
def test_a_comparison_with_the_stores_replaces_only_its_own_finding(records, count):
    message = read_back("it differs from the stores (keys: 3)")
    own = [OpenFinding(FindingKind.STORE, message, 99.0)] * bool(count)
    found = result(differences=SimpleNamespace(total=count, since=None, keys=NO_KEYS))
    assert after(records, [ROWS, STORE], found) == ([ROWS, *own], {"sha256": 99.0})


@pytest.mark.parametrize(("cluster_id", "key_check"), [(7, ""), (7, "key"), (None, "")])
def test_a_comparison_of_replicas_is_recorded_for_the_cluster(records, cluster_id, key_check):
    replicas = mock.Mock()
    summary = backup("full", None, 1, cluster_id=cluster_id, key_check=key_check)
    after(records, [], result(replicas=replicas), summary)
    expected = mock.call(records, 7, hides_keys=bool(key_check))
    assert replicas.record.mock_calls == [expected] * bool(cluster_id)


def test_findings_under_a_former_name_are_taken_over(records):
    records.update("backup-old-00", [ROWS])
    renamed = replace(FULL, former_subjects=("backup-old-00",))
    assert after(records, [], result(), renamed)[0] == [ROWS]
    assert records.findings("backup-old-00") == ()


@pytest.mark.parametrize(
    ("later", "findings", "is_complete", "expected"),
    [
        ("full", (), True, []),
        ("full", (), False, [LOG.message]),
        ("full", ("key",), False, ["the log backup does not lead to its data from base"]),
        (None, ("key",), True, [LOG.message]),
    ],
)
def test_a_comparison_with_a_log_is_recorded_under_the_later_backup(
    records, later, findings, is_complete, expected
):
    records.update("backup-old-00", [LOG])
    known = replace(FULL, findings=(LOG,), former_subjects=("backup-old-00",))
    compared = SimpleNamespace(
        later=later,
        base="base",
        findings=findings,
        is_complete=is_complete,
        is_undecided=False,
        record=None,
    )
    found = result(log=LogResult(comparisons=(compared,)))
    record_comparisons(records, Catalog.of("", [known]), found)
    left = [each for own in records.all_findings().values() for each in own]
    assert [(each.kind, each.message) for each in left] == [
        (LOG.kind, read_back(e)) for e in expected
    ]
