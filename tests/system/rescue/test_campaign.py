"""Tests that a rescue keeps its guarantees in some rounds of the campaign."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.oracles import require_shared
from tests.support.soak import IS_SOAK, rounds

pytestmark = pytest.mark.thorough


def test_the_command_that_the_doctor_prints_keeps_every_guarantee() -> None:
    if IS_SOAK:
        require_shared()
    count = rounds(2, 100)
    assert (
        len(play("--seeds", f"1-{count}", *([] if IS_SOAK else ["--sets", "txn-titan"]))) == count
    )


def test_a_rescue_over_ssh_has_the_results_of_a_local_one() -> None:
    seeds = range(38, 38 + rounds(1, 10))
    first, *_ = play("--topology", "--sets", "txn-three", "--seeds", *map(str, seeds))
    assert [(each["kind"], each["how"]) for each in first["damages"]] == [
        ("raft-log", "delete-all")
    ]
    assert (first["exit"], first["saved"]) == (0, 1)


def play(*options: str) -> list[dict[str, Any]]:
    """Run the campaign, require that no round breaks a guarantee, and return the rounds."""
    done = subprocess.run(
        [sys.executable, "-m", "tests.system.rescue.campaign", "--jobs", "1", *options],
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        check=False,
    )
    played = [json.loads(line) for line in done.stdout.splitlines()]
    assert [each for each in played if each["violations"]] == []
    assert done.returncode == 0, done.stderr
    return played
