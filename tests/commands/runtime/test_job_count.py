"""Test that `--jobs` is limited by the cores and the number of tasks, with a notice."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from bkctl.process.workers.pool import started_pool
from tests.conftest import SampleStore
from tests.support.console import Outcome, bkctl


@pytest.fixture(autouse=True)
def _one_core(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0}, raising=False)


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that collects the size of each worker pool that is started."""
    counts: list[int] = []

    def counted(count: int, *args: object) -> object:
        counts.append(count)
        return started_pool(count, *args)  # type: ignore[arg-type]

    monkeypatch.setattr("bkctl.source.dispatch.local_executor.started_pool", counted)
    return counts


def backup(store: SampleStore, repository: Path, *options: object) -> Outcome:
    return bkctl(
        "backup",
        "--db",
        store.path,
        "--region-map",
        store.region_map,
        "--name",
        "b",
        "--storage",
        repository,
        "--progress",
        "none",
        *options,
    )


def test_jobs_are_limited_to_four_per_core(
    sample_store: SampleStore, tmp_path: Path, started: list[int]
) -> None:
    repository = tmp_path / "repo"
    outcome = backup(sample_store, repository, "--jobs", 9)
    assert outcome.code == 0
    assert started == [4]
    assert (
        outcome.stderr
        == "bkctl: --jobs 9 is lowered to 4, because bkctl runs at most 4 workers per CPU core\n"
    )
    for command in (
        ("verify", "b", "--progress", "none"),
        ("restore", "b", "--to", tmp_path / "to", "--progress", "none"),
        ("merge", "b"),
    ):
        told = bkctl(*command, "--storage", repository, "--jobs", 10**9).stderr
        assert (
            f"--jobs {10**9} is lowered to 4, because bkctl runs at most 4 workers per CPU core\n"
            in told
        )


def test_more_jobs_than_tasks_causes_a_notice(sample_store: SampleStore, tmp_path: Path) -> None:
    outcome = backup(sample_store, tmp_path / "repo", "--jobs", 4, "--region-map", "none")
    notice = "--jobs 4 is lowered to 1: the plan has only 1 task, so more workers would be idle\n"
    assert notice in outcome.stderr


@pytest.mark.parametrize("options", [(), ("--jobs", 1), ("--jobs", 4)])
def test_a_reasonable_job_count_causes_no_notice(
    sample_store: SampleStore, tmp_path: Path, options: tuple[object, ...]
) -> None:
    outcome = backup(sample_store, tmp_path / "repo", *options)
    assert (outcome.code, outcome.stderr) == (0, "")
