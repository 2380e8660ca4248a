"""The remaining files of a log show some losses, and a healthy log shows none."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.codec.proto.log_backup_pb2 import Metadata
from bkctl.codec.tso import compose
from bkctl.keys import ALL_KEYS, NO_KEYS
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.replay.loss_signs import DDL_JOB_TABLE, MOST_RECORDS, SignFinder
from bkctl.pitr.replay.versions import LogWindow
from bkctl.storage.local import LocalStorage
from bkctl.tidb.tablecodec import string_key
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import row_key
from tests.support.console import bkctl
from tests.support.pitr.scenes import FULL, PLAIN, Scene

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


def renew(log: LogWriter, second: int, resolved: int, *, is_new_leader: bool = False) -> None:
    """Flush a renewal of the GC lease, with the resolved timestamp of the flush before it."""
    before = set(log.folder.rglob("*.meta"))
    put(log, row_key(SETTINGS, 3), b"tikv_gc_leader_lease", second)
    if is_new_leader:
        put(log, row_key(SETTINGS, 1), b"tikv_gc_leader_uuid", second)
    log.flush()
    (path,) = set(log.folder.rglob("*.meta")) - before
    metadata = Metadata.FromString(path.read_bytes())
    metadata.file_groups[0].parts[0].resolved_ts = resolved * SECOND
    path.write_bytes(metadata.SerializeToString())


@pytest.mark.parametrize(("version", "is_loss"), [(8, False), (9, True), (10_008, False)])
def test_a_skipped_schema_version(log, version, is_loss):
    put(log, VERSION, b"7", 100)
    put(log, VERSION, b"%d" % version, 200)
    assert [bool(sign(log, at=at)) for at in (100, 150, 300)] == [False, is_loss, is_loss]
    assert not sign(log, after=200)


def test_a_lapsed_lease_affects_only_its_time(log):
    for second in (10, 70, 310, 370):
        renew(log, second, second - 5)
    assert "GC lease" in sign(log)
    windows = (1, 70), (1, 100), (200, 250), (300, END), (310, END)
    assert [bool(sign(log, *each)) for each in windows] == [False, True, True, True, False]


@pytest.mark.parametrize(
    ("second", "resolved", "is_new_leader"),
    [(3700, 3690, True), (400, 75, False), (400, 0, False), (190, 185, False)],
    ids=["TiDB was stopped", "PD was stopped", "TiKV was stopped", "one renewal failed"],
)
def test_an_outage_is_no_loss(log, second, resolved, is_new_leader):
    renew(log, 70, 60)
    renew(log, second, resolved, is_new_leader=is_new_leader)
    assert not sign(log)


def test_a_part_that_spans_the_lapse_shows_that_no_flush_is_lost(log):
    put(log, row_key(SETTINGS, 3), b"tikv_gc_leader_lease", 70)
    renew(log, 400, 395)
    assert not sign(log)


@pytest.mark.parametrize("table_id", [DDL_JOB_TABLE, 100])
def test_a_value_needs_an_end_once_the_checkpoint_has_passed_its_flush(log, table_id):
    key = row_key(table_id, 1)
    log.record("default", key, 100 * SECOND, bytes(300))
    assert "no commit" in sign(log)
    assert bool(sign(log, keys=NO_KEYS)) == (table_id == DDL_JOB_TABLE)
    assert [sign(log, at=99), sign(log, after=100), sign(log, at=110, end=110)] == [""] * 3
    log.roll_back(key, 100 * SECOND)
    assert not sign(log)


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


def test_commands_refuse_until_a_backup_overrules_the_sign(tmp_path):
    scene = Scene(tmp_path)
    scene.log.put(VERSION, b"7", 19, 20)
    scene.log.put(VERSION, b"9", 29, 30)
    source = "--storage", tmp_path / "repo", "--log", scene.log.finish(100)
    restore = "restore", *source, "--filter", "shop.plain", "--at", 50, "--to"
    for command in (*restore, tmp_path / "a"), ("changes", *source, "--start-ts", 10):
        outcome = bkctl(*command)
        assert (outcome.code, "from 7 to 9" in outcome.stderr) == (2, True), outcome.stderr
    assert bkctl(*restore, tmp_path / "b", "--allow-gaps").code == 8
    assert bkctl("get", row_key(PLAIN, 2).hex(), *source).code == 8
    assert bkctl("verify", *source, "--level", "deep", "--jobs", 1).code == 5
    status = bkctl("status", *source)
    assert "from 7 to 9" in status.stdout + status.stderr
    scene.backup("later", 60, {FULL: {1: 2, 2: 2, 50: 12}, PLAIN: {1: 2, 2: 2}})
    changes = "changes", *source, "--start-ts", 10, "--end-ts", 50, "--filter", "shop.plain"
    assert [bkctl(*changes).code, bkctl(*restore, tmp_path / "c").code] == [0, 0]


@pytest.mark.parametrize(("backup_ts", "code"), [(15, 2), (60, 0)])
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
