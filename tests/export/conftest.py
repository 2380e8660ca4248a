"""Shared fixtures for export tests: a small store, and a backup chain taken from it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.export.exported import RealTidb
from tests.export.shop import Shop, make_shop
from tests.support.real_stores import sql_moments, unpack
from tests.support.take_backup import backup


@pytest.fixture(scope="session")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Shop:
    """Return the shared sample store, which tests must not modify."""
    return make_shop(tmp_path_factory.mktemp("shop") / "store")


@pytest.fixture(scope="session")
def real_tidb(tmp_path_factory: pytest.TempPathFactory) -> RealTidb:
    """Return a real TiDB's store, which must not be modified, and its tables' SQL results."""
    (store,) = unpack("tidb", tmp_path_factory.mktemp("tidb"))
    return RealTidb(store, sql_moments("tidb")[-1]["tables"])


@pytest.fixture(scope="session")
def chain(shop: Shop, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a read-only repository with a full and an incremental backup of the `shop` store."""
    repository = tmp_path_factory.mktemp("chain")
    backup(shop.path, repository, name="full", end_ts=shop.first)
    backup(shop.path, repository, name="incr", start_ts=shop.first, end_ts=shop.second)
    return repository
