"""Rows that a log does not have are detected, and healthy logs raise no alarm."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from bkctl.errors import DamagedBackupError
from bkctl.keys import KeyRange, KeySet
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.damage import LogSalvage
from bkctl.pitr.replay.backup import find_recorded_gaps
from bkctl.pitr.replay.evidence.witnesses import Witness
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import StorageSpec
from bkctl.tidb.schema.ingest_record import IngestRecord
from bkctl.tidb.tablecodec import MAX_TABLE_ID, TablePart
from tests.support.br.archives import schema
from tests.support.br.table_backups import ddl_job, row_key
from tests.support.pitr.scenes import (
    BARE,
    EMPTY,
    END_TS,
    FULL,
    NAMES,
    NEW,
    PLAIN,
    Scene,
    definition,
    entry,
)


@pytest.fixture
def scene(tmp_path: Path) -> Scene:
    return Scene(tmp_path)


def test_real_inserts_are_proven(scene):
    scene.write(PLAIN, 3, 20)
    scene.delete(PLAIN, 4, 20)  # inserted and deleted by one transaction
    scene.insert(EMPTY, 1, 20)
    scene.allocate(BARE, 30_000, 19)
    scene.log.put(row_key(BARE, 1), b"new", 17, 20)
    scene.write(BARE, 2, 30)
    assert scene.gaps() == ""
    assert [scene.doubted(each) for each in (FULL, PLAIN, EMPTY, BARE)] == [[]] * 4


def test_an_unproven_insert_is_doubted_but_is_no_gap(scene):
    scene.write(BARE, 1, 20)
    assert (scene.gaps(), scene.doubted(BARE)) == ("", [1])


def test_a_proof_ends_when_the_table_becomes_empty(scene):
    scene.write(PLAIN, 3, 18)
    for handle in (1, 2, 3):
        scene.delete(PLAIN, handle, 20)
    scene.write(PLAIN, 1, 30)
    assert (scene.doubted(PLAIN), scene.doubted(PLAIN, 25)) == ([], [1])


@pytest.mark.parametrize("table_id", [FULL, EMPTY])
def test_a_new_row_without_an_index_entry_was_ingested(scene, table_id):
    scene.write(table_id, 7, 20)
    scene.insert(table_id, 8, 30)
    assert f"`{NAMES[table_id]}` has rows that are in neither" in scene.gaps()
    # Row 8 may be a REPLACE of an ingested row.
    assert scene.doubted(table_id, 15) == [7, 8]


def test_a_replaced_index_entry_proves_no_insert(scene):
    scene.insert(EMPTY, 7, 20)
    scene.log.delete(entry(EMPTY, "old"), 19, 20)
    assert "`empty`" in scene.gaps()
    assert scene.doubted(EMPTY) == [7]


def test_a_delete_after_the_selected_time_reveals_rows(scene):
    scene.delete(BARE, 1, 50)
    assert "`bare`" in scene.gaps(at=40)
    assert scene.doubted(BARE) == [1]


@pytest.mark.parametrize(("value", "is_import"), [(3, True), (30_000, False), (500_000, True)])
def test_a_counter_that_rises_without_an_insert(scene, value, is_import):
    scene.allocate(BARE, value, 20)
    scene.write(BARE, 1, 30)
    assert ("ID counter" in scene.gaps(), scene.doubted(BARE)) == (is_import, [1])


def test_a_table_that_bkctl_restored(scene):
    scene.create("CREATE TABLE `shop`.`new_restoring_1a2b3c_0` (id INT)")
    scene.write(NEW, 1, 20)
    assert "bkctl restore --tidb loaded table `shop`.`new`" in scene.gaps()
    assert scene.doubted(NEW) == [1]


@pytest.mark.parametrize("aside", [("shop_replaced_7", "plain"), ("shop", "plain_replaced_7")])
def test_the_table_that_a_restored_one_replaces_is_complete(scene, aside):
    old = definition(PLAIN) | {"name": {"O": aside[1], "L": aside[1]}}
    query = "RENAME TABLE `plain` TO `{}`.`{}`, `new_restoring_1a2b3c_0` TO `new`".format(*aside)
    scene.create()
    renamed = {"MultipleTableInfos": [old, definition(NEW)]}
    scene.log.job(2, ddl_job(47, NEW, NEW, 16) | {"query": query, "binlog": renamed}, 17)
    assert "bkctl restore --tidb loaded table `shop`.`new`" in scene.gaps()
    assert "plain" not in scene.gaps()


def test_a_table_that_bkctl_restored_in_transactions_is_complete(scene):
    scene.create("CREATE TABLE `shop`.`new_restoring_1a2b3c_0` (id INT)")
    scene.log.put(entry(EMPTY, 1), b"0", 17, 18)
    for table_id in (NEW, EMPTY):
        scene.write(table_id, 1, 20)
    record = IngestRecord(21, (NEW, EMPTY), is_logged=True)
    scene.log.put(record.key, record.value, 22, 23)
    scene.write(EMPTY, 1, 30)
    assert (scene.gaps(), scene.doubted(EMPTY, 25)) == ("", [])


def test_a_table_that_bkctl_overwrote(scene):
    record = IngestRecord(20, (PLAIN,))
    scene.log.put(record.key, record.value, 21, 22)
    scene.write(PLAIN, 1, 18)
    scene.write(PLAIN, 2, 25)
    for handle in (1, 2, 3):
        scene.write(PLAIN, handle, 40)
    assert scene.gaps(at=19) == ""
    assert "bkctl restore --as-new loaded table `shop`.`plain`" in scene.gaps(at=20)
    assert scene.doubted(PLAIN, 30) == [1, 3]


def test_a_later_backup_has_rows_that_the_log_lacks(scene):
    scene.write(PLAIN, 1, 40)
    scene.backup("later", 60, {FULL: {1: 2, 2: 2, 50: 12}, PLAIN: {1: 40, 2: 30}})
    assert scene.gaps(at=25) == ""
    assert scene.gaps(at=35).startswith("table `shop`.`plain` has rows that are in neither")
    assert scene.doubted(PLAIN) == [1]


def test_the_cluster_has_rows_that_the_log_lacks(scene):
    commits = [(row_key(BARE, 1), 30), (row_key(FULL, 50), 12), (row_key(FULL, 51), END_TS + 1)]
    scene.cluster = Witness(
        "the cluster", lambda keys, _: (each for each in commits if each[0] in KeySet((keys,)))
    )
    [reason] = scene.gaps().splitlines()
    assert "`bare`" in reason
    assert "the cluster has rows" in reason


def test_a_filter_shows_in_an_insert_without_index_entries(tmp_path):
    scene = Scene(tmp_path, is_filtered=True)
    scene.write(FULL, 1, 18)
    assert "task has a --filter" not in scene.gaps()
    scene.write(FULL, 3, 20)
    gaps = scene.gaps()
    assert "task has a --filter" in gaps
    assert "may lack writes to table `shop`.`plain`" in gaps
    assert "writes to table `shop`.`full`" not in gaps
    assert "index `k` of table `shop`.`full` is not observed" in gaps
    assert scene.doubted(FULL) == []


@pytest.mark.parametrize("kind", ["vector_index", "inverted_index", "full_text_index"])
def test_a_filter_leaves_no_gap_in_an_index_that_only_tiflash_stores(tmp_path, kind):
    scene = Scene(tmp_path, is_filtered=True)
    table = definition(FULL)
    table["index_info"].append({"id": 2, "idx_name": {"O": "c", "L": "c"}, "state": 5, kind: {}})
    scene.log.meta(b"DB:%d" % json.loads(schema("shop").db)["id"], b"Table:%d" % FULL, table, 15)
    scene.write(FULL, 3, 20)
    gaps = scene.gaps()
    assert "index `k` of table `shop`.`full` is not observed" in gaps
    assert "index `c`" not in gaps


@pytest.mark.parametrize("has_job_table", [False, True])
def test_a_filter_shows_in_ddl_without_its_job_table(tmp_path, has_job_table):
    scene = Scene(tmp_path, is_filtered=True)
    scene.create(seq_num=1)
    if has_job_table:
        scene.write(MAX_TABLE_ID - 2, 1, 13)
    assert ("`new`, because the log backup task has a --filter" in scene.gaps()) != has_job_table


def test_the_ranges_of_the_task_decide(tmp_path):
    scene = Scene(tmp_path, is_filtered=True)
    rows = (TablePart(each).prefix for each in (FULL, EMPTY, BARE))
    observed = KeySet.of(KeyRange(each, each[:-1] + b"s") for each in rows)
    scene.cluster = Witness("the cluster", lambda keys, ts: iter(()), observed)
    [reason] = scene.gaps().splitlines()
    assert "`shop`.`plain`, because the log backup task does not observe it" in reason


@pytest.mark.parametrize("at", [50, END_TS])
@pytest.mark.parametrize("has_metadata", [False, True])
def test_skipped_damage_is_not_refused_as_a_filter(tmp_path, at, has_metadata):
    scene, salvage = Scene(tmp_path, is_filtered=True), LogSalvage()
    scene.log.put(entry(FULL, 3), b"0", 19, 20)
    scene.log.flush()
    next(tmp_path.rglob("*.log")).unlink()
    if not has_metadata:
        next(tmp_path.rglob("*.meta")).write_bytes(b"")
    scene.write(FULL, 3, 20)
    assert scene.gaps(at, salvage) == ""
    uncertain = KeySet.of(each.keys for each in salvage.losses)
    assert (entry(FULL, 3) in uncertain, row_key(PLAIN, 1) in uncertain) == (True, not has_metadata)


def test_later_damage_does_not_hide_a_filter(tmp_path):
    scene = Scene(tmp_path, is_filtered=True)
    scene.write(FULL, 3, 20)
    scene.log.finish(END_TS)
    later = f"{1:032X}-d{80:016X}l{80:016X}u{90:016X}.meta"
    (tmp_path / "log/v1/backupmeta" / later).write_bytes(b"")
    assert "may lack writes to table `shop`.`plain`" in scene.gaps(50)
    assert "cannot look for signs of missing rows" in scene.warnings[0]


@pytest.mark.parametrize("at", [50, END_TS])
def test_a_corrupt_base_makes_only_its_table_uncertain(scene, at):
    scene.corrupt_base(FULL)
    with pytest.raises(DamagedBackupError):
        scene.gaps(at)
    assert scene.gaps(at, LogSalvage()) == ""
    assert (scene.uncertain, scene.warnings) == (keys_of_ids([FULL]), ())


def test_a_corrupt_base_does_not_hide_an_import_into_another_table(scene):
    scene.corrupt_base(FULL)
    scene.write(EMPTY, 7, 60)  # It shows only after the selected time.
    assert "`empty` has rows that are in neither" in scene.gaps(50, LogSalvage())


def test_a_corrupt_file_does_not_hide_what_a_later_backup_has_of_other_tables(scene):
    scene.backup("later", 90, {FULL: {1: 2}, BARE: {1: 40}})
    scene.corrupt_base(FULL, "later")
    assert "`bare` has rows that are in neither" in scene.gaps(50)
    assert ["cannot check the log against" in each for each in scene.warnings] == [True]


def test_a_corrupt_base_that_hides_a_filter_proves_no_table(tmp_path):
    scene, salvage = Scene(tmp_path, is_filtered=True), LogSalvage()
    scene.write(FULL, 3, 20)
    scene.corrupt_base(FULL)
    with pytest.raises(DamagedBackupError):
        scene.gaps()
    assert "may lack writes to table `shop`.`plain`" in scene.gaps(END_TS, salvage)
    assert row_key(FULL, 3) in scene.uncertain


def test_recorded_gaps_need_no_temporary_directory(scene, monkeypatch):
    scene.create("/*from(br)*/")
    monkeypatch.setattr("tempfile.tempdir", str(scene.folder / "repo/base/backupmeta"))
    base = BackupChoice(StorageSpec("local", str(scene.folder / "repo")), "base")
    (gap,) = find_recorded_gaps(base, open_log(LocalStorage(scene.log.finish(END_TS))))
    assert "br restore loaded" in gap.reason
