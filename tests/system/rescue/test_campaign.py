"""Tests that a rescue keeps its guarantees in some rounds of the campaign."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.oracles import require_shared
from tests.support.soak import IS_SOAK, rounds

pytestmark = pytest.mark.thorough


def test_the_command_that_the_doctor_prints_keeps_every_guarantee() -> None:
    if IS_SOAK:
        require_shared()
    count = rounds(2, 100)
    options = ["--seeds", f"1-{count}", *([] if IS_SOAK else ["--sets", "txn-titan"])]
    done = subprocess.run(
        [sys.executable, "-m", "tests.system.rescue.campaign", "--jobs", "1", *options],
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        check=False,
    )
    played = [json.loads(line) for line in done.stdout.splitlines()]
    assert [each for each in played if each["violations"]] == []
    assert (done.returncode, len(played)) == (0, count), done.stderr
