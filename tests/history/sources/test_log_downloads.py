"""A row's history and a transaction's undo download little of a log, and lose nothing by that."""

import random
import sqlite3

import pytest

from bkctl.history.changes import expect_rows
from bkctl.history.schemas import physical_tables
from bkctl.history.sources.log import _LogHistory, log_history
from bkctl.history.undo.analysis.survey import UndoRequest
from bkctl.history.undo.plan import plan_undo
from bkctl.history.undo.steps import UndoPlan
from bkctl.pitr.log.backup import open_log
from bkctl.storage.local import LocalReader, LocalStorage
from bkctl.tidb.tablecodec import row_of
from tests.support.br.log_migrations import all_metadata, compact, migrate, write
from tests.support.br.table_backups import row_key, table_info
from tests.support.history.logs import write_log
from tests.support.pitr import scenes
from tests.support.pitr.scenes import (
    BARE,
    EMPTY,
    END_TS,
    FULL,
    NEW,
    PLAIN,
    Scene,
    entry,
)
from tests.tidb.made import column, name_of, row_v2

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


def test_wrong_bounds_do_not_hide_a_change_in_a_part_with_older_commits(tmp_path):
    log = Scene(tmp_path).log
    for handle, ts in (1, 20), (2, 60):
        log.put(row_key(PLAIN, handle), b"new", ts - 1, ts)
    log.put(row_key(PLAIN, 1), b"newer", 69, 70)
    for name, metadata in all_metadata(log.finish(END_TS)).items():
        for part in (part for group in metadata.file_groups for part in group.parts):
            part.end_key = part.start_key
        write(log.folder, name, metadata.SerializeToString())
    assert read_row(tmp_path, row_key(PLAIN, 2)) == (b"old", "", [])


def test_a_row_of_a_busy_table_states_the_assumption(tmp_path, monkeypatch):
    monkeypatch.setattr("bkctl.history.sources.log._MOST_AUDITED_PARTS", 1)
    write_log(tmp_path, row_key(FULL, 1), b"v")
    (note,) = read_row(tmp_path, row_key(FULL, 2))[2]
    assert "key ranges in the log's metadata were not checked" in str(note)


def test_another_region_still_shows_that_a_new_row_may_be_ingested(tmp_path):
    scene = Scene(tmp_path)
    scene.log.region_of = lambda key: key[-1]
    scene.write(FULL, 7, 20)
    scene.insert(FULL, 8, 60)
    scene.log.finish(END_TS)
    assert "the table has rows that the log lacks" in read_row(tmp_path, row_key(FULL, 8))[1]


@pytest.fixture
def long_txn(tmp_path, monkeypatch):
    """A log in which TXN commits late, in two flushes, beside a busy table."""
    plain = scenes.definition
    columns = {"cols": [column(1, "v") | {"state": 5}], "index_info": None}
    monkeypatch.setattr(scenes, "definition", lambda id: plain(id) | columns)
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
        warnings = plan.left_out, plan.remaining, plan.notes, history.notes
        found = [*plan.steps()], [*plan.conflicts()], *warnings, plan.found_txns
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


PARENT, CHILD, PARTED, P1, P2 = PLAIN, BARE, EMPTY, 21, 22


def table(name, ids):
    """Return a table with the columns `id` and `n`; in `child`, `n` refers to `parent`."""
    cols = [column(1, "id", 3, 8), column(2, "n", 0, 8) | {"default": None}]
    key = {"fk_name": name_of("f"), "ref_table": name_of("parent"), "version": 1}
    keys = [key | {"cols": [name_of("n")], "ref_cols": [name_of("id")]}] * (name == "child")
    info = table_info(name, ids) | {"cols": cols, "pk_is_handle": True, "fk_info": keys}
    if "partition" in info:
        info["partition"] |= {"type": 2, "expr": "`id`", "num": 2}
    return info


TABLES = {
    FULL: table("other", FULL),
    PARENT: table("parent", PARENT),
    CHILD: table("child", CHILD),
    PARTED: table("parted", (PARTED, P1, P2)),
}
EXCHANGE = {FULL: None, P1: table("other", P1), PARTED: table("parted", (PARTED, FULL, P2))}
RENAME = {FULL: table("former", FULL), NEW: table("other", NEW)}
# The rows that TXN writes, the rows and definitions that later commits write, and a plan's text.
LATER = {
    "new child": ({(PARENT, 12): 1}, {(CHILD, 12): 12}, {}, "child rows of a foreign key refer"),
    "deleted parent": ({(CHILD, 11): None}, {(PARENT, 11): None}, {}, "referred to was deleted"),
    "cascade": ({(PARENT, 11): None, (CHILD, 11): None}, {}, {}, "INSERT INTO `shop`.`child`"),
    "moves": ({(P1, 11): None, (P2, 12): 11}, {}, {}, "is listed under its new key"),
    "moved later": ({(P1, 11): 2}, {(P1, 11): None, (P2, 12): 2}, {}, "`id` = 12"),
    "renamed": ({(FULL, 11): 2}, {}, RENAME, "another table has taken that name"),
    "truncated": ({(FULL, 11): 2}, {}, {FULL: None, NEW: table("other", NEW)}, "truncated"),
    "new partition": ({(P1, 11): 2}, {}, {PARTED: table("parted", (PARTED, NEW, P2))}, "truncated"),
    "exchanged out": ({(P1, 11): 2}, {}, EXCHANGE, "exchanged with another table"),
    "exchanged in": ({(FULL, 11): 2}, {}, EXCHANGE, "exchanged with another table"),
}


@pytest.mark.thorough
@pytest.mark.parametrize("case", LATER)
def test_an_undo_plans_the_same_as_from_all_tables(tmp_path, monkeypatch, case):
    own, later, definitions, expected = LATER[case]
    monkeypatch.setattr(scenes, "definition", TABLES.get)
    log = Scene(tmp_path).log
    old = {(each, 11): 11 for each in (FULL, PARENT, CHILD, P1)}
    for ts, rows in (20, old), (TXN, own), (60, later):
        log.flush()
        for place, n in rows.items():
            if n is None:
                log.delete(row_key(*place), ts, ts + 1)
            else:
                log.put(row_key(*place), row_v2({2: bytes([n])}), ts, ts + 1)
    for id, definition in definitions.items():
        log.meta(b"DB:2", b"Table:%d" % id, definition, 70)
    log.finish(END_TS)
    with opened(tmp_path, TXN) as history:
        assert history.tables_of({TXN}) == {id for id, _ in own}
    found = undo(tmp_path)
    assert expected in repr(found)
    monkeypatch.setattr(_LogHistory, "tables_of", lambda *_: None)
    assert undo(tmp_path) == found
