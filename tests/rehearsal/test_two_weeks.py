"""The cron lines send no mail for long backups, but do for stuck and dead ones."""

import subprocess
import sys
import time

import pytest
from msgspec.structs import replace

from bkctl.backup import pipeline
from bkctl.codec.tso import compose, physical_ms
from bkctl.process import idle
from bkctl.repository.catalog.listing import read_catalog
from bkctl.repository.locking.lease import RepositoryLock, Timing
from bkctl.repository.locking.lock import of_store
from bkctl.storage.local import LocalStorage
from examples.tikv_store import TikvStore
from tests.rehearsal.steps import cron_lines
from tests.support.console import bkctl

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]
HOUR, DAY = 3600, 86400
# bkctl at a given time. The heartbeats that it sees have the real time, and a wait reads a line.
AT = """
import sys, time
now = float(sys.argv.pop(1))
time.time = lambda: now
from bkctl.repository.locking import liveness
liveness._RECENT = 100 * 86400
liveness.idle.pause = lambda seconds: print("waits", flush=True) or sys.stdin.readline()
from bkctl.__main__ import program
program()
"""


class Site:
    """A store with the tutorial's cron lines, and a clock."""

    def __init__(self, folder):
        self.store, self.repository, self.now = folder / "store", folder / "backups", time.time()
        self.lines = []
        for times, words in cron_lines(str(self.repository)):
            local = [each for each in words if each not in ("--topology", "prod", "--no-against")]
            source = ["--db", str(self.store), "--region-map", "none", "--gc-safe-point", "1"]
            self.lines.append((times, local + source * (words[0] == "backup")))

    def run(self, words):
        if words[0] == "backup":
            with TikvStore(self.store) as store:
                ts = compose(int(self.now - 1) * 1000)
                store.must_prewrite_put(b"%d" % ts, b"value", b"%d" % ts, ts)
                store.must_commit(b"%d" % ts, ts, ts + 1)
        done = bkctl(*words)
        return done.code, done.stdout + done.stderr

    def line(self, command):
        return self.run(next(words for _, words in self.lines if words[0] == command))


@pytest.fixture
def site(tmp_path, monkeypatch):
    site = Site(tmp_path)
    monkeypatch.setattr(time, "time", lambda: site.now)
    monkeypatch.setattr(time, "time_ns", lambda: int(site.now * 1e9))
    site.now += DAY
    assert site.line("backup") == (0, "")
    return site


def test_two_weeks_with_full_backups_of_twelve_hours(site, monkeypatch):
    first, publish, waiting, waits = site.now - 1.25 * HOUR, pipeline.publish, [], 0
    due = sorted(
        (first + day * DAY + int(hour) * HOUR + int(minute) * 60, words)
        for day in range(1, 16)
        for (minute, hour, date, _, weekday), words in site.lines
        if date in ("*", str(day - 6)) and weekday in ("*", str(day % 7))
    )

    def slowly(scanned, report, *others):
        seconds = 600 if report.start_ts else 12 * HOUR
        while due[0][0] < site.now + seconds:
            at, words = due.pop(0)
            pipes = {
                "stdin": subprocess.PIPE,
                "stdout": subprocess.PIPE,
                "stderr": subprocess.STDOUT,
            }
            waiting.append(
                subprocess.Popen([sys.executable, "-c", AT, str(at), *words], text=True, **pipes)
            )
            assert waiting[-1].stdout.readline() == ("waits\n" if words[0] == "prune" else "")
        site.now += seconds
        return publish(scanned, replace(report, seconds=seconds), *others)

    monkeypatch.setattr(pipeline, "publish", slowly)
    while due:
        site.now, words = due.pop(0)
        assert site.run(words) == (0, ""), words
        while waiting:
            process, waits = waiting.pop(), waits + 1
            assert (process.communicate("\n")[0], process.returncode) == ("", 0)
    assert waits == 7
    # The weekly rule may keep all of the first chain, depending on today's weekday.
    plan = bkctl(*site.lines[1][1][:-1], "--dry-run", "--json").document
    assert all(each["action"] == "keep" for each in plan["backups"])


@pytest.fixture
def lock(site):
    """Return the lock of a backup that has started a day after the first one."""
    site.now += DAY
    with LocalStorage(site.repository) as storage:
        (facts,) = (each.facts for each in read_catalog(storage).backups)
        of = of_store(facts.cluster_id or 0, facts.store_id or 0)
        lock = RepositoryLock(storage, "backup", Timing(wall=time.time), print, of)
        lock.acquire()
        yield lock


def test_a_stuck_or_dead_backup_causes_mail(site, lock):
    site.now += 8 * HOUR
    assert [site.line(each)[0] for each in ("status", "prune", "backup")] == [9, 6, 6]
    lock.renew()
    assert site.line("status") == (0, "")
    lock.release()
    assert site.line("status")[0] == 9
    site.now += 16 * HOUR
    lock.acquire()  # The next attempt does not excuse the failed one.
    assert site.line("status")[0] == 9


def test_the_next_backup_waits_and_then_ends_at_a_new_time(site, lock, monkeypatch):
    def pause(seconds):
        site.now += 6 * HOUR
        lock.release()

    monkeypatch.setattr(idle, "pause", pause)
    assert site.line("backup") == (0, "")
    with LocalStorage(site.repository) as storage:
        assert physical_ms(read_catalog(storage).resolve()[-1].facts.end_ts) // 1000 == int(
            site.now
        )
