"""A replay refuses before its download what it can, and does not repeat work."""

import os
from pathlib import Path

import pytest

from bkctl.errors import StorageError, UsageError
from bkctl.export.sources.from_chain import ChainContents
from bkctl.pitr.log import part_index
from bkctl.pitr.log.damage import DamageCheck, LogSalvage
from bkctl.pitr.log.part_reader import DamagedLogError
from bkctl.pitr.replay.backup import Indexes, ReplayRequest, replaying, select_keys
from bkctl.pitr.replay.evidence import row_audit
from bkctl.pitr.replay.range_passes import RangePasses
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_reader import BackupChoice, ChainReader
from bkctl.storage.url import StorageSpec
from bkctl.tidb.tablecodec import TablePart
from tests.support.br.table_backups import CREATE_TABLE, ddl_job
from tests.support.console import bkctl
from tests.support.pitr.scenes import BARE, EMPTY, END_TS, FULL, NEW, PLAIN, Scene, definition

pytestmark = pytest.mark.usefixtures("one_process")


def replay(scene, indexes=Indexes.READ, salvage=None):
    backup = BackupChoice(StorageSpec("local", str(scene.folder / "repo")), "base", END_TS)
    request = ReplayRequest(backup, select_keys(None), indexes)
    log = scene._open().salvaging(salvage) if salvage else scene._open()
    with replaying(request, log) as result:
        return result


def test_an_ingested_index_is_refused_before_the_rows_are_read(tmp_path, monkeypatch):
    scene, filling = Scene(tmp_path), definition(FULL)
    filling["index_info"][0]["backfill_state"] = 1
    scene.log.meta(b"DB:2", b"Table:%d" % FULL, filling, 20)
    scene.log.meta(b"DB:2", b"Table:%d" % FULL, definition(FULL), 22)
    scene.log.job(1, ddl_job(7, FULL, FULL, 19), 24)
    assert replay(scene, Indexes.REBUILD).empty_indexes == {(FULL, 1)}
    assert not replay(scene, Indexes.IGNORE).gaps
    monkeypatch.delattr(RangePasses, "run")
    for salvage in None, LogSalvage():
        with pytest.raises(UsageError, match="ADD INDEX"):
            replay(scene, salvage=salvage)


@pytest.mark.parametrize("command", [["restore"], ["export", "--format", "csv"]])
def test_a_full_directory_is_refused_before_the_replay(tmp_path, monkeypatch, command):
    log = Scene(tmp_path).log.finish(END_TS)
    (tmp_path / "out").mkdir()
    (tmp_path / "out/other").write_text("text")
    monkeypatch.delattr(RangePasses, "run")
    source = "--storage", tmp_path / "repo", "--log", log
    outcome = bkctl(*command, *source, "--to", tmp_path / "out")
    assert (outcome.code, "empty directory" in outcome.stderr) == (2, True), outcome.stderr


@pytest.mark.parametrize("at", [30, END_TS])
def test_a_table_that_was_empty_is_not_counted_again(tmp_path, monkeypatch, at):
    scene = Scene(tmp_path)
    scene.allocate(BARE, 1000, 15)
    scene.write(BARE, 1001, 20)
    counted, tally = [], row_audit.Tally
    monkeypatch.setattr(row_audit, "Tally", lambda *e: counted.append(e[0]) or tally(*e))
    assert "its ID counter rose" in scene.gaps(at)
    assert not any(keys & keys_of_ids([BARE]) for keys in counted)


def test_the_start_of_a_changed_table_is_read_once_from_the_base(tmp_path, monkeypatch):
    scene, starts, pairs = Scene(tmp_path), [], ChainReader.pairs
    scene.write(PLAIN, 1, 20)
    scene.insert(EMPTY, 1, 20)
    monkeypatch.setattr(ChainReader, "pairs", lambda *e: starts.append(e[1]) or pairs(*e))
    assert not scene.gaps()
    assert [starts.count(TablePart(each).prefix) for each in (FULL, PLAIN, EMPTY)] == [1, 1, 1]


def test_a_leftover_of_a_flush_is_compared_in_one_search(tmp_path, monkeypatch):
    scene, searches, init = Scene(tmp_path, is_filtered=True), [], DamageCheck.__init__
    frames = []
    for handle in range(20):
        scene.write(PLAIN, 10 + handle, 20 + handle)
        scene.log.flush()
        frames.append(next((tmp_path / "log").rglob(f"{handle + 1}-0.log")).read_bytes())
    leftover = tmp_path / "log/v1/19700101/00/1/1-retried.log"
    leftover.parent.mkdir(parents=True)
    leftover.write_bytes(b"".join(frames))

    def counting(self, where, reader, listed, *others):
        init(self, where, reader, lambda *e: searches.append(e) or listed(*e), *others)

    monkeypatch.setattr(DamageCheck, "__init__", counting)
    log = scene._open()
    assert [len(list(log.versions(10, END_TS))) for _ in range(3)] == [20] * 3
    assert len(searches) == 1

    sorted((tmp_path / "log").rglob("*.meta"))[7].unlink()
    with pytest.raises(DamagedLogError, match="may be lost"):
        list(scene._open().versions(10, END_TS))
    salvage = LogSalvage()
    assert len(list(scene._open().salvaging(salvage).versions(10, END_TS))) == 20
    assert len({each.keys for each in salvage.losses}) == 1


def test_a_corrupt_part_between_the_leftovers_parts_is_not_needed(tmp_path):
    scene, frames = Scene(tmp_path, is_filtered=True), []
    for handle in range(3):
        scene.write(PLAIN, 10 + handle, 20 + handle)
        scene.log.flush()
        frames.append(next((tmp_path / "log").rglob(f"{handle + 1}-0.log")))
    leftover = tmp_path / "log/v1/19700101/00/1/1-retried.log"
    leftover.parent.mkdir(parents=True)
    leftover.write_bytes(frames[0].read_bytes() + frames[2].read_bytes())
    frames[1].write_bytes(bytes(frames[1].stat().st_size))
    rows = TablePart(PLAIN)
    assert scene._open().has_keys(10, END_TS, rows.prefix, rows.end)
    with pytest.raises(DamagedLogError):
        list(scene._open().versions(10, END_TS))
    (tmp_path / "log/v1/backupmeta/3-0.meta").unlink()
    frames[2].unlink()
    with pytest.raises(DamagedLogError, match="may be lost"):
        scene._open().has_keys(10, END_TS, rows.prefix, rows.end)


@pytest.mark.parametrize("is_corrupt", [False, True])
def test_damage_after_the_selected_time_hides_no_known_gap(tmp_path, is_corrupt):
    scene = Scene(tmp_path, is_filtered=True)
    scene.write(FULL, 1, 20)
    scene.log.job(1, ddl_job(CREATE_TABLE, NEW, NEW, 49) | {"seq_num": 1}, 50)  # shows a filter
    scene.log.flush()
    scene.write(EMPTY, 1, 60)
    source = "--storage", tmp_path / "repo", "--log", scene.log.finish(END_TS), "--at", 40
    if is_corrupt:
        file = next((tmp_path / "log").rglob("2-0.log"))
        file.write_bytes(bytes(file.stat().st_size))
    command = "export", *source, "--filter", "shop.bare", "--filter", "shop.empty"
    outcome = bkctl(*command, "--to", tmp_path / "out")
    assert outcome.code == 8, outcome.stderr
    assert "may lack writes to table `shop`.`bare`" in outcome.stderr


def test_an_export_is_not_replayed_to_resume_with_other_options(tmp_path, monkeypatch):
    def fail(*arguments):
        raise StorageError("the disk is full")

    source = "--storage", tmp_path / "repo", "--log", Scene(tmp_path).log.finish(END_TS)
    command = "export", *source, "--to", tmp_path / "out", "--format"
    monkeypatch.setattr(ChainContents, "run", fail)
    assert bkctl(*command, "csv").code == 1
    monkeypatch.delattr(RangePasses, "run")
    for words in ["sql"], ["csv", "--at", END_TS - 1]:
        outcome = bkctl(*command, *words, "--resume")
        assert (outcome.code, "cannot resume" in outcome.stderr) == (2, True), outcome.stderr


def test_the_index_is_refused_before_the_metadata_is_read(tmp_path, monkeypatch):
    scene, work_dir, statvfs = Scene(tmp_path), tmp_path / "work", os.statvfs
    log = scene.log.finish(END_TS)
    size = sum(each.stat().st_size for each in log.rglob("*.meta"))
    work_dir.mkdir()

    def nearly_full(path):
        if not Path(path).is_relative_to(work_dir):
            return statvfs(path)
        return os.statvfs_result((1, 1, 1 << 30, size, size, *statvfs(path)[5:]))

    monkeypatch.setattr(os, "statvfs", nearly_full)
    with scene._open().spooling(work_dir) as view:
        assert list(view.versions(10, END_TS))  # A small index needs no file.
    monkeypatch.setattr(part_index, "_CACHE_SIZE", 0)
    assert list(scene._open().versions(10, END_TS))  # It is on another volume.
    monkeypatch.delattr(part_index, "read_parts")
    source = "--storage", tmp_path / "repo", "--log", log, "--work-dir", work_dir
    outcome = bkctl("restore", *source, "--to", tmp_path / "out")
    assert outcome.code == 1
    assert f"metadata needs 1 MiB of temporary space, but {work_dir} has 0" in outcome.stderr
