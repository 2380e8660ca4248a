"""The tables of a `br restore point` into the logged cluster are never read without their rows."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from bkctl.errors import DamagedBackupError
from bkctl.pitr.log import restores
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.schemas import FinishedJob
from bkctl.pitr.replay.evidence.point_restores import POINT_RESTORE, marked_loads
from bkctl.pitr.replay.table_events import TableShape
from bkctl.repository.backup_dir.own_files import select_own_files
from bkctl.storage.local import LocalStorage
from bkctl.tidb.schema.ddl_jobs import ALTER_TABLE_MODE, DdlJob
from bkctl.tidb.tablecodec import string_key
from tests.support.br.log_migrations import point_restore, write
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import ddl_job, row_key, table_info
from tests.support.console import bkctl
from tests.support.pitr.scenes import BARE, NEW, PLAIN, Scene, definition

START, DEFINED, END = 30, 31, 50
LOADED = "br restore point loaded table `shop`.`new` after the base backup"
CREATE_DATABASE = {
    "type": 1,
    "state": 6,
    "start_ts": DEFINED + 1,
    "query": "CREATE DATABASE IF NOT EXISTS `__TiDB_BR_Temporary_Log_Restore_Checkpoint_1`",
}


@pytest.fixture
def scene(tmp_path: Path) -> Scene:
    return Scene(tmp_path)


def replay(scene: Scene, document: dict, physical_id: int = NEW) -> None:
    """Write a definition without a DDL job, and a row that seems older than the base backup."""
    scene.log.put(string_key(b"NextGlobalID"), b"%d" % NEW, START - 1, START)
    scene.log.meta(b"DB:2", b"Table:%d" % NEW, document, DEFINED)
    scene.log.put(row_key(physical_id, 1), b"replayed", 7, 8)


def test_the_blocklist_concerns_only_its_tables_and_times(scene):
    scene.create()
    point_restore(scene.log.folder, START, END, [NEW])
    assert scene.gaps(START - 1) == ""
    for at in (START, END, END + 1):
        [reason] = scene.gaps(at).splitlines()
        assert LOADED in reason


def test_a_partition_in_the_blocklist_refuses_its_table(scene):
    replay(scene, table_info("new", (NEW, 21, 22)), 22)
    point_restore(scene.log.folder, START, END, [22])
    assert LOADED in scene.gaps()


@pytest.mark.parametrize(("end_ts", "is_during"), [(10, False), (11, True)])
def test_the_base_backup_must_be_from_after_the_restore(scene, end_ts, is_during):
    point_restore(scene.log.folder, 6, end_ts, [PLAIN])
    scene.write(PLAIN, 1, 60)
    assert bool(scene.gaps()) == is_during
    assert not scene.warnings
    # br may have replaced the row that the base backup has.
    assert scene.doubted(PLAIN, 55) == [1] * is_during


@pytest.mark.parametrize(("tables", "code"), [("shop.*", 8), ("shop.bare", 0)])
def test_a_table_that_the_base_backup_missed_concerns_only_its_readers(scene, tables, code):
    scene.log.meta(b"DB:2", b"Table:%d" % NEW, definition(NEW), 8)
    point_restore(scene.log.folder, 6, 11, [NEW])
    source = "--storage", scene.folder / "repo", "--log", scene.log.finish(100)
    done = bkctl("restore", *source, "--filter", tables, "--to", scene.folder / "out")
    assert (done.code, "during the base backup" in done.stderr) == (code, bool(code)), done.stderr


def test_only_rows_that_were_written_after_the_restore_have_known_old_values(scene):
    replay(scene, definition(NEW))
    point_restore(scene.log.folder, START, END, [NEW])
    scene.write(NEW, 2, 55)
    scene.write(NEW, 1, 70)
    scene.write(NEW, 2, 70)
    assert scene.doubted(NEW, 60) == [1]


@pytest.mark.parametrize("damage", [lambda data: b"", lambda data: data[:-1], "id"])
def test_a_corrupt_blocklist_is_damage_during_its_restore(scene, damage):
    path = point_restore(scene.log.folder, START, END, [99])
    data = path.read_bytes()
    path.write_bytes(data.replace(b"\x1a\x01c", b"\x1a\x01d") if damage == "id" else damage(data))
    assert scene.gaps(START - 1) == ""
    with pytest.raises(DamagedBackupError, match=f"{path.name} is corrupt"):
        scene.gaps()
    assert bkctl("verify", "--log", scene.log.folder).code == 5


def test_a_blocklist_of_a_real_br_is_read(tmp_path):
    data = bytes.fromhex(
        "088380b0d4eca8e1c5061a06a101bb01bc012220a45f867008e6f2fe22a01d35743cfb1f8e9d4b060ad3deed"
        "f61f7a4f5a15b5a32a0172308280b0aaafa8e1c506388180e099a6a8e1c506"
    )
    log = LogWriter(tmp_path, 5).finish(10)
    write(log, f"{restores.BLOCKLISTS_FOLDER}/R068B8546CA8C0003_S068B854263380001.meta", data)
    [found] = open_log(LocalStorage(log)).restores
    assert (found.problem, found.table_ids) == ("", {161, 187, 188})
    assert (found.times.first, found.times.last) == (0x068B854263380001, 0x068B8546CA8C0003)


def test_a_blocklist_that_a_truncation_removes_meanwhile_is_no_damage(scene, monkeypatch):
    path, read_whole = point_restore(scene.log.folder, 1, 2, [NEW]), restores.read_whole
    monkeypatch.setattr(restores, "read_whole", lambda *args: path.unlink() or read_whole(*args))
    assert open_log(LocalStorage(scene.log.finish(60))).restores == []


def test_verify_gives_the_times_and_a_copy_keeps_the_blocklist(scene, tmp_path):
    log = LogWriter(tmp_path / "logs/log", 5).finish(60)
    name = point_restore(log, START, END, [NEW]).relative_to(log)
    write(log, "v1/LOCK.READ.00000000000000aa", b"{}")
    verified = bkctl("verify", "--log", log)
    assert (verified.code, "a br restore point began" in verified.stdout) == (0, True)
    copied = bkctl("copy", log.parent, tmp_path / "copy", "log")
    assert copied.code == 0, copied.stderr
    assert (tmp_path / "copy/log" / name).read_bytes() == (log / name).read_bytes()
    assert not list(tmp_path.glob("copy/log/v1/LOCK*"))
    assert select_own_files([str(name)]) == {str(name)}


def test_a_filtered_restore_without_a_blocklist_shows_in_the_mode(scene):
    replay(scene, definition(NEW) | {"mode": 2})
    scene.log.meta(b"DB:2", b"Table:%d" % NEW, definition(NEW), END)
    assert scene.gaps(DEFINED - 1) == ""
    assert "br restore point was still loading table `shop`.`new`" in scene.gaps(END - 1)
    assert LOADED in scene.gaps(END)


def test_a_mode_that_was_set_before_the_base_backup_shows_in_the_job_that_resets_it(scene):
    scene.log.meta(b"DB:2", b"Table:%d" % BARE, definition(BARE), END)
    scene.log.job(1, ddl_job(ALTER_TABLE_MODE, BARE, BARE, END - 1), END + 1)
    assert "an import or a restore loaded table `shop`.`bare`" in scene.gaps()


def test_an_unfiltered_restore_without_a_blocklist_shows_in_a_definition_without_a_job(scene):
    replay(scene, table_info("new", (NEW, 21)), 21)
    scene.log.job(2, CREATE_DATABASE, DEFINED + 3)
    assert LOADED in scene.gaps()


def test_other_tables_are_not_taken_for_those_of_an_unfiltered_restore(scene):
    scene.create()
    scene.log.meta(b"DB:2", b"Table:%d" % PLAIN, definition(PLAIN), 20)  # Its job still runs.
    scene.log.job(2, CREATE_DATABASE, DEFINED + 3)
    assert scene.gaps() == ""


def test_only_definitions_outside_all_jobs_are_looked_up_in_the_base_backup():
    # A long job that overlaps a shorter one, a job of one instant, and that of the checkpoints.
    times = {12: 14, 10: 20, 24: 24, 28: 29}
    jobs = [
        FinishedJob(end, DdlJob(**CREATE_DATABASE | {"start_ts": start}))
        for start, end in times.items()
    ]
    written = {ts: (ts, TableShape(ts)) for ts in range(8, 32)}
    events = Mock(definitions=written.values, shapes=Mock(side_effect=lambda id: [written[id]]))
    outside = [8, 9, 21, 22, 23, 25, 26, 27]
    found = [(loader, ts) for _, loader, ts in marked_loads(events, jobs)]
    assert found == [(POINT_RESTORE, ts) for ts in outside]
    assert events.shapes.call_count == len(outside)
