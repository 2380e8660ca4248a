"""Tests the table names and schemas of a TiDB's backup that has lost files."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.keys import KeySet
from bkctl.tidb.tablecodec import SCHEMAS
from tests.export.exported import export, tables_in
from tests.export.shop import Shop
from tests.support.console import bkctl
from tests.support.take_backup import backup, files_of

pytestmark = pytest.mark.thorough


def test_backupmeta_replaces_lost_meta_keys(shop: Shop, tmp_path: Path) -> None:
    repository = tmp_path / "repo"
    backup(shop.path, repository, name="full", end_ts=shop.first, schemas=True)
    files = files_of(repository, "full")
    for file in files:
        if SCHEMAS in KeySet.of([file.keys]):
            (repository / "full" / file.name).unlink()
    source = ("--storage", repository, "--filter", "*.*", "--jobs", 1)
    assert "failed --skip-damaged" in export(tmp_path / "failed", *source, code=5).stderr
    outcome = export(tmp_path / "out", *source, "--skip-damaged")
    assert "the table schemas in backupmeta are used" in outcome.stderr
    assert tables_in(tmp_path / "out") == shop.tables(shop.first)

    (repository / "full" / max(files, key=lambda file: file.total_kvs).name).unlink()
    (table,) = bkctl("verify", "--storage", repository, "--json").document["damaged_tables"]
    assert f"affected table: {table}" in bkctl("verify", "--storage", repository).stdout
