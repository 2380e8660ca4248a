"""Every command that reads rows from a log says once that it assumes a complete log."""

import pytest

from tests.pitr.replay.test_gaps import END_TS, FULL, Scene
from tests.support.br.table_backups import row_key
from tests.support.console import bkctl


@pytest.mark.parametrize("command", ["get", "scan", "export", "restore", "changes"])
def test_a_read_states_that_the_log_is_assumed_complete(tmp_path, command):
    scene = Scene(tmp_path)
    log = scene.log.finish(END_TS)
    words = {
        "get": [row_key(FULL, 1).hex()],
        "scan": [],
        "export": ["--to", tmp_path / "out", "--filter", "shop.bare", "--format", "sql"],
        "restore": ["--to", tmp_path / "out"],
        "changes": ["--start-ts", 50],
    }[command]
    done = bkctl(command, *words, "--storage", tmp_path / "repo", "--log", log)
    assert (done.code, done.stderr.count("the log is assumed to have all writes")) == (0, 1), (
        done.stderr
    )
