"""Commands agree with the model on uneven data, with normal and with small batch sizes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.soak import some
from tests.system.uneven.plan import CHECKS, plan_of
from tests.system.uneven.seeds import failure_of
from tests.system.uneven.workloads import WORKLOADS

USUAL = (2, 5, 9, 11, 13, 15, 17, 18, 30, 43, 114)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", some(*USUAL, soak=tuple(n for n in range(200) if n not in USUAL)))
def test_every_command_agrees_with_the_model(seed: int, tmp_path: Path) -> None:
    failure = failure_of(seed, tmp_path)
    assert not failure, f"{failure}\nRepeat it with `python -m tests.system.uneven {seed}`."


def test_the_usual_seeds_have_every_workload_and_every_check_with_both_sizes() -> None:
    plans = [plan_of(seed) for seed in USUAL]
    assert {plan.workload for plan in plans} == WORKLOADS.keys()
    for is_small in (False, True):
        own = [plan for plan in plans if plan.has_small_batches == is_small]
        assert {check for plan in own for check in plan.checks} == set(CHECKS)
        assert any(plan.resumes for plan in own)
        assert any(plan.min_blob_size for plan in own)
    kinds = {(bool(plan.min_blob_size), plan.is_encrypted) for plan in plans}
    assert len(kinds) == 4
