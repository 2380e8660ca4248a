"""Runs the tutorial's crontab with keys and an off-site copy, and holds `status` to its word.

On each night on which `status` is silent, `restore latest` with the same settings must give the
data as it was at the claimed age or later. Only damage that no command has read yet is excused.
"""

from __future__ import annotations

import errno
import random
import shutil
import time
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import pytest
import time_machine

from bkctl.storage import local
from tests.support.backup_schedule import store_shows
from tests.support.console import bkctl
from tests.support.inline_execution import inline
from tests.support.soak import rounds
from tests.support.system.cron import FIRST_DAY, Site

pytestmark = pytest.mark.thorough

NIGHTS, SEEDS = rounds(26, soak=365), rounds(1, soak=3)
EVENTS = ("new key", "lost key", "rename", "read error", "rot", "frozen", "gaps", "off-site rot")
_NIGHTS_OF = {"lost key": 2, "frozen": 3}


class KeyedSite(Site):
    def __init__(self, folder, rng, clock, *, by_start_ts):
        super().__init__(folder, str(folder / "backups"), rng, clock)
        self.by_start_ts, self.off_site = by_start_ts, folder / "off-site"
        self.until = dict.fromkeys(EVENTS, 0)
        self.states = []  # The time of each day's work, and the pairs after it.
        self.unread, self.failing = set(), set()  # Files, as (repository, name of the file).
        self.silent_nights = 0
        self.key_files = []
        self.new_key()

    def new_key(self):
        self.key_files.insert(0, file := self.folder / f"key-{len(self.key_files)}")
        file.write_text(self.rng.randbytes(16).hex())
        file.chmod(0o600)

    def lasts(self, event):
        return len(self.states) < self.until[event]

    def own_key(self):
        files = "".join(f" --crypter.key-file {each}" for each in self.key_files)
        return f" --crypter.method aes128-ctr{files}"

    def keys(self):
        return "" if self.lasts("lost key") else self.own_key()

    def begin(self, event):
        self.until[event] = len(self.states) + _NIGHTS_OF.get(event, 1)
        repository = self.off_site if event == "off-site rot" else Path(self.url)
        recent = sorted(each.parent for each in repository.glob("*/backupmeta"))[-4:]
        file = self.rng.choice([each for folder in recent for each in sorted(folder.glob("*.sst"))])
        if event == "new key":
            self.new_key()
        elif event == "rename":
            file.parent.rename(file.parent.with_name(f"{file.parent.name}-kept"))
        elif event == "frozen":
            shutil.rmtree(self.folder / "frozen", ignore_errors=True)
            shutil.copytree(self.store.path, self.folder / "frozen")
        elif event == "read error":
            self.failing.add(file.stat().st_ino)
            (self.folder / f"inode-{file.stat().st_ino}").hardlink_to(file)
        elif event.endswith("rot"):
            data = file.read_bytes()
            file.unlink()
            file.write_bytes(bytes([data[0] ^ 1]) + data[1:])
        if event.endswith(("rot", "error")):
            self.unread.add((repository, file.name))

    def backup_line(self, line, day):
        if self.by_start_ts:
            self.clock.shift(self.rng.uniform(-20, 20))
            window = "" if day.isoweekday() == 7 or len(self.states) == 1 else "--start-ts -24h"
            line = line.replace("--incremental --full-every 7d", window)
        if self.lasts("frozen"):
            line = line.replace("--topology prod", f"--db {self.folder / 'frozen'} --jobs 1")
        regions = [(2, b"", b"t", 5)] if self.lasts("gaps") else [(2, b"", b"", 5)]
        self.store.set_regions(regions)
        # The gap includes mysql.tidb, without which br would refuse the schemas.
        return line + " --allow-gaps --no-schemas" * self.lasts("gaps")

    def command(self, line, repository):
        """Run a cron line on a repository, and note the damage that it has named."""
        done = self.run(line.replace("/srv/backups", str(repository)) + self.keys())
        assert "Traceback" not in done.stderr
        said = done.stdout + done.stderr
        self.unread -= {each for each in self.unread if each[0] == repository and each[1] in said}
        return done

    def night(self, day):
        self.work()
        self.states.append((time.time(), dict(self.tidb.now.pairs)))
        for line in self.due(day):
            verb, repositories = line.split()[0], (Path(self.url), self.off_site)
            if verb == "backup":
                self.command(self.backup_line(line, day), repositories[0])
                self.command(f"copy /srv/backups {self.off_site}", repositories[0])
                continue
            for repository in repositories:
                done = self.command(line, repository)
                if verb == "status" and (done.code, done.stdout + done.stderr) == (0, ""):
                    self.silent_nights += 1
                    self.check_restore(repository, day)

    def check_restore(self, repository, day):
        source, target = f"--storage {repository}{self.own_key()}".split(), self.folder / "restored"
        age = bkctl("status", *source, "--json").document["chains"][0]["age_seconds"]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("bkctl.repository.catalog.checks.CheckRecords.update", lambda *_: None)
            done = bkctl("restore", "latest", *source, "--to", target, "--jobs", 1)
        if done.code:
            unread = (name for place, name in self.unread if place == repository)
            said = done.stdout + done.stderr
            assert any(name in said for name in unread), (day, repository, said)
            return
        assert age <= 26 * 3600
        first = max(n for n, (at, _) in enumerate(self.states) if at <= time.time() - age or not n)
        assert store_shows(target) in [pairs for _, pairs in self.states[first:]], (day, repository)
        shutil.rmtree(target)


@pytest.mark.parametrize("by_start_ts", [False, True])
@pytest.mark.parametrize("seed", range(SEEDS))
def test_if_status_is_silent_the_latest_backup_restores(tmp_path, monkeypatch, by_start_ts, seed):
    rng, events = random.Random(f"{by_start_ts} {seed}"), EVENTS * rounds(1, soak=4)
    calendar = dict(zip(rng.sample(range(2, NIGHTS - 2), len(events)), events, strict=True))
    (tmp_path / "work").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "work"))
    with inline(), ExitStack() as stack:
        clock = stack.enter_context(time_machine.travel(FIRST_DAY))
        site = KeyedSite(tmp_path, rng, clock, by_start_ts=by_start_ts)
        stack.callback(site.storage.close)
        site.new_cluster(100)
        stack.callback(site.store.close)
        pread = local.retried_pread

        def failing_pread(fd, *args):
            if local.os.fstat(fd).st_ino in site.failing:
                raise OSError(errno.EIO, "Input/output error")
            return pread(fd, *args)

        monkeypatch.setattr(local, "retried_pread", failing_pread)
        for number in range(NIGHTS):
            site.set_time(day := FIRST_DAY + timedelta(days=number))
            if event := calendar.get(number):
                site.begin(event)
                site.until[event] += 1
            site.night(day)
    assert site.silent_nights > NIGHTS // 2
