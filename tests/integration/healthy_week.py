"""Record a compressed week of the manual's cron lines, with a log task, restarts and scaling.

A recording is a directory with:

- `night-1` to `night-7`: the repository after each backup, with the running log in its `log`
- `backup.key` and `log.key`
- `week.pickle`: a `Week`
"""

from __future__ import annotations

import os
import pickle
import re
import shutil
import signal
import subprocess
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import pymysql

from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.programs import Release
from tests.integration.sql import Row
from tests.integration.tools import br, log_checkpoint
from tests.support.integration.control_machine import ControlMachine
from tests.support.oracles import ROOT
from tests.support.ssh_hosts import SshHosts

DAYS = range(1, 8)
SCALE_IN_DAY, _FULL_BACKUP_DAY = 3, 5
_SETTINGS = Settings(stores=2, replicas=1, tidb="split-table = false")
_MANUAL = "".join(
    (ROOT / "docs" / page).read_text() for page in ("tutorial.md", "point-in-time.md")
)
_COPY = "bkctl copy /srv/backups offsite --warnings-only"


@dataclass
class Week:
    """What happened in a week."""

    rows: dict[int, dict[str, Counter[Row]]] = field(default_factory=dict)
    """The tables that have rows, by the commit TSO of each transaction."""
    commits: dict[int, list[int]] = field(default_factory=dict)
    """The commit TSOs of each day. The last one follows the night's backup."""
    runs: list[tuple[int, str, int, str]] = field(default_factory=list)
    """The day, the line, the exit code and the output of each cron job."""

    def rows_at(self, ts: int) -> dict[str, Counter[Row]]:
        return self.rows[max(each for each in self.rows if each <= ts)]


def key_options(home: Path, prefix: str = "") -> str:
    """Return the options for the backups' key, or with the prefix `log.` for the log's."""
    path = home / f"{prefix or 'backup.'}key"
    return f"--{prefix}crypter.method aes256-ctr --{prefix}crypter.key-file {path}"


def cron_lines(home: Path, day: int) -> list[str]:
    """Return the lines of a day in their order, the backup first. Only some get the keys."""
    lines = []
    for _, day_of_month, weekday, line in sorted(
        re.findall(r"(?m)^15 (\d) ([1*]) \* ([0*]) (bkctl .*)", _MANUAL)
    ):
        if day == DAYS[-1] or day_of_month == weekday == "*":
            line = line.replace("s3://log", "/srv/backups/log")
            if line.split()[1] in ("backup", "verify"):
                line += f" {key_options(home)}"
            if " --log " in line or " --all " in line:
                line += f" {key_options(home, 'log.')}"
            # These stand for the passing of days.
            line = line.replace("--keep-daily 7", "--keep-last 3")
            lines.append(line.replace("7d", "1s") if day == _FULL_BACKUP_DAY else line)
    return [*lines, _COPY]


def record(release: Release, servers: Path, home: Path) -> None:
    """Run a cluster in `servers`, and leave its recording in `home`."""
    for program in ("br", "pd-ctl"):
        release.program(program)
    home.mkdir(parents=True, exist_ok=True)
    for name in ("backup.key", "log.key"):
        (home / name).touch(mode=0o600)
        (home / name).write_text(os.urandom(32).hex() + "\n")
    with Cluster(servers, release, _SETTINGS) as cluster:
        cluster.start()
        with hosts_of(cluster, names_pd=True) as (hosts, _):
            _Recorder(cluster, hosts, home).run()


class _Recorder:
    def __init__(self, cluster: Cluster, hosts: SshHosts, home: Path) -> None:
        self._cluster, self._hosts, self._home = cluster, hosts, home
        self._user = ControlMachine(cluster, hosts)
        self._log = self._user.repository / "log"
        self._week = Week()

    def run(self) -> None:
        events = (
            self._begin,
            self._scale_out,
            self._scale_in,
            lambda: self._restart("pd", signal.SIGTERM),
            lambda: self._restart("tidb", signal.SIGTERM),
            lambda: self._restart("tikv1", signal.SIGKILL),
            self._prune_and_restart,
        )
        for self._day, event in zip(DAYS, events, strict=True):
            event()
            self._write()
            self._run_night()
            (self._home / "week.pickle").write_bytes(pickle.dumps(self._week))

    def _begin(self) -> None:
        with self._cluster.sql() as sql:
            sql.run("CREATE DATABASE shop")
            sql.run("CREATE TABLE shop.orders (id INT PRIMARY KEY, n INT, note TEXT, KEY (n))")
            sql.run("SPLIT TABLE shop.orders BY (1000), (2000)")
        self._move_orders("tikv2", b"_r_1000")
        task = "--task-name", "week", "--storage", f"local://{self._log}"
        br(self._cluster, "log", "start", *task, *key_options(self._home, "log.").split())
        self._user.run("bkctl ranges --topology prod --ssh-accept-new")

    def _restart(self, name: str, how: int) -> None:
        self._write()
        self._cluster.kill([name], how)
        self._cluster.start()

    def _scale_in(self) -> None:
        """Do what `tiup cluster scale-in` does, and stop the store when it is a tombstone."""
        cluster, store = self._cluster, self._cluster.store_id("tikv2")
        self._write()
        self._control("store", "limit", "all", 100)
        self._control("store", "delete", store)
        self._hosts.mark_offline(cluster.stores[1])
        self._write()
        cluster.wait_for(
            "the tombstone",
            lambda: cluster.ask_pd(f"store/{store}")["store"]["state_name"] == "Tombstone",
        )
        cluster.kill(["tikv2"], signal.SIGTERM)
        cluster.store_names.remove("tikv2")
        cluster.stores.remove(cluster.home / "tikv2")

    def _scale_out(self) -> None:
        """Add a store, so that the scale-in leaves two."""
        cluster = self._cluster
        cluster.add_store("tikv3")
        cluster.start()
        self._hosts.add(cluster.stores[2:], first_port=int(cluster.address("tikv3").split(":")[1]))
        self._user.run("bkctl ranges --topology prod --ssh-accept-new")
        self._move_orders("tikv3", b"_r_2000")

    def _prune_and_restart(self) -> None:
        """Do what `tiup cluster prune` does, and restart a store."""
        self._control("store", "remove-tombstone")
        self._hosts.remove(self._cluster.home / "tikv2")
        self._restart("tikv3", signal.SIGTERM)

    def _control(self, *words: object) -> None:
        command = self._cluster.release.program("pd-ctl"), "-u", self._cluster.pd, *words
        told = subprocess.check_output([*map(str, command)], text=True)
        assert "Success" in told, told

    def _move_orders(self, name: str, end: bytes) -> None:
        """Put the Region of the orders whose end key has the suffix `end` on a store."""
        cluster, store = self._cluster, self._cluster.store_id(name)
        with cluster.sql() as sql:
            regions = sql.run("SHOW TABLE shop.orders REGIONS")
        (region,) = (int(each[0]) for each in regions if each[2].endswith(end))
        operator = {"name": "transfer-peer", "region_id": region, "to_store_id": store}

        def has_moved() -> bool:
            peers = (cluster.ask_pd(f"region/id/{region}") or {}).get("peers", ())
            stores = [each["store_id"] for each in peers]
            if stores and store not in stores:
                cluster.tell_pd("operators", operator | {"from_store_id": stores[0]})
            return stores == [store]

        cluster.wait_for("the Region's move", has_moved)

    def _write(self) -> int:
        """Insert, update and delete rows in one transaction, and return its commit TSO."""
        self._cluster.wait_for("TiDB's reads", self._reads_orders)
        n = len(self._week.rows)
        with self._cluster.sql() as sql:
            sql.run(f"CREATE TABLE IF NOT EXISTS shop.day{self._day} (id INT PRIMARY KEY)")
            sql.run("BEGIN")
            ids = [half + 10 * n + each for half in (0, 1000) for each in range(10)]
            sql.insert("shop.orders", [(id, n, "x" * (id % 2 * 300 + 1)) for id in ids])
            sql.run(f"UPDATE shop.orders SET n = n + 100 WHERE id % 3 = {n % 3}")
            sql.run(f"DELETE FROM shop.orders WHERE id % 11 = {n % 11}")
            sql.run(f"INSERT INTO shop.day{self._day} VALUES ({n})")
            sql.run("COMMIT")
            ts = sql.number("SELECT JSON_EXTRACT(@@tidb_last_txn_info, '$.commit_ts')")
            tables = {name: sql.run(f"SELECT * FROM shop.{name}") for name in sql.table_names()}
        self._week.rows[ts] = {name: Counter(rows) for name, rows in tables.items() if rows}
        self._week.commits.setdefault(self._day, []).append(ts)
        return ts

    def _reads_orders(self) -> bool:
        """Return whether a query works. It can fail just after a restart."""
        with suppress(pymysql.MySQLError), self._cluster.sql() as sql:
            return bool(sql.run("SELECT COUNT(note) FROM shop.orders"))
        return False

    def _run_night(self) -> None:
        backup, *others = cron_lines(self._home, self._day)
        self._run_job(backup)
        ts = self._write()
        # In a real night, hours pass before the log is verified.
        self._cluster.wait_for("the log's checkpoint", lambda: log_checkpoint(self._log) > ts)
        self._save_repository()
        for line in others:
            self._run_job(line)

    def _run_job(self, line: str) -> None:
        done = self._user.run(line, code=None)
        self._week.runs.append((self._day, line, done.returncode, done.stdout + done.stderr))

    def _save_repository(self) -> None:
        """Copy the repository without the records of checks, each file before those it needs."""
        source, target = self._user.repository, self._home / f"night-{self._day}"
        for pattern in ("log/v1/global_checkpoint/*.ts", "log/v1/backupmeta/*.meta", "**/*"):
            for path in source.glob(pattern):
                copy = target / path.relative_to(source)
                is_left_out = ".bkctl-checks" in path.parts or path.suffix == ".tmp"
                if path.is_file() and not is_left_out and not copy.exists():
                    copy.parent.mkdir(parents=True, exist_ok=True)
                    with suppress(FileNotFoundError):  # TiKV has renamed its temporary file.
                        shutil.copy2(path, copy)
