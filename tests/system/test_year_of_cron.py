"""Runs the tutorial's crontab through many nights of accidents, and restores after each night.

The model is the fake TiDB's own dictionary of pairs, and a list of the files that were damaged.
RocksDB reads the restored directory. A soak runs a year with each of ten seeds.
"""

from __future__ import annotations

import random
import shlex
import subprocess
import time
from contextlib import ExitStack
from datetime import timedelta

import pytest
import time_machine

from tests.storage.servers import gcs_server
from tests.support.inline_execution import inline
from tests.support.oracles import ROOT
from tests.support.soak import rounds
from tests.support.system.cron import FIRST_DAY, Site

pytestmark = pytest.mark.thorough

NIGHTS, SEEDS = rounds(24, soak=365), rounds(1, soak=10)
EVENTS = ("rot", "expiry", "full disk", "lost mount", "kill", "overlap")
RELEASE_0_11_1 = "49bfec77"


@pytest.fixture(autouse=True)
def _own_temporary_files(tmp_path_factory, monkeypatch):
    """Use a private temporary directory; by the simulated clock, other tests' files are stale."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path_factory.mktemp("work")))


@pytest.fixture(scope="module")
def earlier_release(tmp_path_factory):
    """The source of 0.11.1, or that of this release in a checkout without the history."""
    folder = tmp_path_factory.mktemp("release")
    unpack = f"git archive {RELEASE_0_11_1} bkctl | tar -x -C {shlex.quote(str(folder))}"
    subprocess.run(unpack, shell=True, cwd=ROOT, capture_output=True)
    return folder if (folder / "bkctl").exists() else ROOT


@pytest.mark.parametrize("place", ["directory", "gcs"])
@pytest.mark.parametrize("seed", range(SEEDS))
def test_if_cron_is_silent_the_backup_restores(tmp_path, earlier_release, place, seed):
    rng = random.Random(f"{place} {seed}")
    kinds = [each for each in EVENTS if place != "gcs" or each not in ("full disk", "lost mount")]
    events = ["second job", "new cluster", "rot", *kinds * rounds(1, soak=4)]
    calendar = dict(zip(rng.sample(range(4, NIGHTS - 3), len(events)), events, strict=True))
    with inline(), ExitStack() as stack:
        (tmp_path / "nas").mkdir()
        url = str(tmp_path / "nas" / "backups")
        if place == "gcs":
            url = f"gcs://bucket/backups?endpoint={stack.enter_context(gcs_server())}"
        site = Site(tmp_path, url, rng, stack.enter_context(time_machine.travel(time.time())))
        stack.callback(site.storage.close)
        stack.callback(lambda: site.store.close())
        for number in range(NIGHTS):
            day, event = FIRST_DAY + timedelta(days=number), calendar.get(number)
            site.set_time(day)
            if number == 0 or event == "new cluster":
                site.new_cluster(100 + number)
            site.work()
            if event == "second job":
                site.lines.insert(
                    1, ("15", "2", "*", "*", site.lines[0][4] + " --filter shop.items")
                )
            if event in ("rot", "expiry"):
                site.damage(event)
            if event == "lost mount":
                site.night_without_mount(day)
            else:
                site.night(day, event, earlier_release if number < 3 else None)
            site.restore(day)
        assert site.damaged
