"""A row's history and a transaction's undo download little of a log, and lose nothing by that."""

import random
import sqlite3

import pytest

from bkctl.history.changes import expect_rows
from bkctl.history.schemas import physical_tables
from bkctl.history.sources.log import _LogHistory, log_history
from bkctl.history.undo.plan import plan_undo
from bkctl.history.undo.steps import UndoPlan
from bkctl.history.undo.survey import UndoRequest
from bkctl.pitr.log.backup import open_log
from bkctl.storage.local import LocalReader, LocalStorage
from bkctl.tidb.tablecodec import row_of
from tests.history.sources.test_log_bounds import write_log
from tests.pitr.replay import test_gaps
from tests.pitr.replay.test_gaps import BARE, EMPTY, END_TS, FULL, PLAIN, Scene, entry
from tests.support.br.log_migrations import all_metadata, compact, migrate, write
from tests.support.br.table_backups import row_key
from tests.tidb.made import column, row_v2

TXN = 40


@pytest.fixture
def downloads(monkeypatch):
    """The sizes of the reads from a log's data files."""
    sizes, logs, opened, read_at = [], set(), LocalStorage.open, LocalReader.read_at

    def open_file(self, name):
        reader = opened(self, name)
        if name.endswith(".log"):
            logs.add(reader)
        return reader

    def counted(self, offset, length):
        data = read_at(self, offset, length)
        sizes.append(len(data) * (self in logs))
        return data

    monkeypatch.setattr(LocalStorage, "open", open_file)
    monkeypatch.setattr(LocalReader, "read_at", counted)
    return sizes


def stored_size(folder):
    return sum(each.stat().st_size for each in folder.rglob("*.log"))


def opened(folder, start_ts):
    log = open_log(LocalStorage(folder / "log"))
    return log_history(LocalStorage(folder / "repo"), log, start_ts, None)


def read_row(folder, key, start_ts=50):
    """Return a row's old value, the doubt about it, and the notes, as a listing reads them."""
    with opened(folder, start_ts) as history:
        history.limit_audits()
        expect_rows(history, physical_tables(history, None), key)
        (row,) = history.changed(key, key + b"\0")
        return row.before, row.doubt, history.notes


def test_a_row_downloads_only_its_region(tmp_path, downloads):
    log, draw = Scene(tmp_path).log, random.Random(1)
    log.region_of = lambda key: key[-1] if row_of(key) else 0
    for ts in (20, 60, 70):
        log.flush()
        for handle in range(1, 21):
            log.put(row_key(PLAIN, handle), b"%d" % ts + draw.randbytes(4000), ts - 1, ts)
    log.finish(END_TS)
    before, *warnings = read_row(tmp_path, row_key(PLAIN, 2))
    assert (before[:2], *warnings) == (b"20", "", [])
    assert 0 < sum(downloads) < stored_size(tmp_path) / 5


@pytest.mark.parametrize("value", [b"v", b"v" * 300], ids=["short", "long"])
def test_wrong_bounds_do_not_hide_the_old_value_of_a_row(tmp_path, value):
    write_log(tmp_path, row_key(FULL, 1), value)
    assert read_row(tmp_path, row_key(FULL, 2)) == (value + b"20", "", [])


def test_a_row_of_a_busy_table_states_the_assumption(tmp_path, monkeypatch):
    monkeypatch.setattr("bkctl.history.sources.log._MOST_AUDITED_PARTS", 1)
    write_log(tmp_path, row_key(FULL, 1), b"v")
    (note,) = read_row(tmp_path, row_key(FULL, 2))[2]
    assert "key ranges in the log's metadata are assumed to be correct" in note


def test_another_region_still_shows_that_a_new_row_may_be_ingested(tmp_path):
    scene = Scene(tmp_path)
    scene.log.region_of = lambda key: key[-1]
    scene.write(FULL, 7, 20)
    scene.insert(FULL, 8, 60)
    scene.log.finish(END_TS)
    assert "the table has ingested rows" in read_row(tmp_path, row_key(FULL, 8))[1]


@pytest.fixture
def long_txn(tmp_path, monkeypatch):
    """A log in which TXN commits late, in two flushes, beside a busy table."""
    plain = test_gaps.definition
    columns = {"cols": [column(1, "v") | {"state": 5}], "index_info": None}
    monkeypatch.setattr(test_gaps, "definition", lambda id: plain(id) | columns)
    log, draw = Scene(tmp_path).log, random.Random(1)
    for table in (FULL, PLAIN):
        log.put(row_key(table, 1), row_v2({1: b"before"}), 19, 20)
    log.record("default", row_key(PLAIN, 1), TXN, row_v2({1: b"x" * 300}))
    for ts in range(22, 98, 4):
        log.flush()
        log.put(row_key(BARE, ts), row_v2({1: draw.randbytes(2000).hex().encode()}), ts - 1, ts)
        if ts == 50:
            log.roll_back(row_key(EMPTY, 1), TXN)
        if ts == 82:
            log.record("write", row_key(PLAIN, 1), 83, b"P%c" % TXN)
        if ts == 86:
            log.put(row_key(FULL, 1), row_v2({1: b"after"}), TXN, 83)
            log.put(entry(FULL, "after"), b"0", TXN, 83)
    return log.finish(END_TS)


def undo(folder):
    with opened(folder, TXN) as history:
        plan = UndoPlan(sqlite3.connect(":memory:"))
        plan_undo(history, None, UndoRequest(frozenset([TXN]), END_TS), plan)
        found = [*plan.steps()], [*plan.conflicts()], plan.left_out, plan.notes, plan.found_txns
    plan.database.close()
    return found


def test_an_undo_downloads_only_the_tables_of_its_transaction(
    tmp_path, long_txn, downloads, monkeypatch
):
    found = undo(tmp_path)
    assert len(found[0]) == 2
    assert 0 < sum(downloads) < stored_size(tmp_path) / 4
    monkeypatch.setattr(_LogHistory, "tables_of", lambda *_: None)
    assert undo(tmp_path) == found
    assert sum(downloads) > stored_size(tmp_path) / 2


def test_a_wrong_start_timestamp_hides_no_table(tmp_path, long_txn):
    for name, metadata in all_metadata(long_txn).items():
        for part in (part for group in metadata.file_groups for part in group.parts):
            if part.table_id == FULL and part.min_start_ts == TXN:
                part.min_start_ts = 80
        write(long_txn, name, metadata.SerializeToString())
    with opened(tmp_path, TXN) as history:
        assert history.tables_of({TXN}) == {FULL, PLAIN}


@pytest.mark.parametrize("is_compacted", [False, True])
def test_tables_are_known_only_if_the_log_has_every_transaction(tmp_path, long_txn, is_compacted):
    if is_compacted:
        compact(long_txn, 15, 90)
        migrate(long_txn)
    with opened(tmp_path, TXN) as history:
        assert history.tables_of({TXN}) == {FULL, PLAIN}
        assert history.tables_of({TXN, 93}) == {FULL, PLAIN, BARE}
        assert history.tables_of({TXN, 43}) is None
