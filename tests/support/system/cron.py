"""Run the tutorial's crontab, with accidents."""

from __future__ import annotations

import errno
import json
import re
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from bkctl.codec.tso import compose
from bkctl.repository.locking.lock import repository_lock
from bkctl.storage import local
from bkctl.storage.url import open_storage, parse_storage
from examples.tikv_store import TikvStore
from tests.support.backup_schedule import store_shows
from tests.support.console import Outcome, bkctl
from tests.support.oracles import ROOT
from tests.tidb import made
from tests.tidb.made import MadeTidb

FIRST_DAY = datetime(2041, 1, 18, tzinfo=UTC)
# Runs bkctl at a given time, and kills it after a given number of changes to the storage.
PROGRAM = """
import os, sys, time_machine
time_machine.travel(float(sys.argv.pop(1))).start()
left = [int(sys.argv.pop(1))]
from bkctl.storage.local import LocalStorage
from bkctl.storage.retry import RetryStorage
def counted(call):
    def method(*args):
        call(*args)
        left[0] -= 1
        if not left[0]:
            os.killpg(0, 9)
    return method
for kind in LocalStorage, RetryStorage:
    for name in "create", "write", "delete":
        setattr(kind, name, counted(getattr(kind, name)))
from bkctl.__main__ import program
program()
"""


def crontab():
    """Return (minute, hour, day of month, weekday, command) for each line of the tutorial."""
    text = (ROOT / "docs" / "tutorial.md").read_text()
    return re.findall(r"^(\d+) (\d+) (\S+) \* (\S+) bkctl (.*)$", text, re.M)


class Site:
    def __init__(self, folder, url, rng, clock):
        self.folder, self.url, self.rng = folder, url, rng
        self.storage = open_storage(parse_storage(url))
        self.lines, self.clock = crontab(), clock
        self.tidb = self.store = None
        self.backups = {}  # By name: the job, the base's name and the pairs.
        self.present, self.damaged, self.known = set(), set(), set()
        self.has_leftovers = False

    def new_cluster(self, cluster_id):
        if self.store is not None:
            self.store.close()
        self.cluster_id = cluster_id
        self.store = TikvStore(self.folder / f"store{cluster_id}", cluster_id=cluster_id)
        self.store.set_regions([(2, b"", b"", 5)])
        self.tidb = MadeTidb(self.store, compose(int(time.time() * 1000)))
        self.tidb.create_database("shop")
        for name in "orders", "items":
            self.tidb.create_table("shop", name)

    def set_time(self, moment):
        self.clock.move_to(moment.timestamp())

    def work(self):
        self.tidb.ts = max(self.tidb.ts, compose(int(time.time() * 1000)))
        for name in "orders", "items":
            table_id, pick = self.tidb.now.tables["shop", name]["id"], self.rng.randrange
            self.tidb.put(made.row_key(table_id, made.number(pick(30))), None)
            for size in 20, 400:
                self.tidb.insert(table_id, pick(30), self.rng.randbytes(size))
        self.store.flush()

    def published(self):
        names = (each.name for each in self.storage.list())
        return {name.split("/")[0] for name in names if name.endswith("/backupmeta")}

    def chain(self, name):
        return {name} | self.chain(self.backups[name][1]) if name else set()

    def of_job(self, job):
        return sorted(name for name in self.present if self.backups[name][0] == job)

    def tips(self):
        return [self.of_job(job)[-1] for job in {self.backups[each][0] for each in self.present}]

    def damage(self, event):
        current = sorted(self.chain(self.of_job((self.cluster_id, False))[-1]))
        name = self.rng.choice(self.rng.choice([current, current, sorted(self.present)]))
        files = [each.name for each in self.storage.list(name) if each.name.endswith(".sst")]
        if name in self.damaged or not files:
            return
        if event == "expiry":
            self.storage.delete_all(files[: self.rng.randint(1, len(files))])
        else:
            data = bytearray(self.storage.read(file := self.rng.choice(files)))
            data[self.rng.randrange(len(data))] ^= 1 << self.rng.randrange(8)
            self.storage.write(file, bytes(data))
        self.damaged.add(name)

    def run(self, line, source=None, kill_after=0):
        line = line.replace("--topology prod --no-against", "")
        line = line.replace("--topology prod", f"--db {self.store.path} --jobs 1")
        args = shlex.split(line.replace("/srv/backups", shlex.quote(self.url)))
        if source is None and not kill_after:
            return bkctl(*args)
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM, str(time.time()), str(kill_after), *args],
            cwd=source or ROOT,
            capture_output=True,
            text=True,
            start_new_session=True,
            timeout=300,
        )
        return Outcome(done.returncode, done.stdout, done.stderr)

    def due(self, day):
        for minute, hour, of_month, weekday, line in self.lines:
            if of_month in ("*", str(day.day)) and weekday in ("*", str(day.isoweekday() % 7)):
                self.set_time(day + timedelta(hours=int(hour), minutes=int(minute)))
                yield line

    def night(self, day, event, source):
        """Run the day's cron lines, and check what each of them says and does."""
        victim = self.rng.choice(["backup", "prune"])
        for line in self.due(day):
            verb = line.split()[0]
            if source is not None and verb == "status":
                continue
            with ExitStack() as stack:
                overlaps = event == "overlap" and verb == victim
                waits = stack.enter_context(other_run(self.storage)) if overlaps else []
                if event == "full disk":
                    fill_disk(stack.enter_context(pytest.MonkeyPatch.context()))
                kill_after = self.rng.randint(1, 4) if (event, verb) == ("kill", victim) else 0
                done = self.run(line, source, kill_after)
            said = done.stdout + done.stderr
            context = day, event, line, said
            if not (event or self.has_leftovers or self.damaged & self.present):
                assert (done.code, said) == (0, ""), context
            assert len(waits) == overlaps, context
            if done.code == -9:
                self.has_leftovers = True
            elif verb in ("backup", "prune"):
                assert done.code == (event == "full disk" and verb == "backup"), context
                self.has_leftovers &= verb != "prune"
            getattr(self, f"after_{verb}")(line, done, context)

    def after_backup(self, line, done, context):
        job = self.cluster_id, "--filter" in line
        earlier, new = self.of_job(job), self.published() - self.present
        assert len(new) == 1 or done.code, context
        for name in new:
            base = json.loads(self.storage.read(f"{name}/report.json")).get("base")
            self.backups[name] = job, base, dict(self.tidb.now.pairs)
            self.present.add(name)
            assert not self.chain(name) & self.known, context
            if earlier and self.chain(earlier[-1]) & self.known and not done.code:
                assert "is corrupt" in done.stderr, context

    def after_prune(self, line, done, context):
        left = self.published()
        for job in {self.backups[each][0] for each in self.present}:
            intact = [each for each in self.of_job(job) if not self.chain(each) & self.known]
            assert set(intact[-7:]) <= left, context
            assert set(self.of_job(job)[-7:]) <= left, context
        assert all(self.chain(each) <= left for each in left), context
        self.present = left

    def after_verify(self, line, done, context):
        read = self.present if "--all" in line else set().union(*map(self.chain, self.tips()))
        assert done.code == (5 if read & self.damaged else 0), context
        self.known |= read & self.damaged

    def after_status(self, line, done, context):
        needed = set().union(*map(self.chain, self.tips()))
        if needed & self.known:
            assert done.code == 5, context
        elif not needed & self.damaged:
            today = f"{context[0]:%Y%m%d}"
            own = [each for each in self.tips() if self.backups[each][0][0] == self.cluster_id]
            assert done.code == (0 if all(e.startswith(today) for e in own) else 9), context

    def night_without_mount(self, day):
        mount = self.folder / "nas"
        mount.rename(self.folder / "unmounted")
        mount.mkdir()
        backup, *_ = map(self.run, self.due(day))
        assert "mounted" in backup.stderr
        shutil.rmtree(mount)
        (self.folder / "unmounted").rename(mount)

    def restore(self, day):
        """Restore the latest backup, without letting the schedule learn from a failure."""
        newest, target = self.of_job((self.cluster_id, False))[-1], self.folder / "restored"
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("bkctl.repository.catalog.checks.CheckRecords.update", lambda *_: None)
            done = bkctl("restore", "latest", "--storage", self.url, "--to", target, "--jobs", 1)
        if done.code:
            assert done.code == 5, (day, done.stderr)
            assert self.chain(newest) & self.damaged, (day, done.stderr)
        else:
            assert store_shows(target) == self.backups[newest][2], day
            shutil.rmtree(target)


@contextmanager
def other_run(storage):
    """Hold the repository lock until a command waits for it; yield the list of such waits."""
    with ExitStack() as held, pytest.MonkeyPatch.context() as patch:
        held.enter_context(repository_lock(storage, "prune"))
        waits = []
        patch.setattr(
            "bkctl.repository.locking.liveness.idle",
            SimpleNamespace(pause=lambda seconds: waits.append(held.close())),
        )
        yield waits


def fill_disk(patch):
    write = local.write_temporary

    def without_blocks(folder, data, **options):
        if any(data):
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(folder, data, **options)

    patch.setattr(local, "write_temporary", without_blocks)
