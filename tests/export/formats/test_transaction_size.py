"""No CSV file and no INSERT of an export is too much for one transaction of a default TiDB."""

from __future__ import annotations

import gzip
import struct
from pathlib import Path
from typing import Any

import msgspec
import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.export.formats import csv_sql
from bkctl.export.formats.transaction_size import memory_beyond_text
from bkctl.export.output import row_files
from bkctl.tidb.rewrite.write_rules import WriteRules
from bkctl.tidb.schema.table_info import Table
from bkctl.tidb.values.table_decoder import TableRows
from tests.export.exported import export, tables_in
from tests.tidb.made import Json, column, index, name_of, number, row_v2, table_info
from tests.tidb.stores import opened

LIMIT, ROWS, INDEXES = 200_000, 300, 20
LEAST_ENTRY = 100
"""The bytes that TiDB needs for the shortest index entry."""


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, one_process: None) -> Path:
    """Return a store with the same rows in a table with many indexes, and in one without any."""
    for module in (csv_sql, row_files):
        monkeypatch.setattr(module, "TRANSACTION_BYTES", LIMIT)
    made, tidb = opened(tmp_path / "store")
    with made:
        tidb.create_database("shop")
        for name, count in (("indexed", INDEXES), ("plain", 0)):
            indexes = [index(each + 1, f"i{each}") for each in range(count)]
            table = tidb.create_table("shop", name, index_info=indexes)
            for row in range(ROWS):
                tidb.insert(table["id"], row, b"v")
        made.set_regions([(2, b"", b"", 1)])
    return made.path


def test_indexes_end_a_csv_file_whatever_its_size_and_compression(
    store: Path, tmp_path: Path
) -> None:
    out = tmp_path / "out"
    export(out, "--db", store, "--compression", "gzip", "--file-size", "1GiB", "--jobs", 1)
    files = [gzip.decompress(each.read_bytes()) for each in out.glob("shop.indexed.*")]
    assert max(each.count(b"\n") for each in files) * INDEXES * LEAST_ENTRY < LIMIT
    assert len(files) < 10
    assert len(list(out.glob("shop.plain.*"))) == 1
    found = tables_in(out)
    assert len(found["shop", "indexed"]) == ROWS
    assert found["shop", "indexed"] == found["shop", "plain"]


def test_indexes_end_an_insert_but_not_its_file(store: Path, tmp_path: Path) -> None:
    export(tmp_path / "out", "--db", store, "--format", "sql", "--jobs", 1)
    (file,) = (tmp_path / "out").glob("shop.indexed.*")
    counts = [each.count("\n(") for each in file.read_text().split("INSERT")[1:]]
    assert sum(counts) == ROWS
    assert max(counts) * INDEXES * LEAST_ENTRY < LIMIT


def estimate(value: bytes, key: Json, **more: Any) -> int:
    """Return the estimate for a row with `value` in column v, from which column e is computed."""
    computed = column(3, "e") | {"generated_expr_string": "lower(`v`)", "hidden": True}
    columns = [column(1, "id", 515, 8), column(2, "v"), computed]
    keys = [index(1, "i") | {"idx_cols": [key], **more}]
    table = msgspec.json.decode(
        msgspec.json.encode(table_info(1, "t", cols=columns, index_info=keys)), type=Table
    )
    rows = TableRows(table, ByteStrings.of([number(1)]), ByteStrings.of([row_v2({2: value})]))
    return int(memory_beyond_text(WriteRules(table), rows)[0])


@pytest.mark.parametrize(("name", "offset"), [("v", 1), ("e", 2)])
def test_an_entry_grows_with_the_indexed_text_up_to_the_prefix(name: str, offset: int) -> None:
    key = {"name": name_of(name), "offset": offset}
    assert estimate(b"x" * 700, key) > 3 * 700
    assert estimate(b"x" * 700, key | {"length": 10}) < 700


def test_each_element_of_an_array_is_an_entry_of_a_multi_valued_index() -> None:
    array = b"\x03" + struct.pack("<II", 1000, 8 + 13 * 1000) + bytes(13 * 1000)
    key = {"name": name_of("e"), "offset": 2}
    assert estimate(array, key, mv_index=True) > 1000 * LEAST_ENTRY
