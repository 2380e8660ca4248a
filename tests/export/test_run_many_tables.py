"""Tests that the small tables of a backup chain share scans, and are still exported exactly."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from bkctl.errors import StorageError
from bkctl.export.output.destination import Destination
from bkctl.repository.read.chain_records import ChainRecords, ChainScan, _StoredFiles
from bkctl.source.dispatch import coalesce_ranges
from examples.tikv_store import TikvStore
from tests.export.exported import Tables, export, tables_at, tables_in
from tests.support.inline_execution import cut_off, inline
from tests.support.take_backup import backup
from tests.tidb.made import MadeTidb, number, partitioned, row_key
from tests.tidb.stores import START_TS

TABLES = 40


@pytest.fixture(scope="module")
def many(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Tables]:
    """Return a repository, and its rows in the backup `incr`. In `hurt`, one row is corrupt."""
    folder = tmp_path_factory.mktemp("many")
    with TikvStore(folder / "store") as store, store.batched():
        tidb, ids = MadeTidb(store, START_TS), []
        for place in range(TABLES):
            parts = [] if place % 8 else [tidb.new_id(), tidb.new_id()]
            more = {"partition": partitioned(parts)} if parts else {}
            table = tidb.create_table("test", f"t{place}", **more)
            ids += parts or [table["id"]]
        for each in ids:
            for handle in range(3):
                tidb.insert(each, handle, b"%d " % each * (1 + 50 * handle), indexes=(1,))
        first = tidb.mark()
        for each in ids[::3]:
            tidb.put(row_key(each, number(0)), None)
            tidb.insert(each, 2, b"changed")
        second = tidb.mark()
        tidb.put(row_key(tidb.now.tables["test", "t20"]["id"], number(9)), b"\x80no row")
        third = tidb.mark()
        store.set_regions([(2, b"", b"", 5)])
    with inline():
        for name, start, end in (
            ("full", 0, first),
            ("incr", first, second),
            ("hurt", second, third),
        ):
            backup(folder / "store", folder / "backups", name=name, start_ts=start, end_ts=end)
    return folder / "backups", tables_at(tidb.at(second))


@pytest.fixture(autouse=True)
def scans(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[bytes]]:
    """Join ranges although they are few, and yield the first key of each scan of the write CF."""
    found, scan = list[bytes](), ChainRecords.scan

    def counted(records: ChainRecords, lower: bytes, *others: Any) -> ChainScan:
        found.extend([lower] * (records._family == "write"))
        return scan(records, lower, *others)

    monkeypatch.setattr(ChainRecords, "scan", counted)
    monkeypatch.setattr(coalesce_ranges, "_MIN_PIECES", 1)
    with inline():
        yield found


@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_small_tables_share_a_scan(many, scans, tmp_path: Path, kind: str) -> None:
    export(tmp_path / "out", "--storage", many[0], "incr", "--format", kind)
    assert tables_in(tmp_path / "out") == many[1]
    assert 0 < len(scans) <= 5


def test_the_files_of_other_tables_between_them_are_not_read(many, tmp_path, monkeypatch) -> None:
    opened, open_file = list[str](), _StoredFiles._open_stored
    monkeypatch.setattr(
        _StoredFiles, "_open_stored", lambda *a: opened.append(a[1]) or open_file(*a)
    )
    args = "--storage", many[0], "full", "--format", "csv", "--filter", "test.t*[13579]"
    export(tmp_path / "out", *args)
    assert set(tables_in(tmp_path / "out")) == {("test", f"t{n}") for n in range(1, TABLES, 2)}
    assert len(opened) == 2 * (TABLES // 2)  # the rows of each table, in two column families


def test_a_resumed_export_keeps_the_finished_tables(many, tmp_path: Path) -> None:
    out, args = tmp_path / "out", ("--storage", many[0], "incr", "--format", "csv")
    with cut_off(1):
        export(out, *args, code=128 + signal.SIGTERM)
    kept = {each: each.stat().st_mtime_ns for each in out.glob("*.csv")}
    assert 1 < len(kept) < TABLES
    export(out, *args, "--resume")
    assert tables_in(out) == many[1]
    assert kept == {each: each.stat().st_mtime_ns for each in kept}


def test_a_corrupt_row_fails_only_its_table(many, tmp_path: Path) -> None:
    out, args = tmp_path / "out", ("--storage", many[0], "hurt", "--format", "csv")
    others = {name: rows for name, rows in many[1].items() if name != ("test", "t20")}
    for more in ((), ("--resume",)):
        assert "row test.t20_r9: " in export(out, *args, *more, code=5).stderr
        assert tables_in(out) == others


def test_a_checkpoint_never_includes_a_range_that_was_finished_earlier(
    many, tmp_path, monkeypatch
) -> None:
    out, args = tmp_path / "out", ("--storage", many[0], "incr", "--format", "csv")
    with monkeypatch.context() as patch:
        patch.setattr(coalesce_ranges, "_MIN_PIECES", TABLES)
        patch.setattr(Destination, "finish", _fail)
        export(out, *args, code=StorageError.exit_code)
        for each in out.glob("*.csv"):
            if not each.name.startswith("test.t20."):
                each.unlink()
        patch.setattr(coalesce_ranges, "_MIN_PIECES", 1)
        export(out, *args, "--resume", code=StorageError.exit_code)
    export(out, *args, "--resume")
    assert tables_in(out) == many[1]


def _fail(*_: object) -> None:
    raise StorageError("the disk is full")
