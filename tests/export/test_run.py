"""What an export has: all rows of all tables as of its time, and the keys of others beside them."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.export.exported import export, tables_in
from tests.export.shop import Shop

PAIRS = ("tikv", "pairs")


@pytest.mark.parametrize("moment", ["first", "second"])
@pytest.mark.parametrize("is_of_stores", [True, False])
def test_tables_and_keys_of_others_come(
    shop: Shop, chain: Path, tmp_path: Path, moment: str, is_of_stores: bool
) -> None:
    ts = shop.first if moment == "first" else shop.second
    source = ("--db", shop.path) if is_of_stores else ("--storage", chain)
    export(tmp_path / "out", *source, "--at", ts)
    found = tables_in(tmp_path / "out")
    pairs = found.pop(PAIRS)
    assert found == shop.tables(ts)
    assert [row[:2] for row in pairs] == shop.others(ts)
