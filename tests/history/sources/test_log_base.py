"""Old values that may be in neither the base backup nor the log end a listing with code 8."""

import json

import pytest

from tests.support.br.log_writer import LogWriter
from tests.support.console import bkctl
from tests.support.inline_execution import inline
from tests.support.stored_report import sealed
from tests.support.take_backup import backup
from tests.tidb.made import number, row_key, row_v2
from tests.tidb.stores import opened


@pytest.mark.parametrize(("lag", "name", "code"), [(0, "t", 0), (5, "t", 8), (5, "idle", 0)])
def test_a_recovery_point_before_the_start_of_the_log(tmp_path, lag, name, code):
    store, tidb = opened(tmp_path / "store")
    with store:
        table_id = tidb.create_table("test", "t")["id"]
        tidb.create_table("test", "idle")
        tidb.insert(table_id, 1, b"old")
        end_ts = tidb.mark()
    with inline():
        backup(tmp_path / "store", tmp_path / "repo", end_ts=end_ts, name="base")
    path, through = tmp_path / "repo/base/report.json", end_ts - lag
    report = json.loads(path.read_text())
    covered = [each | {"through": through} for each in report["covered"]]
    path.write_text(sealed(report | {"complete_through": through, "covered": covered}))
    log = LogWriter(tmp_path / "log", end_ts).without_filter()
    log.put(row_key(table_id, number(1)), row_v2({2: b"new"}), end_ts + 1, end_ts + 2)
    source = "--storage", tmp_path / "repo", "--log", log.finish(end_ts + 9)
    done = bkctl("changes", *source, "--start-ts", end_ts, "--filter", f"test.{name}")
    assert (done.code, "may be outdated" in done.stderr) == (code, bool(code)), done.stderr
