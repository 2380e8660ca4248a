"""Record a complete log of a cluster whose servers restart, and which is then idle.

A recording is a directory with:

- `backups-1` to `backups-3`: the repository after the first, the middle and the last backup
- `log-middle`: the log after the restarts
- `log-whole`: the log at the end
- `log`: the same after `br log truncate` up to the middle backup
- `log-last`: the same after a truncation up to the last backup
- `truths/TSO`: the pickled answers of SQL
- `times.json`: the TSO of each event
"""

from __future__ import annotations

import json
import pickle
import shutil
import signal
import subprocess
import time
from pathlib import Path

import pymysql

from tests.integration import workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.programs import Release
from tests.integration.tools import bkctl, br, log_checkpoint

# True of any recording that has been kept for a while.
STOPPED = "the log backup has not advanced since"
_IDLE_MINUTES = 15
_DEFAULT_FLUSHES = """
    log-backup.max-flush-interval = "3m"
    log-backup.min-ts-interval = "10s"
"""
_RESTARTS = (
    ("tikv1", signal.SIGTERM),
    ("tikv2", signal.SIGKILL),
    ("tikv3", signal.SIGKILL),
    ("pd", signal.SIGTERM),
    ("tidb", signal.SIGKILL),
)


def record(release: Release, servers: Path, home: Path) -> None:
    """Run a cluster in `servers`, and leave its recording in `home`."""
    program = release.program("br")
    (home / "truths").mkdir(parents=True)
    with Cluster(servers, release, Settings(stores=3, tikv=_DEFAULT_FLUSHES)) as cluster:
        workload.prepare(cluster)
        recorder = _Recorder(cluster, home)
        recorder.run()
    shutil.copytree(home / "log", home / "log-whole")
    shutil.copytree(home / "log", home / "log-last")
    for log, backup in (("log", "backup 2"), ("log-last", "backup 3")):
        options = f"--until={recorder.times[backup]}", f"--storage=local://{home / log}", "--yes"
        command = program, "log", "truncate", *options, "--log-file", servers / "br.log"
        subprocess.run(command, check=True)


class _Recorder:
    def __init__(self, cluster: Cluster, home: Path) -> None:
        self._cluster, self._home = cluster, home
        self.times: dict[str, int] = {}

    def run(self) -> None:
        cluster, home = self._cluster, self._home
        with cluster.sql() as sql:
            sql.run("SET GLOBAL tidb_gc_life_time = DEFAULT")
            sql.run("SPLIT TABLE shop.accounts BY (250), (500), (750)")
        br(cluster, "log", "start", "--task-name", "healthy", "-s", f"local://{home}/log")
        self._back_up(1)
        self._write("the start", with_ddl=True)
        for name, how in _RESTARTS:
            cluster.kill([name], how)
            cluster.start()
            self._write(f"the restart of {name}")
        self._back_up(2, "--incremental")
        self._write("the middle backup", with_ddl=True)
        self._stay_idle()
        self._write("the idle time", with_ddl=True)
        self._back_up(3)
        end = self._write("the last backup")
        cluster.wait_for("the log's checkpoint", lambda: log_checkpoint(home / "log") > end)

    def _note(self, event: str, ts: int) -> None:
        self.times[event] = ts
        (self._home / "times.json").write_text(json.dumps(self.times, indent=1))

    def _note_truth(self, event: str, ts: int | None = None) -> int:
        with self._cluster.sql() as sql:
            truth = sql.truth(ts)
        (self._home / "truths" / str(truth.ts)).write_bytes(pickle.dumps(truth))
        self._note(event, truth.ts)
        return truth.ts

    def _back_up(self, number: int, *options: str) -> None:
        storage = self._home / f"backups-{number}"
        if number > 1:
            shutil.copytree(self._home / f"backups-{number - 1}", storage)
        source = *self._cluster.db_options, "--pd", self._cluster.pd
        report = bkctl("backup", *source, "--storage", storage, *options)
        self._note_truth(f"backup {number}", report["end_ts"])

    def _write(self, after: str, *, with_ddl: bool = False) -> int:
        self._cluster.wait_for(f"writes after {after}", self._changes_rows)
        if with_ddl:
            with self._cluster.sql() as sql:
                workload.change_schema(sql)
        return self._note_truth(f"writes after {after}")

    def _changes_rows(self) -> bool:
        """Return whether all statements ran. They can fail just after a restart."""
        try:
            with self._cluster.sql() as sql:
                workload.change_rows(sql)
                sql.run("UPDATE shop.accounts SET balance = balance + 1 WHERE id % 50 = 0")
        except pymysql.MySQLError as error:
            print(error)
            return False
        return True

    def _stay_idle(self) -> None:
        start = time.monotonic()
        for minute in range(5, _IDLE_MINUTES + 1, 5):
            end = start + 60 * minute
            self._cluster.wait_for("the idle time", lambda end=end: time.monotonic() > end)
            self._note_truth(f"{minute} idle minutes")
            if not (middle := self._home / "log-middle").exists():
                shutil.copytree(self._home / "log", middle)
