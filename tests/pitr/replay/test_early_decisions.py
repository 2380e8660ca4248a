"""A replay refuses before its download what it can, and does not repeat work."""

import pytest

from bkctl.errors import UsageError
from bkctl.pitr.log.damage import DamageCheck, LogSalvage
from bkctl.pitr.log.part_reader import DamagedLogError
from bkctl.pitr.replay import row_audit
from bkctl.pitr.replay.backup import Indexes, ReplayRequest, replaying, select_keys
from bkctl.pitr.replay.range_passes import RangePasses
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.storage.url import StorageSpec
from tests.pitr.replay.test_gaps import BARE, END_TS, FULL, PLAIN, Scene, definition
from tests.support.br.table_backups import ddl_job
from tests.support.console import bkctl

pytestmark = pytest.mark.usefixtures("one_process")


def refuse(gaps):
    if gaps:
        raise UsageError(gaps[0].reason)


def replay(scene, indexes=Indexes.READ, salvage=None):
    backup = BackupChoice(StorageSpec("local", str(scene.folder / "repo")), "base", END_TS)
    request = ReplayRequest(backup, select_keys(None), indexes, refuse=refuse)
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
