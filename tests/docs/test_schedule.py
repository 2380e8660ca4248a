"""The tutorial's schedule runs with its key, and that of 0.24.0 still runs without one."""

from __future__ import annotations

import re
import shlex
import subprocess
import time
from pathlib import Path

import pytest

from bkctl.codec.tso import compose
from examples.tikv_store import TikvStore
from tests.support.console import bkctl
from tests.support.oracles import ROOT
from tests.support.tutorial import create_key, is_encrypted

_OF_0_24_0 = """
15 1 * * * bkctl backup --topology prod --storage /srv/backups --incremental --full-every 7d --warnings-only
15 5 * * * bkctl prune --storage /srv/backups --keep-daily 7 --keep-weekly 5 --warnings-only
15 6 * * 0 bkctl verify --topology prod --no-against --storage /srv/backups --level deep --warnings-only
15 7 1 * * bkctl verify --topology prod --no-against --storage /srv/backups --all --warnings-only
15 9 * * * bkctl status --storage /srv/backups --max-age 26h --warnings-only
"""  # noqa: E501
_CRON_LINE = re.compile(r"(?m)^(?:[\d*]+ ){5}bkctl (.*)")
_TUTORIAL = (ROOT / "docs/tutorial.md").read_text("utf-8")


def run_night(crontab: str, home: Path) -> None:
    """Commit a key, and run each line on the store's directory, which needs no SSH host."""
    with TikvStore(home / "store") as store:
        store.set_regions([(2, b"", b"", 1)])
        ts = compose(int(time.time() * 1000) - 1)
        store.must_prewrite_put(b"%d" % ts, b"value", b"%d" % ts, ts)
        store.must_commit(b"%d" % ts, ts, ts + 1)
    lines = _CRON_LINE.findall(crontab)
    assert len(lines) == 5
    for line in lines:
        local = line.replace("--topology prod --no-against", "")
        local = local.replace("--topology prod", f"--db {home / 'store'} --jobs 1")
        words = shlex.split(local.replace("/srv/backups", str(home / "backups")))
        done = bkctl(*words, env={"XDG_CONFIG_HOME": str(home / ".config")})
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


def test_the_key_is_private_and_never_replaced(tmp_path: Path) -> None:
    create_key(tmp_path)
    file = tmp_path / "backup.key"
    key = file.read_text()
    with pytest.raises(subprocess.CalledProcessError):
        create_key(tmp_path)
    assert (file.read_text(), file.stat().st_mode & 0o777) == (key, 0o600)
