"""Cross every kind of finding with every reading command, and follow each printed command.

An outcome such as `5>8` means that the command exits with 5, and the one that it prints with 8.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import NamedTuple

import pytest

from bkctl.verdict.decision import Verdict
from bkctl.verdict.kinds import Kind
from tests.verdict import faults
from tests.verdict.scene import AFTER, BEFORE, READERS, Rows, Scene

pytestmark = [pytest.mark.usefixtures("one_process"), pytest.mark.thorough]
SHOWING, OVERWRITING = ("get", "scan"), ("restore --as-new", "undo --apply")
HISTORIES = "changes", "undo", "undo --apply"
FIRST_REGION = {1: "new", 2: "old"}
WITHOUT_ROW_11 = AFTER | {11: "old"}


class Row(NamedTuple):
    """A fault, the kinds that its readers meet, and their outcomes.

    `codes` are those of the commands that show, deliver and overwrite data, and `rows` what they
    then have. `others` has the readers that differ; None means that one cannot read the source.
    """

    plant: Callable[[Scene], None]
    kinds: str
    codes: tuple[str, str, str]
    rows: Rows = AFTER
    others: dict[str, tuple[str, Rows] | None] = {}  # noqa: RUF012 - never changed
    has_gap: bool = False
    import_statuses: tuple[bytes, ...] = ()

    def expected(self, reader: str) -> tuple[str, Rows] | None:
        code = self.codes[0 if reader in SHOWING else 2 if reader in OVERWRITING else 1]
        if (found := self.others.get(reader, (code, self.rows))) is None:
            return None
        code, rows = found
        if reader in HISTORIES:  # These have only the changed rows.
            return code, {n: value for n, value in rows.items() if value != BEFORE[n]}
        return code, {n: rows[n] for n in rows if reader != "get" or n == 1}


HEALTHY, LEFT_OUT, SUSPECTED = ("0", "0", "0"), ("8", "8", "8"), ("8", "8", "5>8")
FORGED = "5>8", "5>8", "5>8"
# A history compares the backups that bkctl chooses, and a full backup needs no merge.
ONLY_BY_NAME = dict.fromkeys(HISTORIES, ("2", {})) | {"merge": None}
# A merged backup is as good as its chain, and keeps that chain's warnings.
MERGED = {"merge": ("0", AFTER)}
# The skipped backup ends after the time range.
EARLIER = dict.fromkeys(HISTORIES, ("0", AFTER))
NO_MERGE = {"merge": None}
# The only table has a gap, so the way out is an export.
LEFT_UNCHANGED = {"restore --as-new": ("2>2>8", {})}
ONLY_STORES = {each: None for each in READERS if each not in ("export", *HISTORIES)}

ROWS = (
    Row(faults.healthy, "", HEALTHY),
    Row(faults.wrong_data, "WRONG_DATA", ("8", "5>8", "5>8")),
    Row(faults.undecided_difference, "UNDECIDED_DIFFERENCE", SUSPECTED),
    Row(faults.chain_differed, "CHAIN_DIFFERED", SUSPECTED),
    Row(faults.unreadable_findings, "UNREADABLE_FINDINGS", SUSPECTED),
    Row(faults.no_quorum, "NO_QUORUM", ("7", "7", "7")),
    Row(faults.slow_clock, "SLOW_CLOCK", LEFT_OUT, others=MERGED | EARLIER),
    Row(
        faults.no_recovery_point,
        "MISSING_WRITES NO_RECOVERY_POINT",
        LEFT_OUT,
        others=MERGED | {"undo --apply": ("2>8", AFTER)},
    ),
    Row(
        faults.corrupt_file,
        "CHANGES_UNREADABLE",
        ("5>8", "5>8", "5>8"),
        FIRST_REGION,
        {"get": ("0", AFTER), "merge": ("5", {}), "restore --as-new": ("5>8", {})},
    ),
    Row(
        faults.missing_region,
        "NOT_IN_BACKUP CHANGES_UNREADABLE",
        ("3", "2>8", "2>8"),
        FIRST_REGION,
        {"get": ("0", AFTER), "merge": ("0", FIRST_REGION), "restore --as-new": ("2>8", {})}
        | dict.fromkeys(("restore --to", "restore --pd"), ("8", FIRST_REGION)),
        has_gap=True,
    ),
    Row(
        faults.unfinished_import,
        "UNFINISHED_LOAD CHANGES_UNSEEN",
        ("8", "8", "2>8"),
        others=MERGED
        | dict.fromkeys(("undo", "undo --apply"), ("8", {}))
        | {"restore --as-new": ("2>8", {})},
        import_statuses=(b"running",),
    ),
    Row(faults.not_adopted, "NOT_ADOPTED", SUSPECTED, others=ONLY_BY_NAME),
    Row(faults.planted_plaintext, "PLANTED_PLAINTEXT", FORGED, others=ONLY_BY_NAME),
    Row(faults.changed_since_adoption, "CHANGED_SINCE_ADOPTION", FORGED, others=ONLY_BY_NAME),
    Row(faults.lost_report, "LOST_REPORT", LEFT_OUT),
    Row(faults.newer_is_corrupt, "SKIPPED_CORRUPT", LEFT_OUT, others=EARLIER),
    Row(faults.newer_is_not_adopted, "SKIPPED_UNADOPTED", LEFT_OUT, others=EARLIER),
    Row(faults.newer_is_encrypted, "SKIPPED_ENCRYPTED", LEFT_OUT),
    Row(faults.newer_is_denied, "SKIPPED_UNREADABLE", LEFT_OUT),
    Row(faults.recent_clone, "SKIPPED_CLONE", LEFT_OUT),
    Row(
        faults.unknown_format,
        "UNKNOWN_FORMAT",
        ("2>0", "2>0", "2>0"),
        # An undo must read the newest backup, to see later writes.
        others={"changes": ("0", AFTER), "undo": ("2", {}), "undo --apply": ("2", {})},
    ),
    Row(faults.healthy_log, "", HEALTHY, others=NO_MERGE),
    Row(
        faults.log_lacks_a_write,
        "LOG_GAP",
        ("8", "2>8", "2>8"),
        WITHOUT_ROW_11,
        NO_MERGE
        | {"get": ("0", AFTER), "undo": ("2>8", {}), "undo --apply": ("2>8", {})}
        | LEFT_UNCHANGED,
    ),
    Row(
        faults.log_of_unknown_scope,
        "LOG_UNOBSERVED CHANGES_UNSEEN",
        ("8", "8", "2>8"),
        BEFORE,
        NO_MERGE | {"undo --apply": ("8", {})} | LEFT_UNCHANGED,
    ),
    Row(faults.log_with_a_sign, "LOG_SIGN", ("8", "8", "2>8"), others=NO_MERGE),
    Row(faults.log_after_missing_writes, "LOG_INCOMPLETE", LEFT_OUT, others=NO_MERGE),
    Row(faults.healthy_store, "", HEALTHY, others=ONLY_STORES),
    Row(
        faults.store_without_a_region,
        "NOT_IN_STORES NO_SAFE_POINT",
        ("", "3>8", "3>2>8"),
        FIRST_REGION,
        ONLY_STORES,
        has_gap=True,
    ),
)
# The kinds that need another scene or command, and the tests that have it.
ELSEWHERE = {
    Kind.ROUTINE: ("verdict.test_decision", "test_a_routine_message_changes_nothing"),
    Kind.ACCOUNT_INEXACT: (
        "export.test_accounts",
        "test_a_lost_require_locks_the_account",
    ),
    Kind.COPY_LACKS_FINDINGS: ("verdict.test_every_reader", "test_a_copy_that_lacks_findings"),
    Kind.NO_BASE: (
        "backup.incremental.test_start",
        "test_a_further_window_without_a_base_exits_with_8_and_its_advice_works",
    ),
    Kind.UNKNOWN_DDL: ("verdict.test_every_reader", "test_undo_suspects_unreadable_schemas"),
    Kind.UNKNOWN_DROPS: (
        "commands.restore.test_before_drop",
        "test_what_still_exists_may_have_been_dropped_later",
    ),
    Kind.UNKNOWN_IMPORTS: ("tidb.values.test_import_jobs", "test_corrupt_jobs_withhold_no_table"),
    Kind.STORES_WITHOUT_QUORUM: (
        "commands.history.test_notes",
        "test_store_without_a_quorum_sets_exit_code_7",
    ),
}


def test_every_kind_has_a_row():
    crossed = {Kind[name] for row in ROWS for name in row.kinds.split()}
    assert crossed | ELSEWHERE.keys() == set(Kind)
    for module, test in ELSEWHERE.values():
        assert callable(getattr(import_module(f"tests.{module}"), test))


@pytest.fixture
def met(monkeypatch) -> set[Kind]:
    """The kinds of the notices that reach any verdict."""
    kinds, check = set(), Verdict.check

    def recording(self, notices, *keys):
        notices = list(notices)
        kinds.update(each.kind for each in notices)
        check(self, notices, *keys)

    monkeypatch.setattr(Verdict, "check", recording)
    return kinds


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.plant.__name__)
def test_every_reader(row: Row, met, tmp_path, monkeypatch):
    row.plant(
        scene := Scene(
            tmp_path / "scene",
            monkeypatch,
            has_gap=row.has_gap,
            import_statuses=row.import_statuses,
        )
    )
    expected = {name: outcome for name in READERS if (outcome := row.expected(name))}
    found = {}
    for name in expected:
        with scene.afresh():
            found[name] = READERS[name](scene)
    assert found == expected
    assert met >= {Kind[name] for name in row.kinds.split()}
    assert row.kinds or not met


def test_a_copy_that_lacks_findings(met, tmp_path, monkeypatch):
    faults.unreadable_findings(scene := Scene(tmp_path, monkeypatch))
    assert scene.run("copy", scene.repo, tmp_path / "copy")[0] == "8"
    assert met == {Kind.COPY_LACKS_FINDINGS}


@pytest.mark.parametrize(("reader", "codes"), [("undo", "5>8"), ("undo --apply", "5>2>8")])
def test_undo_suspects_unreadable_schemas(met, tmp_path, monkeypatch, reader, codes):
    faults.corrupt_schemas(scene := Scene(tmp_path, monkeypatch))
    assert READERS[reader](scene)[0] == codes
    assert Kind.UNKNOWN_DDL in met
