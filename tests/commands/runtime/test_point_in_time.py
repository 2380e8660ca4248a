"""Every command that reads rows from a log says once how far it was checked, without a warning."""

import json
import re

import pytest

from tests.support.br.table_backups import row_key
from tests.support.console import bkctl
from tests.support.pitr.scenes import BASE_TS, END_TS, FULL, PLAIN, Scene


@pytest.mark.parametrize("command", ["get", "scan", "export", "restore", "changes", "undo"])
def test_a_read_states_after_which_time_nothing_checked_the_log(tmp_path, command):
    source = "--storage", tmp_path / "repo", "--log", Scene(tmp_path).log.finish(END_TS)

    def run(out, *more):
        words = {
            "get": [row_key(FULL, 1).hex()],
            "scan": [],
            "export": ["--to", tmp_path / out, "--filter", "shop.bare", "--format", "sql"],
            "restore": ["--to", tmp_path / out],
            "changes": ["--start-ts", 50],
            "undo": ["--start-ts", 50, "--end-ts", 60, "--filter", "shop.bare"],
        }[command]
        done = bkctl(command, *words, *source, *more)
        assert (done.code, re.findall("warning.*log", done.stderr)) == (0, []), done.stderr
        return done

    done = run("first")
    assert (done.stdout + done.stderr).count("not checked against a backup after 1970-") == 1
    check = json.loads(run("second", "--json").stdout)["log_check"]
    assert (check["backup"], int(check["unchecked_after_ts"])) == (None, BASE_TS)


def test_a_read_names_the_backup_that_checked_it(tmp_path):
    scene, rows = Scene(tmp_path), {1: 2, 2: 2}
    scene.backup("later", 90, {FULL: rows | {50: 12}, PLAIN: rows})
    source = "--storage", tmp_path / "repo", "--log", scene.log.finish(END_TS), "--at", 50
    done = bkctl("get", row_key(PLAIN, 1).hex(), *source, "--json")
    assert (done.code, "checked against backup later" in done.stderr) == (0, True), done.stderr
    assert done.document["log_check"] == {"backup": "later", "unchecked_after_ts": None}
