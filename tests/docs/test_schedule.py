"""The tutorial's schedule runs with its keys, and that of 0.24.0 still runs without one."""

from __future__ import annotations

import re
import shlex
import subprocess
import time
from pathlib import Path

import pytest

from bkctl.codec.tso import compose
from examples.tikv_store import TikvStore
from tests.support.br.log_writer import LogWriter
from tests.support.console import Outcome, bkctl
from tests.support.oracles import ROOT
from tests.support.tutorial import KEY_SCRIPT, LOG_KEY_SCRIPT, create_key, is_encrypted
from tests.tidb.made import number, row_key

_OF_0_24_0 = """
15 1 * * * bkctl backup --topology prod --storage /srv/backups --incremental --full-every 7d --warnings-only
15 5 * * * bkctl prune --storage /srv/backups --keep-daily 7 --keep-weekly 5 --warnings-only
15 6 * * 0 bkctl verify --topology prod --no-against --storage /srv/backups --level deep --warnings-only
15 7 1 * * bkctl verify --topology prod --no-against --storage /srv/backups --all --warnings-only
15 9 * * * bkctl status --storage /srv/backups --max-age 26h --warnings-only
"""  # noqa: E501
_CRON_LINE = re.compile(r"(?m)^(?:[\d*]+ ){5}bkctl (.*)")
_TUTORIAL = (ROOT / "docs/tutorial.md").read_text("utf-8")


def now() -> int:
    return compose(int(time.time() * 1000) - 1)


def commit_row(home: Path) -> int:
    """Commit a row whose handle is its start timestamp, and return that timestamp."""
    with TikvStore(home / "store") as store:
        store.set_regions([(2, b"", b"", 1)])
        ts = now()
        key = row_key(100, number(ts))
        store.must_prewrite_put(key, b"value", key, ts)
        store.must_commit(key, ts, ts + 1)
    return ts


def run_line(line: str, home: Path) -> Outcome:
    """Run a line on the store's directory, which needs no SSH host."""
    local = line.replace("--topology prod --no-against", "")
    local = local.replace("--topology prod", f"--db {home / 'store'} --jobs 1")
    words = shlex.split(local.replace("/srv/", f"{home}/"))
    return bkctl(*words, env={"XDG_CONFIG_HOME": str(home / ".config")})


def run_night(crontab: str, home: Path) -> None:
    """Commit a row, and run each line of the schedule."""
    commit_row(home)
    lines = _CRON_LINE.findall(crontab)
    assert len(lines) == 5
    for line in lines:
        done = run_line(line, home)
        assert (done.code, done.stdout + done.stderr) == (0, ""), line


def backups_in(home: Path) -> list[tuple[str, bool]]:
    """Return the kind of each backup, and whether it is encrypted."""
    folders = sorted(each.parent for each in home.glob("backups/*/backupmeta"))
    return [(each.name[-4:], is_encrypted(each)) for each in folders]


@pytest.mark.usefixtures("at_once")
def test_the_schedule_of_0_24_0_runs_unchanged(tmp_path: Path) -> None:
    for _ in range(2):
        run_night(_OF_0_24_0, tmp_path)
    assert backups_in(tmp_path) == [("full", False), ("incr", False)]


@pytest.mark.usefixtures("at_once")
def test_the_key_applies_to_every_line(tmp_path: Path) -> None:
    create_key(tmp_path)
    for _ in range(2):
        run_night(_TUTORIAL, tmp_path)
    assert backups_in(tmp_path) == [("full", True), ("incr", True)]


@pytest.mark.usefixtures("at_once")
def test_the_lines_of_the_log_find_its_key(tmp_path: Path) -> None:
    create_key(tmp_path)
    with (tmp_path / "bkctl.toml").open("a") as settings:
        settings.write("[prune]\nkeep-daily = 7\n")  # The log's key must not land in this table.
    create_key(tmp_path, LOG_KEY_SCRIPT)
    key = bytes.fromhex((tmp_path / "log.key").read_text())
    # Without PD, the recovery point of a backup is two minutes old, and the log must reach it.
    log = LogWriter(tmp_path / "log", now() - compose(600_000), key=key)
    ts = commit_row(tmp_path)
    log.without_filter().put(row_key(100, number(ts)), b"value", ts, ts + 1)
    section = _TUTORIAL.partition("\n## Add a log backup\n")[2].partition("\n## ")[0]
    backup, status, check, truncation = re.findall(r"(?m)^[\d* ]*bkctl (\w+ --.*)", section)
    assert run_line(backup, tmp_path).code == 0
    log.finish(now())
    done = run_line(check, tmp_path)
    assert (done.code, done.stdout + done.stderr) == (0, "")
    assert run_line(status, tmp_path).code == 0
    assert "br log truncate --until" in run_line(truncation, tmp_path).stdout
    without_key = run_line(f"{check} --ignore-setting log.crypter.key-file", tmp_path)
    assert "--log.crypter.key-file" in without_key.stderr
    run_night(_TUTORIAL, tmp_path)


def test_the_keys_are_private_and_never_replaced(tmp_path: Path) -> None:
    for name, script in ("backup.key", KEY_SCRIPT), ("log.key", LOG_KEY_SCRIPT):
        create_key(tmp_path, script)
        files = tmp_path / name, tmp_path / "bkctl.toml"
        before = [(each.read_text(), 0o600) for each in files]
        with pytest.raises(subprocess.CalledProcessError):
            create_key(tmp_path, script)
        assert [(each.read_text(), each.stat().st_mode & 0o777) for each in files] == before
