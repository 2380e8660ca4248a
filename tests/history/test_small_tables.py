"""Counts the work that `changes` and `undo` do for each of many small tables."""

from __future__ import annotations

import json
import tracemalloc
from pathlib import Path
from unittest import mock

import pytest

from bkctl.errors import DamagedBackupError
from bkctl.history.sources.backups import backup_history
from bkctl.history.sources.history_files import HistoryWriter
from bkctl.history.undo.analysis import kept_rows
from bkctl.history.undo.statements import TableStatements
from bkctl.repository.read import backup_reader
from bkctl.storage.local import LocalStorage
from tests.support.console import bkctl
from tests.support.history.repositories import backup
from tests.tidb.made import index_key, number, row_key, row_v2
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("one_process")

TABLES = 40


def write_store(path: Path, *, has_locks: bool = False) -> tuple[object, ...]:
    """Write tables with an update, a delete and an insert each, and return the time range."""
    store, tidb = opened(path)
    with store:
        tidb.create_database("shop")
        ids = [tidb.create_table("shop", f"t{n}")["id"] for n in range(TABLES)]
        for id in ids:
            for handle in (1, 2, 3):
                tidb.insert(id, handle, b"good %d" % id, (1,))
        start = tidb.mark()
        for id in ids:
            tidb.insert(id, 1, b"bad", (1, 2, 3, 4))
            tidb.put(row_key(id, number(2)), None)
            tidb.put(row_key(id, number(4)), row_v2({2: b"new" * 100}))
        if has_locks:
            for key in index_key(ids[5], 1, b"x"), row_key(ids[9], number(3)):
                store.must_prewrite_put(key, b"undecided", b"elsewhere", tidb.ts)
        store.set_regions([(2, b"l" if has_locks else b"", b"", 5)])
        store.flush()
        return "--start-ts", start, "--end-ts", tidb.mark()


def counting(owner: object, name: str):
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def changed_tables(*words: object) -> list[str]:
    """Return the table of each row change."""
    listed = bkctl("changes", "--format", "jsonl", *words)
    assert listed.code == 0, listed.stderr
    return [json.loads(line)["table"] for line in listed.stdout.splitlines()]


def test_the_tables_of_a_store_share_a_scan(tmp_path: Path) -> None:
    times = write_store(tmp_path / "store")
    with counting(HistoryWriter, "write_versions") as scans:
        found = changed_tables("--db", tmp_path / "store", *times)
    assert found == [f"shop.t{n}" for n in range(TABLES) for _ in range(3)]
    assert scans.call_count < TABLES / 2


def test_locks_between_the_selected_rows_do_not_matter(tmp_path: Path) -> None:
    words = "--db", tmp_path / "store", *write_store(tmp_path / "store", has_locks=True)
    found = changed_tables(*words, "--filter", "shop.*", "--filter", "!shop.t9")
    assert found == [f"shop.t{n}" for n in range(TABLES) for _ in range(3) if n != 9]
    assert bkctl("changes", *words).code == 4


@pytest.mark.parametrize("is_incremental", [False, True])
def test_small_backup_files_are_read_by_key_and_once(tmp_path: Path, is_incremental: bool) -> None:
    _, start, _, end = times = write_store(tmp_path / "store")
    words = "backup", "--db", tmp_path / "store", "--storage", tmp_path / "repo"
    assert bkctl(*words, "--name", "a", "--end-ts", start).code == 0
    assert bkctl(*words, "--name", "b", "--end-ts", end, *times[:2] * is_incremental).code == 0
    with (
        counting(backup_reader, "decode_pairs") as batched,
        counting(kept_rows, "changed_rows") as reads,
        counting(TableStatements, "decode") as decodes,
    ):
        planned = bkctl("undo", "--storage", tmp_path / "repo", *times)
    assert planned.code == 0, planned.stderr
    assert planned.stderr.count("1 row to delete, 1 row to update, 1 row to insert") == TABLES
    assert batched.call_count < TABLES  # Only the schemas are read in batches.
    assert reads.call_count == decodes.call_count == TABLES


def test_a_small_file_of_another_size_gives_no_old_values(tmp_path: Path) -> None:
    for name, value in (("repo", b"old"), ("other", bytes(range(200)))):
        backup(tmp_path / name / "a", 10, {5: {1: value}})
    backup(tmp_path / "repo/b", 20, {5: {1: b"new"}}, start_ts=10)
    [own], [other] = ((tmp_path / name / "a").rglob("*.sst") for name in ("repo", "other"))
    other.replace(own)
    with (
        backup_history(LocalStorage(tmp_path / "repo"), 10, 20) as history,
        pytest.raises(DamagedBackupError, match="but backupmeta records"),
    ):
        list(history.changed(row_key(5, b""), row_key(5, b"\xff")))


def test_long_values_in_small_files_are_not_all_kept_in_memory(tmp_path: Path) -> None:
    store, tidb = opened(tmp_path / "store")
    with store:
        table = tidb.create_table("test", "t")["id"]
        for handle in range(30):
            tidb.put(row_key(table, number(handle)), bytes(3 << 20))
        start = tidb.mark()
        tidb.put(row_key(table, number(1)), b"new")
        end = tidb.mark()
        store.set_regions([(2, b"", b"", 5)])
    words = "backup", "--db", tmp_path / "store", "--storage", tmp_path / "repo"
    assert bkctl(*words, "--end-ts", start).code == 0
    assert bkctl(*words, "--start-ts", start, "--end-ts", end).code == 0
    with backup_history(LocalStorage(tmp_path / "repo"), start, end) as history:
        tracemalloc.start()
        changed = [*history.changed(row_key(table, b""), row_key(table, b"\xff"))]
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    assert len(changed) == 1
    assert peak < 45 << 20
