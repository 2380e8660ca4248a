"""Test what the verdict admits and refuses, and the exit code that it derives."""

from __future__ import annotations

import pickle

import pytest

from bkctl.errors import DamagedBackupError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.verdict.decision import Use, Verdict
from bkctl.verdict.kinds import Flag, Kind, Overrule
from bkctl.verdict.notice import Notice, routine
from bkctl.verdict.outcome import DAMAGED, OK, PLANNED

A, B = (KeySet.of([KeyRange(key, key + b"\0")]) for key in (b"a", b"b"))
GAP = Notice(Kind.LOG_GAP, {"reason": "a gap"}, A)
FORGED = Notice(Kind.PLANTED_PLAINTEXT, {"backup": "b"})


def test_a_routine_message_changes_nothing():
    told = []
    verdict = Verdict(use=Use.OVERWRITE, tell=told.append)
    verdict.admit([routine("waiting {for} a lock")] * 2)
    assert (verdict.exit_code(), verdict.fields()) == (0, {})
    assert list(map(str, told)) == ["waiting {for} a lock"]


def test_a_notice_concerns_only_its_keys():
    (verdict := Verdict()).admit([GAP], B)
    assert verdict.exit_code() == 0
    with pytest.raises(UsageError, match=r"^a gap$"):
        verdict.admit([GAP], A | B)


def test_notices_with_one_sentence_keep_their_keys():
    (verdict := Verdict([Flag.ALLOW_GAPS])).admit([GAP, Notice(GAP.kind, GAP.values, B)])
    assert [each.keys for each in verdict.notices] == [A, B]
    assert verdict.fields() == {"doubts": ["a gap"]}


def test_a_refusal_names_the_options_for_all_of_its_notices():
    with pytest.raises(UsageError, match=r"a gap \(and 1 more\)") as refusal:
        Verdict().admit([GAP, FORGED])
    (advice,) = refusal.value.advice
    assert advice.values == {"allow_gaps": True, "overrule": [Overrule.FINDINGS]}


def test_no_option_reads_an_unknown_format():
    notice = Notice(Kind.UNKNOWN_FORMAT, {"backup": "b", "reason": "too new"})
    with pytest.raises(Kind.UNKNOWN_FORMAT.value.error) as refusal:
        Verdict([*Flag, *Overrule]).admit([GAP, notice])
    assert (refusal.value.exit_code, refusal.value.advice) == (2, ())


def test_only_the_named_kind_is_overruled():
    verdict = Verdict([Overrule.CHANGEFEED])
    with pytest.raises(DamagedBackupError, match=r"^wrong\. Use b$") as refusal:
        verdict.refuse(Overrule.FINDINGS, DamagedBackupError("wrong"), "Use b")
    assert refusal.value.advice[0].values == {"overrule": [Overrule.FINDINGS]}
    assert (verdict.fields(), verdict.exit_code()) == ({}, 0)
    for _ in range(2):
        verdict.refuse(Overrule.CHANGEFEED, UsageError("missed"), "Use --tidb")
    assert verdict.fields() == {"overruled": [{"kind": "changefeed", "reason": "missed"}]}
    assert verdict.finish() == verdict.finish(has_minority=True) == ("partial", 8)
    assert verdict.finish(PLANNED) == ("planned", 8)
    assert verdict.finish(DAMAGED) == ("damaged", 5)


def test_a_notice_can_come_from_a_worker():
    assert pickle.loads(pickle.dumps(GAP)) == GAP


@pytest.mark.parametrize(
    ("code", "status"), [(0, "ok"), (1, "failed"), (5, "failed"), (7, "partial"), (8, "partial")]
)
def test_only_exit_code_0_has_the_status_ok(code, status):
    assert Verdict().finish(OK.ending_with(code)) == (status, code)


def test_a_result_sets_the_outcome_without_a_notice():
    assert Verdict().finish() == ("ok", 0)
    assert Verdict().finish(has_minority=True) == ("partial", 7)
    (verdict := Verdict()).finish(is_partial=True, has_minority=True)
    assert verdict.exit_code() == 8
