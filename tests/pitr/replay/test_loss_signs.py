"""The remaining files of a log show some losses, and a healthy log shows none."""

from __future__ import annotations

import os
import shutil
from itertools import islice
from pathlib import Path

import pytest

from bkctl.codec.proto.log_backup_pb2 import Metadata
from bkctl.codec.tso import compose
from bkctl.keys import ALL_KEYS, NO_KEYS
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.replay.evidence.loss_signs import DDL_JOB_TABLE, MOST_RECORDS, SignFinder
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.catalog.logs.log_backup import list_log_files
from bkctl.storage.local import LocalStorage
from bkctl.tidb.tablecodec import string_key
from tests.support.br.log_migrations import restore
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import row_key
from tests.support.console import bkctl
from tests.support.pitr.scenes import BARE, EMPTY, FULL, PLAIN, Scene

pytestmark = pytest.mark.usefixtures("one_process")
SECOND, SETTINGS, END = compose(1000), 18, 9000
VERSION = string_key(b"SchemaVersionKey")


@pytest.fixture
def log(tmp_path: Path) -> LogWriter:
    return LogWriter(tmp_path, SECOND)


def sign(log: LogWriter, after: int = 1, at: int = END, keys=ALL_KEYS, end: int = END) -> str:
    """Return the evidence of a loss. The times are in seconds."""
    opened = open_log(LocalStorage(log.finish(end * SECOND)))
    window = LogWindow(opened, after * SECOND, at * SECOND)
    found = SignFinder(window, lambda: [SETTINGS]).first(keys)
    return "" if found is None else found.evidence


def put(log: LogWriter, key: bytes, value: bytes, second: int) -> None:
    log.put(key, value, second * SECOND - 1, second * SECOND)


def flush(log: LogWriter, resolved: int, store: int = 1) -> None:
    """Flush as `store`, with the resolved timestamp of the flush before it."""
    before = set(log.folder.rglob("*.meta"))
    log.flush()
    (path,) = set(log.folder.rglob("*.meta")) - before
    metadata = Metadata.FromString(path.read_bytes())
    (group,) = metadata.file_groups
    written, group.path = log.folder / group.path, group.path.replace("/00/1/", f"/00/{store}/")
    os.renames(written, log.folder / group.path)
    for part in group.parts:
        part.resolved_ts = resolved * SECOND
    path.write_bytes(metadata.SerializeToString())


def renew(log: LogWriter, second: int, resolved: int, *, is_new_leader: bool = False) -> None:
    put(log, row_key(SETTINGS, 3), b"tikv_gc_leader_lease", second)
    if is_new_leader:
        put(log, row_key(SETTINGS, 1), b"tikv_gc_leader_uuid", second)
    flush(log, resolved)


@pytest.mark.parametrize(("version", "is_loss"), [(8, False), (9, True), (10_008, False)])
def test_a_skipped_schema_version(log, version, is_loss):
    put(log, VERSION, b"7", 100)
    put(log, VERSION, b"%d" % version, 200)
    assert [bool(sign(log, at=at)) for at in (100, 150, 300)] == [False, is_loss, is_loss]
    assert not sign(log, after=200)


def test_a_lapsed_lease_affects_only_its_time(log):
    for second in (10, 70, 310, 370):
        renew(log, second, second - 5)
    assert "GC lease" in sign(log, at=400, end=400)
    windows = (1, 70), (1, 100), (200, 250), (300, 400), (310, 400)
    found = [bool(sign(log, *each, end=400)) for each in windows]
    assert found == [False, True, True, True, False]


def test_a_log_ends_where_its_files_end(log):
    for second in (10, 70, 130):
        renew(log, second, second - 5)
    assert not sign(log, at=280, end=280)
    assert "its files end earlier" in sign(log, at=281, end=281)
    windows = (1, 130), (1, 131), (1, END), (5000, END)
    assert [bool(sign(log, *each)) for each in windows] == [False, True, True, True]
    assert sign(log, at=200, end=1_000_000)


def test_a_log_without_its_end_is_complete_up_to_the_earliest_last_flush(log):
    put(log, row_key(100, 1), b"row", 50)
    flush(log, 45, store=2)
    for second in (10, 70, 130):
        renew(log, second, second - 5)
    assert [bool(sign(log, at=at)) for at in (50, 51)] == [False, True]


@pytest.mark.parametrize(("store", "is_loss"), [(1, False), (2, True)])
def test_a_later_flush_of_the_store_with_the_lease_shows_a_restart_of_tidb(log, store, is_loss):
    renew(log, 70, 60)
    put(log, row_key(100, 1), b"row", 200)
    flush(log, 195, store)
    assert bool(sign(log, at=250, end=250)) == is_loss


def test_a_renewal_after_the_checkpoint_shows_that_the_end_is_there(log):
    renew(log, 70, 60)
    put(log, row_key(SETTINGS, 3), b"tikv_gc_leader_lease", 3700)
    flush(log, 3690, store=2)
    assert not sign(log, at=3600, end=3600)


def test_commands_do_not_pass_a_log_without_its_end(tmp_path):
    scene = Scene(tmp_path)
    for second in (10, 70, 130):
        renew(scene.log, second, second - 5)
    source = "--storage", tmp_path / "repo", "--log", scene.log.finish(600 * SECOND)
    get = "get", row_key(PLAIN, 2).hex(), *source
    assert [bkctl(*get).code, bkctl(*get, "--at", 130 * SECOND).code] == [8, 0]
    assert bkctl("changes", *source, "--start-ts", 10).code == 8
    verified = bkctl("verify", *source, "--jobs", 1)
    assert (verified.code, "files end earlier" in verified.stdout + verified.stderr) == (5, True)


def test_a_copy_of_a_running_log_has_the_files_up_to_its_checkpoint(tmp_path, monkeypatch):
    log, seconds = LogWriter(tmp_path / "source/log", SECOND), iter(range(10, END, 60))

    def advance() -> None:
        for second in islice(seconds, 4):
            renew(log, second, second - 5)
        log.finish(second * SECOND)

    def list_and_advance(*arguments):
        found = list_log_files(*arguments)
        advance()
        return found

    advance()
    monkeypatch.setattr("bkctl.maintain.copy.log_backup.list_log_files", list_and_advance)
    for _ in range(2):
        assert bkctl("copy", tmp_path / "source", tmp_path / "target").code == 0
        assert bkctl("verify", "--log", tmp_path / "target/log", "--jobs", 1).code == 0


@pytest.mark.parametrize(
    ("second", "resolved", "is_new_leader"),
    [(3700, 3690, True), (400, 75, False), (400, 0, False), (190, 185, False)],
    ids=["TiDB was stopped", "PD was stopped", "TiKV was stopped", "one renewal failed"],
)
def test_an_outage_is_no_loss(log, second, resolved, is_new_leader):
    renew(log, 70, 60)
    renew(log, second, resolved, is_new_leader=is_new_leader)
    assert not sign(log, at=second + 30, end=second + 30)


def test_a_part_that_spans_the_lapse_shows_that_no_flush_is_lost(log):
    put(log, row_key(SETTINGS, 3), b"tikv_gc_leader_lease", 70)
    renew(log, 400, 395)
    assert not sign(log, at=430, end=430)


@pytest.mark.parametrize("table_id", [DDL_JOB_TABLE, 100])
def test_a_value_needs_an_end_once_the_checkpoint_has_passed_its_flush(log, table_id):
    key = row_key(table_id, 1)
    log.record("default", key, 100 * SECOND, bytes(300))
    assert "no commit" in sign(log)
    assert bool(sign(log, keys=NO_KEYS)) == (table_id == DDL_JOB_TABLE)
    assert [sign(log, at=99), sign(log, after=100), sign(log, at=110, end=110)] == [""] * 3
    log.roll_back(key, 100 * SECOND)
    assert not sign(log)


@pytest.mark.parametrize(
    ("store", "resolved", "is_loss"),
    [(1, 0, False), (2, 0, False), (1, 100, False), (1, 245, True), (2, 100, True)],
    ids=["scan", "scan of another store", "next flush", "flush is lost", "other store"],
)
def test_a_pause_of_the_task_skips_a_rollback(log, store, resolved, is_loss):
    # TiKV's scan after the pause logs the commits without a resolved timestamp, and no rollback.
    log.record("default", row_key(100, 1), 100 * SECOND, bytes(300))
    flush(log, 95)
    put(log, row_key(100, 2), b"row", 250)
    flush(log, resolved, store)
    assert bool(sign(log)) == is_loss


def test_a_later_pause_does_not_explain_a_value(log):
    log.record("default", row_key(100, 1), 100 * SECOND, bytes(300))
    flush(log, 95)
    for second, resolved, store in (250, 245, 1), (900, 0, 1), (910, 0, 2):
        put(log, row_key(100, 2), b"row", second)
        flush(log, resolved, store)
    assert "no commit" in sign(log)


def test_the_scan_after_a_pause_has_the_renewals_and_schema_versions(log):
    put(log, VERSION, b"7", 60)
    renew(log, 70, 60)
    for number, second in enumerate(range(70, 3700, 60)):
        put(log, row_key(SETTINGS, 3), b"tikv_gc_leader_lease", second)
        put(log, VERSION, b"%d" % (8 + number), second)
    flush(log, 0)
    renew(log, 3730, 3725)
    assert not sign(log, at=3760, end=3760)


def test_a_restore_without_any_file_concerns_only_its_start(log):
    restore(log.folder, 200 * SECOND, 0, [9000])
    put(log, VERSION, b"7", 60)
    shutil.rmtree(log.folder / "v1/ext_backups")
    assert "br restore died" in sign(log)
    assert [sign(log, at=199), sign(log, after=200)] == ["", ""]


def test_a_long_transaction_is_no_loss(log):
    log.put(row_key(100, 1), bytes(300), 100 * SECOND, 5000 * SECOND)
    assert [sign(log, at=200), sign(log, at=200, end=4000)] == ["", ""]
    log.record("default", row_key(100, 2), 100 * SECOND, bytes(300))
    log.flush()
    name = "-".join(f"{second * SECOND:016X}" for second in (END, 100, 100, 100))
    (log.folder / "v1/backupmeta/2-0.meta").rename(log.folder / f"v1/backupmeta/{name}.meta")
    assert not sign(log)


def test_the_values_of_a_busy_table_are_not_read(log):
    for handle in range(MOST_RECORDS + 1):
        log.record("default", row_key(100, handle), 100 * SECOND, bytes(300))
    assert not sign(log)


def test_a_log_without_any_flush(log):
    assert not sign(log, at=100, end=100)
    log.finish(END * SECOND)
    command = "verify", "--log", log.folder, "--level", "size"
    assert (bkctl(*command).code, bkctl(*command, "--allow-gaps").code) == (5, 8)


def test_commands_exit_with_8_until_a_backup_overrules_the_sign(tmp_path):
    scene = Scene(tmp_path)
    scene.log.put(VERSION, b"7", 19, 20)
    scene.log.put(VERSION, b"9", 29, 30)
    source = "--storage", tmp_path / "repo", "--log", scene.log.finish(100)
    restore = "restore", *source, "--filter", "shop.plain", "--at", 50, "--to"
    for command in (*restore, tmp_path / "a"), ("changes", *source, "--start-ts", 10):
        outcome = bkctl(*command)
        assert (outcome.code, "from 7 to 9" in outcome.stderr) == (8, True), outcome.stderr
    assert bkctl(*restore, tmp_path / "b", "--allow-gaps").code == 8
    assert bkctl("get", row_key(PLAIN, 2).hex(), *source).code == 8
    assert bkctl("verify", *source, "--level", "deep", "--jobs", 1).code == 5
    status = bkctl("status", *source)
    assert "from 7 to 9" in status.stdout + status.stderr
    scene.backup("later", 60, {FULL: {1: 2, 2: 2, 50: 12}, PLAIN: {1: 2, 2: 2}})
    changes = "changes", *source, "--start-ts", 10, "--end-ts", 50, "--filter", "shop.plain"
    assert [bkctl(*changes).code, bkctl(*restore, tmp_path / "c").code] == [0, 0]


@pytest.mark.parametrize(("backup_ts", "code"), [(15, 8), (60, 0)])
def test_a_backup_after_the_sign_overrules_it_for_a_history_up_to_the_checkpoint(
    tmp_path, backup_ts, code
):
    scene = Scene(tmp_path)
    scene.log.put(VERSION, b"7", 19, 20)
    scene.log.put(VERSION, b"9", 29, 30)
    scene.backup("later", backup_ts, {FULL: {1: 2, 2: 2, 50: 12}, PLAIN: {1: 2, 2: 2}})
    source = "--storage", tmp_path / "repo", "--log", scene.log.finish(100)
    outcome = bkctl("changes", *source, "--start-ts", 10, "--filter", "shop.plain")
    assert outcome.code == code, outcome.stderr


@pytest.mark.parametrize(
    "later",
    [None, {1: 2, 2: 2, 50: 12}, {1: 2, 50: 12}],
    ids=["no backup", "the other table agrees", "the other table differs"],
)
def test_other_tables_do_not_clear_a_sign_for_a_dropped_table(tmp_path, later):
    scene = Scene(tmp_path)
    for second in (10, 70, 310, 370):
        renew(scene.log, second, second - 5)
    if later:
        scene.backup("later", 500 * SECOND, {FULL: later}, tables=(FULL, EMPTY, BARE))
    scene.log.meta(b"DB:2", b"Table:%d" % PLAIN, None, 450 * SECOND)
    source = "--storage", tmp_path / "repo", "--log", scene.log.finish(600 * SECOND)
    outcome = bkctl("get", row_key(PLAIN, 2).hex(), *source, "--at", 400 * SECOND)
    assert (outcome.code, "GC lease" in outcome.stderr) == (8, True), outcome.stderr
    assert outcome.stdout
