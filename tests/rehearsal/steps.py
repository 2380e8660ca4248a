"""Run the rehearsal's commands, and judge their figures."""

import json
import os
import re
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from unittest import mock

from bkctl.repository.backup_dir.directory import BackupDir, list_backups
from bkctl.storage.url import open_storage, parse_storage
from tests.rehearsal.data import (
    Tables,
    add_backup,
    add_older_backups,
    ingesting_as_writes,
    make_stopped_store,
    region_bounds,
)
from tests.storage.servers import gcs_server
from tests.support.fake_cluster.cluster import Cluster
from tests.support.planted_bugs import plant
from tests.support.ssh_hosts import SshHosts

ROOT = Path(__file__).parents[2]
_HOSTS = 4
# The tutorial's `prune` keeps five weeks. With fewer backups, it may keep all on some weekdays.
FEWEST_BACKUPS = 6 * 7
_OF_TINY_ROWS = re.compile(".*metadata is large compared with the data.*\n")
HEADING = f"{'':22}  MiB  CPU s  wall s  stalled s  requests  in sequence  metadata KiB"


def cron_lines(storage):
    """Return the five time fields and the arguments of each of the tutorial's cron lines."""
    found = re.findall(
        r"^((?:[\d*]+ ){5})bkctl (.*)", (ROOT / "docs/tutorial.md").read_text(), re.M
    )
    return [
        (times.split(), [storage if e == "/srv/backups" else e for e in line.split()])
        for times, line in found
    ]


class Rehearsal:
    """Collects each command's `figures`, and the `problems` that they show."""

    def __init__(self, folder):
        folder.mkdir(parents=True)
        self._folder, self.figures, self.problems = folder, {}, []
        self._env = {
            "HOME": str(folder / "home"),
            "XDG_STATE_HOME": str(folder),
            "BKCTL_PRIORITY": "normal",
        }

    def run(self, label, *words, code=0):
        started, path = time.monotonic(), self._folder / "figures.json"
        command = [sys.executable, "-m", "tests.rehearsal.measured", path, *words]
        done = subprocess.run(
            [*map(str, command)],
            capture_output=True,
            text=True,
            env=os.environ | self._env,
            cwd=ROOT,
        )
        own = self.figures[label] = Counter(json.loads(path.read_text()))
        path.unlink()
        print(
            f"{label:22}{own['memory']:5}{own['cpu']:7.0f}{time.monotonic() - started:8.0f}"
            f"{own['stalled']:11.0f}{own['requests']:10}{own['in_sequence']:13}"
            f"{own['metadata'] >> 10:14}",
            flush=True,
        )
        output = done.stdout + _OF_TINY_ROWS.sub("", done.stderr)
        is_mailed = "--warnings-only" in words and output
        self._expect(own["memory"] <= 1024, f"{label}: {own['memory']} MiB of memory")
        self._expect(
            done.returncode == code and (code or not is_mailed),
            f"{label}: exit code {done.returncode}: {output[-2000:]}",
        )
        self._expect(
            own["unnoticed"] <= 200, f"{label}: {own['unnoticed']} requests without progress"
        )
        return done.stdout

    def _expect(self, holds, problem):
        if not holds:
            print(problem, flush=True)
            self.problems.append(problem)

    def schedule(self, regions, backups, *, compares=False, plants_bug=False):
        """Run the cron lines, with a chain of seven among `backups`, and restore the chain.

        `compares` adds a full backup without the confirmation, and `plants_bug` one with a bug.
        """
        folder = self._folder
        for name in ("bucket", "target"):
            (folder / name).mkdir()
        with (
            gcs_server(folder / "bucket") as endpoint,
            mock.patch.dict(os.environ, STORAGE_EMULATOR_HOST=endpoint, NO_GCE_CHECK="true"),
            open_storage(parse_storage(url := "gcs://bucket/prod")) as storage,
            SshHosts(folder / "home") as hosts,
            Cluster(folder / "target", stores=1) as target,
            ingesting_as_writes(),
        ):
            backup, *others = (words for _, words in cron_lines(url))
            with Cluster(
                folder, stores=_HOSTS, bounds=region_bounds(regions), has_raft=True
            ) as cluster:
                tables = Tables(cluster, regions)
                hosts.add([*map(cluster.store_path, cluster.state.stores)])
                backup += "--pd", cluster.pd_address, "--ssh-accept-new"
                self.run("full backup", *backup)
                size = max(e.size for e in storage.list() if e.name.endswith("/report.json"))
                print(f"{'its report.json':22}{size >> 20:5}", flush=True)
                tables.write(every=23)
                self.run("night", *backup)
                night = BackupDir(storage, max(storage.list_folders()))
                report, claim = night.read_report(), night.read_claim()
                for _ in range(5):
                    report = add_backup(storage, report, claim, report.end_ts + (1 << 18), report)
                if compares:
                    plain = [e.replace(url, f"{url}-plain") for e in backup]
                    self.run("full, --confirm none", *plain, "--confirm", "none")
                if plants_bug:
                    self._plant_bug(hosts, [e.replace(url, f"{url}-bug") for e in backup])
            restore = "restore", "--storage", url, "--pd", target.pd_address
            self.run("dry run, chain alone", *restore, "--dry-run")
            add_older_backups(storage, report, claim, backups - 7)
            self.run("dry run", *restore, "--dry-run")
            for words in others:
                self.run(words[0] + " --all" * ("--all" in words), *words)
            self._expect(len(list_backups(storage)) < backups, "prune has removed nothing")
            output = self.run("restore --verify", *restore, "--verify")
        self._expect(f" {len(tables.keys):,} key-value pairs, matching" in output, output)
        alone, beside = self.figures["dry run, chain alone"], self.figures["dry run"]
        more = (beside["metadata"] - alone["metadata"]) // (backups - 7)
        self._expect(more <= 16 << 10, f"a restore reads {more} bytes of each other backup")

    def _plant_bug(self, hosts, backup):
        """Have the hosts lose a twentieth of the rows of a full backup; the backup must say so."""
        program, path = hosts.program.read_text(), plant("rare lost rows", self._folder / "bug")
        hosts.program.write_text(
            program.replace("\n", f"\nexport PYTHONPATH={path['PYTHONPATH']}:$PYTHONPATH\n", 1)
        )
        self.run("backup with a bug", *backup, code=5)
        hosts.program.write_text(program)

    def rescue(self, files):
        """Back up a stopped store with this many SST files, and read the backup."""
        store, storage = self._folder / "stopped", self._folder / "rescued"
        make_stopped_store(store, files)
        output = self.run("rescue", "backup", "--db", store, "--storage", storage, "--json")
        self._expect(json.loads(output)["total_kvs"] == files, "the rescue lacks keys")
        self.run("verify the rescue", "verify", "--storage", storage, "--level", "deep")
        size = sum(
            len(json.dumps(json.loads(e.read_bytes())["lineages"]))
            for e in storage.glob("*/report.json")
        )
        self._expect(
            size < 32 << 10, "the report grows with the store's files, up to its reader's limit"
        )
