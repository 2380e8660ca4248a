"""Provide a real cluster's stores, unpacked once, and an unsealed --part backup of them."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.backup.parts.commands import Fleet
from tests.support.real_stores import truth, unpack

FIRST_ID, SECOND_ID, STALE_ID = truth("txn-three")["store_ids"]
"""The IDs of tikv1, tikv2 and tikv3, which died first."""
END_TS = truth("txn-three")["windows"][-1]["end_ts"]
ACKED = {
    "end_ts": END_TS,
    "start_key": "7480000000000003",
    "end_key": "75",
}
"""The window of the last acknowledged writes."""


@pytest.fixture(scope="session")
def stores(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    return unpack("txn-three", tmp_path_factory.mktemp("txn-three"))


@pytest.fixture(scope="session")
def taken_once(stores: list[Path], tmp_path_factory: pytest.TempPathFactory) -> Fleet:
    fleet = Fleet(stores, tmp_path_factory.mktemp("taken") / "repository", **ACKED)
    fleet.parts(0, 1, 2, 0)
    return fleet


@pytest.fixture
def taken(taken_once: Fleet, tmp_path: Path) -> Fleet:
    """Return a copy of the unsealed `--part` backup, which the test may modify."""
    shutil.copytree(taken_once.storage, tmp_path / "repository")
    return Fleet(taken_once.stores, tmp_path / "repository", **ACKED)
