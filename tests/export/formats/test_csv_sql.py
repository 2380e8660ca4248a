"""Tests that every format, compression and file size exports the same rows."""

from __future__ import annotations

from pathlib import Path

import pytest

from examples.tikv_store import TikvStore
from tests.export.exported import export, tables_in
from tests.export.shop import Shop
from tests.tidb.made import MadeTidb, column
from tests.tidb.stores import START_TS


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("kind", "compression", "ending"),
    [
        ("csv", "gzip", ".csv.gz"),
        ("csv", "zstd", ".csv.zst"),
        ("parquet", "snappy", ".parquet"),
    ],
)
def test_splitting_into_small_files_writes_each_row_once(
    shop: Shop, tmp_path: Path, kind: str, compression: str, ending: str
) -> None:
    how = "--format", kind, "--compression", compression, "--file-size", 500
    export(tmp_path / "out", "--db", shop.path, "--at", shop.second, *how, "--jobs", 2)
    found = tables_in(tmp_path / "out")
    assert len(found.pop(("tikv", "pairs"))) == 7
    assert found == shop.tables(shop.second)
    files = list((tmp_path / "out").glob("shop.orders.*"))
    assert sum(path.name.endswith(ending) for path in files) > 1


def test_group_readable_option_sets_file_and_directory_modes(chain: Path, tmp_path: Path) -> None:
    for option, modes in (((), {0o600}), (("--group-readable",), {0o640})):
        out = tmp_path / f"out{len(option)}"
        export(out, "--storage", chain, "--filter", "shop.*", *option)
        assert {path.stat().st_mode & 0o777 for path in out.iterdir()} == modes
        assert out.stat().st_mode & 0o070 == (0o050 if option else 0)


@pytest.mark.parametrize("kind", ["csv", "parquet", "sql"])
def test_rows_with_only_generated_columns_are_exported_only_as_sql(
    tmp_path: Path, kind: str
) -> None:
    with TikvStore(tmp_path / "store") as store:
        tidb = MadeTidb(store, START_TS)
        tidb.create_database("shop")
        computed = column(1, "sum", 0, 8) | {"generated_expr_string": "1 + 1"}
        table_id = tidb.create_table("shop", "sums", cols=[computed], pk_is_handle=False)["id"]
        for handle in range(2):
            tidb.insert(table_id, handle, b"")
        store.set_regions([(2, b"", b"", 5)])
    code = 0 if kind == "sql" else 8
    done = export(tmp_path / "out", "--db", tmp_path / "store", "--format", kind, code=code)
    files = list((tmp_path / "out").glob("shop.sums.0*"))
    told = "table shop.sums is not exported: all of its columns are generated" in done.stderr
    assert (told, len(files)) == ((False, 1) if kind == "sql" else (True, 0))
    if kind == "sql":
        assert "ALLOW_INVALID_DATES" in files[0].read_text()  # which TiDB may have
        assert files[0].read_text().endswith("INSERT INTO `sums` () VALUES\n(),\n();\n")
