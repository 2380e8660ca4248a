"""Huge values are written to Parquet files without statistics, which would multiply them."""

from __future__ import annotations

from pathlib import Path

import pyarrow.parquet as pq
import pytest

from bkctl.export.output import files, row_files
from bkctl.history import changes
from examples.tikv_store import TikvStore
from tests.support.console import bkctl
from tests.tidb.made import MadeTidb
from tests.tidb.stores import START_TS

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]

VALUES = ["short"] * 1100 + ["huge" * 5000] + ["short"] * 5


@pytest.mark.parametrize(("command", "name"), [("export", "v"), ("changes", "after.v")])
def test_the_first_huge_value_begins_a_file_without_its_statistics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, name: str
) -> None:
    monkeypatch.setattr(files, "_HUGE_VALUE_BYTES", 10_000)
    monkeypatch.setattr(files, "_GROUP_ROWS", 100)
    monkeypatch.setattr(row_files.RowFiles, "room", 1)
    monkeypatch.setattr(changes, "BATCH_ROWS", 1024)
    with TikvStore(tmp_path / "store") as store, store.batched():
        tidb = MadeTidb(store, START_TS)
        tidb.create_database("shop")
        table_id, start_ts = tidb.create_table("shop", "notes")["id"], tidb.mark()
        for handle, value in enumerate(VALUES):
            tidb.insert(table_id, handle, value.encode())
        store.set_regions([(2, b"", b"", 5)])
    options = ("--jobs", 1) if command == "export" else ("--start-ts", start_ts)
    target = "--format", "parquet", "--to", tmp_path / "out", "--filter", "shop.*"
    done = bkctl(command, "--db", tmp_path / "store", *target, *options)
    assert done.code == 0, done.stderr
    paths = sorted((tmp_path / "out").glob("*.parquet"))
    assert [each for path in paths for each in pq.read_table(path)[name].to_pylist()] == VALUES
    groups = [pq.read_metadata(path).row_group(0).to_dict()["columns"] for path in paths]
    bare = [[each["path_in_schema"] for each in one if not each["is_stats_set"]] for one in groups]
    assert bare == [[], [name]]
