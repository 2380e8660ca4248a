"""Histories from a repository, with and without a log backup."""

from __future__ import annotations

import random

import pytest

from bkctl.codec.memcomparable import encode
from bkctl.errors import DamagedBackupError, UsageError
from bkctl.history.model import UNDO_MARK, KeyHistory, Version
from bkctl.history.sources.backups import backup_history
from bkctl.history.undo.execution.marks import marked_transactions
from bkctl.repository.read import chain_records
from bkctl.storage.local import LocalStorage
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END, TablePart, hash_range, table_prefix
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import (
    ADD_PARTITION,
    CREATE_TABLE,
    EXCHANGE_PARTITION,
    br_backup,
    ddl_job,
    row_key,
    table_info,
)
from tests.support.history.repositories import backup, from_log

LONG = b"x" * 300


def of_table(history, table_id: int) -> list[KeyHistory]:
    return list(history.changed(table_prefix(table_id), table_prefix(table_id + 1)))


def test_before_images_come_from_the_log_or_else_from_the_newest_chain(tmp_path):
    backup(tmp_path / "repo/a", 10, {5: {1: b"a", 2: b"a", 3: LONG, 4: b"a", 5: b"a", 6: b"a"}})
    backup(tmp_path / "repo/b", 20, {5: {1: b"b", 2: None}}, start_ts=10)
    backup(tmp_path / "repo/too-new", 40, {5: {1: b"c"}})
    log = LogWriter(tmp_path / "log", 15)
    log.put(row_key(5, 4), b"logged", 21, 22)
    log.lock(row_key(5, 4), 23, 24)
    log.lock(row_key(5, 3), 23, 24)
    log.delete(row_key(5, 5), 29, 30)
    log.put(row_key(5, 6), b"unchanged", 29, 30)
    for handle in (1, 2, 3, 4, 5, 7):
        log.put(row_key(5, handle), b"new", 28, 31)
    log.lock(row_key(5, 7), 32, 33)
    log.finish(50)
    with from_log(tmp_path, 30) as history:
        found = of_table(history, 5)
        assert (history.end_ts, history.is_net, history.notes) == (50, False, [])
    assert [each.before for each in found] == [b"b", None, LONG, b"logged", None, None]
    assert found[-1].versions == [Version(31, 28, b"new"), Version(33, 32, None, True)]


@pytest.mark.parametrize("count", [5, 2000])
def test_sparse_and_dense_changes_find_their_before_images(tmp_path, monkeypatch, count):
    monkeypatch.setattr(chain_records, "SCAN_CHUNK", 4096)
    rng = random.Random(count)
    rows = {n: rng.randbytes(rng.choice([0, 200, 200, 256])) for n in rng.sample(range(3000), 2500)}
    backup(tmp_path / "repo/a", 10, {5: rows})
    log, changed = LogWriter(tmp_path / "log", 5), sorted(rng.sample(range(3100), count))
    for handle in changed:
        log.delete(row_key(5, handle), 11, 12)
    log.finish(20)
    with from_log(tmp_path, 10) as history:
        assert [each.before for each in of_table(history, 5)] == [rows.get(n) for n in changed]
    min((tmp_path / "repo").rglob("*.sst")).unlink()
    with pytest.raises(DamagedBackupError), from_log(tmp_path, 10) as history:
        of_table(history, 5)


def test_only_new_tables_and_partitions_need_no_base(tmp_path):
    br_backup(tmp_path / "repo/a", {"shop.orders": (5, 6)}, 10)
    log = LogWriter(tmp_path / "log", 5)
    log.job(1, ddl_job(CREATE_TABLE, 20, 20, 11), 12)
    log.job(2, ddl_job(EXCHANGE_PARTITION, 7, (5, 7), 13), 14)
    log.job(3, ddl_job(ADD_PARTITION, 5, (5, 7, 21), 15), 16)
    for table_id in (7, 8, 20, 21):
        log.put(row_key(table_id, 1), b"new", 17, 18)
    log.finish(20)
    with from_log(tmp_path, 10) as history:
        for table_id in (20, 21):
            assert [each.before for each in of_table(history, table_id)] == [None]
        for table_id in (7, 8):
            with pytest.raises(UsageError, match="does not have all rows of the table"):
                of_table(history, table_id)


@pytest.mark.parametrize("index_id", [1, None])
@pytest.mark.parametrize("has_schema", [False, True])
def test_the_marks_of_undos_need_no_base(tmp_path, index_id, has_schema):
    br_backup(tmp_path / "repo/a", {"shop.orders": 5}, 10)
    log = LogWriter(tmp_path / "log", 5)
    if has_schema:
        log.meta(
            b"DBs", b"DB:1", {"id": 1, "db_name": {"O": "mysql", "L": "mysql"}, "state": 5}, 12
        )
        log.meta(b"DB:1", b"Table:9", table_info("tidb", 9), 12)
    log.lock(TablePart(9, index_id).prefix + b"\x01" + encode(UNDO_MARK.encode()), 17, 18)
    log.finish(20)
    with from_log(tmp_path, 15) as history:
        assert marked_transactions(history) == ({17} if has_schema else set())
        assert history.notes == []


def test_the_base_must_be_of_the_same_cluster_and_within_the_log(tmp_path):
    backup(tmp_path / "repo/a", 10, {5: {1: b"a"}})
    LogWriter(tmp_path / "log", 11, cluster_id=7).finish(20)
    with pytest.raises(UsageError, match="needs a transactional backup"), from_log(tmp_path, 15):
        pass
    LogWriter(tmp_path / "log", 5, cluster_id=8).finish(20)
    with pytest.raises(UsageError, match="is of cluster 7"), from_log(tmp_path, 15):
        pass


@pytest.mark.parametrize("is_incremental", [False, True])
def test_the_net_difference_skips_equal_values(tmp_path, is_incremental):
    backup(tmp_path / "a", 10, {5: {1: b"a", 2: b"same", 3: LONG, 9: b"a"}}, auto_inc_id=1)
    rows = {1: b"b", 2: b"same", 4: LONG} | ({3: None, 8: None, 9: None} if is_incremental else {})
    backup(tmp_path / "b", 20, {5: rows}, 10 if is_incremental else 0, auto_inc_id=2)
    with backup_history(LocalStorage(tmp_path), 15, None) as history:
        assert (history.start_ts, history.end_ts, history.is_net) == (10, 20, True)
        assert all(f"backup {name} (1970" in str(history.notes[0]) for name in "ab")
        assert not list(history.changed(SCHEMAS, SCHEMAS_END))
        wanted = [(1, b"a", b"b"), (3, LONG, None), (4, None, LONG), (9, b"a", None)]
        assert of_table(history, 5) == [
            KeyHistory(row_key(5, handle), before, [Version(20, 0, after)])
            for handle, before, after in wanted
        ]
    with pytest.raises(UsageError, match="no backup ends within"):
        backup_history(LocalStorage(tmp_path), 12, 19).__enter__()


@pytest.mark.parametrize("altered_at", [9, 15])
def test_tables_in_only_one_of_brs_backups(tmp_path, altered_at):
    backup(tmp_path / "a", 10, {5: {1: b"a"}})
    backup(tmp_path / "b", 20, {6: {1: b"b"}}, update_timestamp=altered_at)
    with backup_history(LocalStorage(tmp_path), 10, 20) as history:
        schemas = history.changed(SCHEMAS, SCHEMAS_END)
        assert {each.key: each.versions[0].value is None for each in schemas} == {
            hash_range(b"DB:2", b"Table:5")[0]: True,
            hash_range(b"DB:2", b"Table:6")[0]: False,
        }
        assert not of_table(history, 5)
        assert "br's backup b" in history.unobserved(5)
        if altered_at > 10:
            assert "br's backup a" in history.unobserved(6)
            assert [each.before for each in of_table(history, 6)] == [None]
        else:
            with pytest.raises(UsageError, match=r"does not have all rows of the table shop\.t6"):
                of_table(history, 6)
