"""Tests that an export has all table rows and non-TiDB keys as of its timestamp."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.export.exported import export, tables_in
from tests.export.shop import Shop

PAIRS = ("tikv", "pairs")


@pytest.mark.thorough
@pytest.mark.parametrize("moment", ["first", "second"])
@pytest.mark.parametrize("is_of_stores", [True, False])
def test_table_rows_and_non_tidb_keys_are_exported(
    shop: Shop, chain: Path, tmp_path: Path, moment: str, is_of_stores: bool
) -> None:
    ts = shop.first if moment == "first" else shop.second
    source = ("--db", shop.path) if is_of_stores else ("--storage", chain)
    export(tmp_path / "out", *source, "--at", ts)
    found = tables_in(tmp_path / "out")
    pairs = found.pop(PAIRS)
    assert found == shop.tables(ts)
    assert [row[:2] for row in pairs] == shop.others(ts)
