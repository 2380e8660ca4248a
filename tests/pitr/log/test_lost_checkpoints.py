"""A log without an intact checkpoint is damaged, and can be read up to the end of its files."""

from __future__ import annotations

import json
import shutil
import time
import uuid

import pytest

from bkctl.codec.tso import compose
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import row_key
from tests.support.console import bkctl
from tests.support.pitr.scenes import END_TS, PLAIN, Scene
from tests.support.pitr.ways_out import follow

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("content", "name"),
    [
        pytest.param(None, "-".join(f"{ts:016X}" for ts in (40, 1, 1, 30)), id="deleted"),
        pytest.param(b"", f"30-{uuid.UUID(int=1)}", id="empty, before 8.5.3"),
        pytest.param(bytes(8), f"{40:016X}{1:016X}-d{1:016X}l{1:016X}u{30:016X}", id="zeros"),
    ],
)
def test_skip_damaged_reads_the_rows(tmp_path, content, name):
    scene = Scene(tmp_path)
    scene.write(PLAIN, 3, 20)
    log = scene.log.finish(END_TS)
    (meta,) = log.glob("v1/backupmeta/*")
    meta.rename(meta.with_stem(name))
    source = "--storage", tmp_path / "repo", "--log", log
    get = "get", row_key(PLAIN, 3).hex(), *source, "--json"
    true = json.loads(bkctl(*get).stdout)["value"]
    (checkpoint := log / "v1/global_checkpoint/1.ts").unlink()
    if content is not None:
        checkpoint.write_bytes(content)

    assert json.loads(follow(bkctl(*get), 5).stdout)["value"] == true
    follow(bkctl("export", *source, "--to", tmp_path / "out"), 5)
    follow(bkctl("changes", *source, "--start-ts", 10, "--filter", "shop.plain"), 5)
    (without_base := tmp_path / "empty").mkdir()
    for words in (
        ("verify", *source),
        ("status", *source),
        ("status", "--storage", without_base, "--log", log),
    ):
        done = bkctl(*words)
        assert (done.code, "has no checkpoint" in done.stdout + done.stderr) == (5, True)


@pytest.mark.parametrize(
    ("state", "log_age", "backup_age", "code", "told"),
    [
        ("begun", 120, 60, 0, ""),
        ("flushed", 120, 60, 0, ""),
        ("behind the backup", 120, 60, 0, ""),
        ("begun", 120, 180, 9, "take a backup now"),
        ("flushed", 120, 180, 9, "take a backup now"),
        ("begun", 7200, 60, 9, "has not advanced"),
        ("flushed", 1200, 60, 5, "has no checkpoint"),
    ],
)
def test_status_asks_for_a_backup_only_if_a_new_log_needs_one(
    tmp_path, state, log_age, backup_age, code, told
):
    start_ts, backup_ts = (compose(int(time.time() - age) * 1000) for age in (log_age, backup_age))
    Scene(tmp_path).backup("first", backup_ts, {PLAIN: {1: 2}})
    log = LogWriter(tmp_path / "new", start_ts)
    if state != "begun":
        log.put(row_key(PLAIN, 3), b"value", start_ts + 1, start_ts + 2)
        log.finish(start_ts + 3)
    if state == "flushed":
        shutil.rmtree(log.folder / "v1/global_checkpoint")
        (meta,) = log.folder.glob("v1/backupmeta/*")
        meta.rename(meta.with_stem(f"{start_ts + 3}-{uuid.UUID(int=1)}"))
    done = bkctl("status", "--storage", tmp_path / "repo", "--log", log.folder)
    assert (done.code, told in done.stderr, bool(done.stderr)) == (code, True, bool(told))
    assert ("take a backup now" in done.stderr.lower()) == (told == "take a backup now")


@pytest.mark.parametrize("has_metadata", [False, True])
@pytest.mark.parametrize(("age", "code"), [(200, 0), (1200, 5)])
def test_the_first_flush_of_a_new_log_is_no_corruption(tmp_path, has_metadata, age, code):
    start_ts = compose(int(time.time() - age) * 1000)
    Scene(tmp_path).backup("first", start_ts + 1, {PLAIN: {1: 2}})
    log = LogWriter(tmp_path / "new", start_ts)
    log.put(row_key(PLAIN, 3), b"value", start_ts + 1, start_ts + 2)
    shutil.rmtree(log.finish(start_ts + 3) / "v1/global_checkpoint")
    if not has_metadata:
        shutil.rmtree(log.folder / "v1/backupmeta")
    for command in ("verify", "status"):
        done = bkctl(command, "--storage", tmp_path / "repo", "--log", log.folder)
        assert done.code == code, done.stdout + done.stderr
