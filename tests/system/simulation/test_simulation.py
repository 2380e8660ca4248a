"""Runs a few random store simulations, and checks that the backups match the store."""

from __future__ import annotations

import pytest

from tests.support.inline_execution import inline
from tests.support.soak import rounds
from tests.system.simulation.steps import KINDS, draw, live

pytestmark = pytest.mark.thorough

NIGHTS = 6


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", range(1, 1 + rounds(1, 100)))
def test_backups_of_a_simulated_store_match_its_data(kind: str, seed: int) -> None:
    with inline():
        end = live(draw(seed, NIGHTS, KINDS[kind]), [])
    assert end.wrong is None, "\n".join([str(end.wrong), *end.told])
    assert end.nights > 0


def test_a_backup_with_a_clock_that_is_behind_is_the_latest() -> None:
    with inline():
        end = live(draw(92104, 12, None), [])
    assert end.wrong is None, "\n".join([str(end.wrong), *end.told])
