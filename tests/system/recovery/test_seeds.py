"""Runs a few seeds of the simulated unsafe recoveries and scale-ins."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.inline_execution import inline
from tests.support.soak import rounds
from tests.system.recovery.histories import play
from tests.system.recovery.trial import FAULT, SAVED, Result, results

pytestmark = pytest.mark.thorough


def _judged(seed: int, folder: Path, *, commands: bool) -> list[Result]:
    with inline():
        found = list(results(play(seed), seed, folder / str(seed), commands=commands))
    assert not [f"seed {seed}, {each}" for each in found if each.outcome == FAULT]
    return found


def test_backups_have_the_current_history_and_are_rarely_refused(tmp_path: Path) -> None:
    seeds = range(1, 1 + rounds(48, soak=1000))
    of_all_disks = {seed: _judged(seed, tmp_path, commands=False)[0] for seed in seeds}
    refused = {seed: str(each) for seed, each in of_all_disks.items() if each.outcome != SAVED}
    assert len(refused) <= len(seeds) // 20, refused


RARE_SHAPES = {
    "the old logs end in uncommitted writes": (347, 434, 634),
    "an old voter has not created the Region": (166,),
    "a removed peer had the highest ID": (180, 358, 776),
    "an old tombstone has the highest epoch": (129, 135, 470, 734),
}


@pytest.mark.parametrize("shape", RARE_SHAPES)
def test_rare_shapes_have_no_fault(tmp_path: Path, shape: str) -> None:
    assert all(_judged(seed, tmp_path, commands=False) for seed in RARE_SHAPES[shape])


@pytest.mark.parametrize("seed", [21, 22])
def test_the_backup_command_saves_what_was_judged_in_memory(tmp_path: Path, seed: int) -> None:
    assert any(each.outcome == SAVED for each in _judged(seed, tmp_path, commands=True))
