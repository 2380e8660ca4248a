"""Provide backups of the sample store, taken once and shared by the command tests."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from examples.make_store import END_TS, MID_TS
from tests.conftest import SampleStore
from tests.support.take_backup import backup, regions_from


@pytest.fixture(scope="session")
def sample_chain(_made_once: SampleStore, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a shared, read-only repository with a full backup and an incremental backup."""
    repository = tmp_path_factory.mktemp("chain") / "repo"
    for name, start_ts, end_ts in (("full", 0, MID_TS), ("incr", MID_TS, END_TS)):
        report = backup(
            _made_once.path,
            repository,
            start_ts=start_ts,
            end_ts=end_ts,
            name=name,
            load_regions=regions_from(_made_once.region_map),
        )
        assert report.status == "ok"
    return repository


@pytest.fixture
def own_chain(sample_chain: Path, tmp_path: Path) -> Path:
    """Return a copy of `sample_chain` that the test may modify."""
    return Path(shutil.copytree(sample_chain, tmp_path / "repo"))
