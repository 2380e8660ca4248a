"""Tests that a refusal is raised or recorded, and that a recorded one decides the exit code."""

from __future__ import annotations

import pytest

from bkctl.errors import DamagedBackupError, UsageError
from bkctl.repository.overrules import Overrule, Overrules
from bkctl.repository.read.gate import ReadGate


def test_only_the_named_kind_is_overruled():
    overrules = Overrules([Overrule.CHANGEFEED])
    with pytest.raises(DamagedBackupError, match=r"^wrong\. Use b\. .* --overrule findings$"):
        overrules.refuse(Overrule.FINDINGS, DamagedBackupError("wrong"), "Use b")
    assert (overrules.fields(), ReadGate(overrules).exit_code()) == ({}, 0)
    for _ in range(2):
        overrules.refuse(Overrule.CHANGEFEED, UsageError("missed"), "Use --tidb")
    assert overrules.fields() == {"overruled": [{"kind": "changefeed", "reason": "missed"}]}
    assert [ReadGate(overrules).exit_code(code) for code in (0, 1, 5, 7)] == [8, 1, 5, 8]
