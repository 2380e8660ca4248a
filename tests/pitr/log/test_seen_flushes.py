"""A `.meta` file that a verification has seen must not vanish."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from bkctl.codec.tso import compose
from bkctl.errors import StorageError
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.file_times import TimestampRange
from bkctl.pitr.log.migrations import Migrations
from bkctl.pitr.log.seen_flushes import Flush, SeenFlushes
from bkctl.repository.catalog.checks import CheckRecords
from bkctl.repository.catalog.logs.log_backup import LogRange
from bkctl.storage.base import DeniedError
from bkctl.storage.local import LocalStorage
from bkctl.verify.files import log_backup
from tests.support.br.log_migrations import compact, migrate
from tests.support.br.table_backups import row_key
from tests.support.console import bkctl
from tests.support.pitr.scenes import END_TS, FULL, PLAIN, Scene

pytestmark = pytest.mark.usefixtures("one_process")
HOUR = compose(3_600_000)


@pytest.fixture
def scene(tmp_path: Path) -> Scene:
    """A log whose flushes 2, 3 and 4 update a row at the times 20, 40 and 60."""
    made = Scene(tmp_path)
    for ts in (20, 40, 60):
        made.log.flush()
        made.write(PLAIN, 1, ts)
    made.log.finish(END_TS)
    return made


def run(scene: Scene, *words: object, log: str = "log"):
    return bkctl(*words, "--storage", scene.folder / "repo", "--log", scene.folder / log)


def verify(scene: Scene, level: str = "size", log: str = "log"):
    return run(scene, "verify", "--level", level, "--jobs", 1, log=log)


def get(scene: Scene, at: int):
    return run(scene, "get", row_key(PLAIN, 1).hex(), "--at", at)


def remove(log: Path, flush: int) -> None:
    (log / f"v1/backupmeta/{flush}-0.meta").unlink()
    (log / f"v1/20260101/00/1/{flush}-0.log").unlink()


def truncate(log: Path, ts: int) -> None:
    (log / "v1_stream_trancate_safepoint.txt").write_text(str(ts))


def test_a_loss_is_reported_until_the_file_is_back(scene):
    log = scene.log.folder
    assert verify(scene).code == 0
    shutil.copytree(log, scene.folder / "saved")
    remove(log, 3)
    for level in ("size", "deep"):
        outcome = verify(scene, level)
        assert (outcome.code, "3-0.meta" in outcome.stdout + outcome.stderr) == (5, True)
    status = run(scene, "status")
    assert "3-0.meta: is gone" in status.stdout + status.stderr
    assert bkctl("verify", "--log", log).code == 0
    shutil.copytree(scene.folder / "saved", log, dirs_exist_ok=True)
    assert verify(scene).code == 0
    assert not list(scene.folder.glob("repo/.bkctl-checks/*.findings"))


def test_only_reads_across_the_loss_are_refused(scene):
    verify(scene)
    remove(scene.log.folder, 3)
    scene.backup("later", 70, {FULL: {1: 2, 2: 2, 50: 12}, PLAIN: {1: 60, 2: 2}})
    assert [get(scene, at).code for at in (40, 65, 80)] == [5, 5, 0]
    assert run(scene, "scan", "--at", 65, "--skip-damaged").code == 8
    shutil.rmtree(scene.folder / "repo/later")
    assert get(scene, 39).code == 0
    outcome = run(scene, "changes", "--start-ts", 50)
    assert (outcome.code, "3-0.meta is gone" in outcome.stderr) == (5, True)


def test_a_truncation_explains_only_the_files_before_it(scene):
    log = scene.log.folder
    verify(scene)
    for flush in (1, 2, 3):
        remove(log, flush)
    truncate(log, 39)
    assert verify(scene).code == 5
    truncate(log, 40)
    assert verify(scene).code == 0


def test_a_truncation_during_the_check_is_no_loss(scene, monkeypatch):
    verify(scene)
    listing = log_backup.list_metadata

    def truncating(*arguments):
        truncate(scene.log.folder, 30)
        remove(scene.log.folder, 2)
        return listing(*arguments)

    monkeypatch.setattr(log_backup, "list_metadata", truncating)
    assert verify(scene).code == 0


def test_a_compaction_is_no_loss(scene):
    verify(scene)
    opened = open_log(LocalStorage(scene.log.folder))
    compact(scene.log.folder, 15, 50)
    migrate(scene.log.folder)
    assert not (scene.log.folder / "v1/backupmeta/3-0.meta").exists()
    assert (verify(scene).code, get(scene, 50).code) == (0, 0)
    with pytest.raises(StorageError, match="repeat the command"):
        list(opened.checked_by(LocalStorage(scene.folder / "repo")).versions(10, END_TS))


@pytest.mark.parametrize(("checkpoint", "code"), [(59, 0), (60, 5)])
def test_a_copy_needs_the_files_up_to_its_checkpoint(scene, checkpoint, code):
    verify(scene)
    copy = shutil.copytree(scene.log.folder, scene.folder / "copy")
    remove(copy, 4)
    (copy / "v1/global_checkpoint/1.ts").write_bytes(checkpoint.to_bytes(8, "little"))
    assert verify(scene, log="copy").code == code
    remove(scene.log.folder, 4)
    assert verify(scene).code == 5


def test_a_log_in_the_repository_is_remembered(scene):
    log = scene.log.folder.rename(scene.folder / "repo/log")
    command = "verify", "log", "--storage", scene.folder / "repo", "--level", "size"
    assert bkctl(*command).code == 0
    remove(log, 3)
    assert bkctl(*command).code == 5


def test_a_read_only_repository_causes_no_warning(scene, monkeypatch):
    def deny(*arguments):
        raise DeniedError("read-only")

    monkeypatch.setattr(LocalStorage, "write", deny)
    outcome = verify(scene)
    (line,) = (each for each in outcome.stderr.splitlines() if "names of its files" in each)
    assert (outcome.code, "warning" in line) == (0, False)


def test_only_the_hours_that_matter_are_read_and_written(tmp_path, monkeypatch):
    records, used = CheckRecords(LocalStorage(tmp_path)), []
    times = [hour * HOUR + 5 for hour in range(1, 6)]
    flushes = [Flush(f"v1/backupmeta/{ts} a.meta", ts - 2, ts, ts - 1) for ts in times]
    SeenFlushes(records, "log").update(flushes[:4], LogRange(1, 9 * HOUR), Migrations())
    read, write = records.read, records.write
    monkeypatch.setattr(records, "write", lambda *e: used.append(e[1]) or write(*e))
    SeenFlushes(records, "log").update(flushes, LogRange(2 * HOUR, 9 * HOUR), Migrations())
    assert used == ["flushes.5", "flushes"]
    assert sorted(records.kinds("log")) == ["flushes", *(f"flushes.{n}" for n in range(2, 6))]
    monkeypatch.setattr(records, "read", lambda *e: used.append(e[1]) or read(*e))
    absent = SeenFlushes(records, "log").absent(TimestampRange(3 * HOUR, 4 * HOUR), ())
    assert (absent, used[2:]) == ([flushes[2]], ["flushes", "flushes.3"])
