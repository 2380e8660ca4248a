"""A restore of TPC-C that is killed, or loses a store, ends with the data of an undisturbed one.

The tests load one warehouse, unless BKCTL_CLUSTER_TPCC names a repository with a backup of one in
the database `test`. It needs small files (--sst-max-size 1MiB), so that a restore has many steps.
"""

import json
import os
import random
import signal
import subprocess
import sys
import time
import urllib.request
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.tools import bkctl, run_bkctl
from tests.support.ssh_hosts import SshHosts

pytestmark = pytest.mark.cluster

KILLS = 10
_INGESTIONS = "tikv_import_ingest_duration_count"
# On some releases, `--tidb` writes transactions by default, for which a quorum is enough.
_INGESTING = ("tests.corpus.forced_method", "ingestion")
_SETTINGS = Settings(
    stores=3,
    tikv="""
        coprocessor.region-split-size = "96MB"
        coprocessor.region-max-size = "144MB"
    """,
)


def tpcc(cluster: Cluster, action: str) -> None:
    port = cluster.tidb.rpartition(":")[2]
    options = ("--warehouses", "1", "--port", port, "--db", "test")
    command = [cluster.release.program("go-tpc"), "tpcc", action, *options]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    # A failed check does not change the exit code.
    assert "begin to check warehouse 1" in done.stdout
    assert "failed" not in done.stdout + done.stderr, done.stdout + done.stderr


def checksums(cluster: Cluster, replica: str = "leader") -> dict[str, object]:
    """Return a checksum of each table's rows, and the number and size of its keys and values."""
    found = {}
    with cluster.sql() as sql:
        sql.run(f"SET tidb_replica_read = '{replica}'")
        for name in sql.table_names("test"):
            table = f"test.{name}"
            columns = [each[0].decode() for each in sql.run(f"SHOW COLUMNS FROM {table}")]
            row = f"CRC32(CONCAT_WS('|', {', '.join(columns)}))"
            rows = sql.run(f"SELECT COUNT(*), SUM({row}) FROM {table} USE INDEX ()")[0]
            found[name] = rows, sql.run(f"ADMIN CHECKSUM TABLE {table}")[0][3:]
    return found


@pytest.fixture(scope="module")
def repository(release, tmp_path_factory):
    release.program("go-tpc")
    if given := os.environ.get("BKCTL_CLUSTER_TPCC"):
        return Path(given)
    home = tmp_path_factory.mktemp("source")
    with Cluster(home, release, Settings()) as source:
        source.start()
        tpcc(source, "prepare")
        options = ("--pd", source.pd, "--storage", home / "backups", "--sst-max-size", "1MiB")
        bkctl("backup", *source.db_options, *options)
    return home / "backups"


@pytest.fixture(scope="module")
def undisturbed(repository, release, tmp_path_factory):
    """Return the number of files, and the checksums of the tables after an undisturbed restore."""
    with Cluster(tmp_path_factory.mktemp("undisturbed"), release, Settings()) as cluster:
        cluster.start(tidb=False)
        report = bkctl("restore", "--storage", repository, "--pd", cluster.pd, "--verify")
        cluster.start()
        return report["files"], checksums(cluster)


@dataclass
class Restore:
    """Runs, interrupts and resumes one restore; `on_hosts` has its options for remote hosts."""

    cluster: Cluster
    repository: Path
    has_tidb: bool
    files: int
    tables: dict[str, object]
    hosts: SshHosts | None
    on_hosts: list[object]
    program: tuple[str, ...] = ("bkctl",)

    def _words(self) -> list[object]:
        cluster = self.cluster
        target = ("--tidb", cluster.tidb, "--filter", "test.*") if self.has_tidb else ("--verify",)
        return [
            *("restore", "--storage", self.repository, "--pd", cluster.pd, *target, "--json"),
            *("--checkpoint-storage", cluster.home / "checkpoints", "--region-size", "4MiB"),
            *self.on_hosts,
            *(("--resume",) if self._read("*[0-9a-f]") else ()),
        ]

    def _read(self, pattern: str):
        for path in (self.cluster.home / "checkpoints").glob(f"restore-{pattern}"):
            # A new run removes the lock of the killed one, possibly just after the listing.
            with suppress(FileNotFoundError):
                return json.loads(path.read_bytes().splitlines()[0])
        return None

    def _share(self) -> float:
        """Return about how much of the restore the checkpoint records, or -1 before it exists."""
        if (stored := self._read("*[0-9a-f]")) is None:
            return -1
        if not self.has_tidb:
            (bounds,) = stored["state"]
            return (sum(bounds[1::2]) - sum(bounds[::2])) / self.files
        tables = stored["state"]["tables"]
        size = sum(int(table[1][1]) for table in self.tables.values())
        loaded = sum(each.get("size", 0) for each in tables) / size
        checked = sum(each.get("stage", 0) >= 3 for each in tables) / len(tables)
        return 0.7 * loaded + 0.3 * checked

    def run_until(self, share: float, jobs: int) -> subprocess.Popen[str]:
        """Start a run, and return it once it has the lock and the restore has come so far."""
        words = *self.program, *self._words(), "--jobs", jobs
        command = [sys.executable, "-m", *map(str, words)]
        process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
        while (self._read("*.lock") or {}).get("pid") != process.pid or self._share() < share:
            assert process.poll() is None, process.communicate()[1]
            time.sleep(0.01)
        return process

    def finish(self) -> None:
        """Resume the restore to its end, and compare the tables with the undisturbed ones."""
        report = json.loads(run_bkctl(*self._words()).stdout)
        assert report["bytes_taken_up" if self.has_tidb else "files_taken_up"]
        assert report["through"] == ("hosts" if self.on_hosts else "this_machine")
        self.check(report)

    def check(self, report) -> None:
        """Compare the tables of a finished restore with the undisturbed ones."""
        assert not list((self.cluster.home / "checkpoints").glob("restore-*"))
        self.cluster.start()
        for replica in ("leader", "follower"):
            assert checksums(self.cluster, replica) == self.tables
        for each in report.get("tables", ()):
            assert each["rows"] == int(self.tables[each["name"].removeprefix("test.")][0][0])
        tpcc(self.cluster, "check")


@pytest.fixture(params=["--tidb", "--pd", "--tidb --topology", "--pd --topology"])
def restore(request, repository, undisturbed, release, tmp_path):
    has_tidb = "--tidb" in request.param
    with Cluster(tmp_path, release, _SETTINGS) as cluster, ExitStack() as stack:
        cluster.start(tidb=has_tidb)
        hosts = (None, [])
        if "--topology" in request.param:
            hosts = stack.enter_context(hosts_of(cluster))
        yield Restore(cluster, repository, has_tidb, *undisturbed, *hosts)


def test_a_restore_is_killed_at_random_moments(restore):
    draw = random.Random(1)
    # One moment in each tenth of the restore; the first is while it prepares the cluster.
    for share in [0, *((tenth + draw.random() / 2) / KILLS for tenth in range(1, KILLS))]:
        process = restore.run_until(share, draw.randint(1, 3))
        time.sleep(draw.uniform(0, 0.2))
        process.kill()
        print(f"killed after {share:.0%}:", process.communicate()[1])
        assert process.returncode == -signal.SIGKILL
    restore.finish()


def test_a_store_comes_back_and_another_one_is_lost(restore):
    cluster, restore.program = restore.cluster, _INGESTING

    def lose(name: str, share: float) -> None:
        process = restore.run_until(share, 2)
        cluster.kill([name])
        message = process.communicate()[1]
        print(message)
        assert process.returncode == 1
        assert f"at {cluster.address(name)} is Disconnected" in message
        assert "repeat the command with --resume" in message

    lose("tikv1", 0.1)
    cluster.start(tidb=restore.has_tidb)
    lose("tikv2", 0.4)
    stores = [each["store"] for each in cluster.ask_pd("stores")["stores"]]
    (lost,) = (each["id"] for each in stores if each["address"] == cluster.address("tikv2"))
    cluster.replace_store("tikv2", "tikv4")
    cluster.start(tidb=restore.has_tidb, replicated=False)
    _ask_pd(cluster, "DELETE", f"store/{lost}")
    _ask_pd(cluster, "POST", "stores/limit", {"rate": 6000})
    cluster.wait_for(
        "the lost store's replicas to be replaced",
        lambda: not cluster.ask_pd(f"store/{lost}")["status"].get("region_count"),
    )
    restore.finish()


@pytest.mark.parametrize("restore", ["--tidb --topology"], indirect=True)
def test_a_frozen_host_that_wakes_after_the_restore_changes_nothing(restore):
    cluster, hosts, restore.program = restore.cluster, restore.hosts, _INGESTING
    work_dir = cluster.home / "work"
    work_dir.mkdir()
    restore.on_hosts += ["--work-dir", work_dir]
    process = restore.run_until(0.1, 2)
    port, shell = next(iter(hosts.processes.items()))
    frozen = [psutil.Process(shell.pid), *psutil.Process(shell.pid).children(recursive=True)]
    # The workers wake without their parents, so that nothing stops them before they ingest.
    workers = [each for each in frozen if not each.children()]

    def has_jobs() -> bool:
        return any(work_dir.glob("bkctl-staging-*/bkctl-job-*"))

    try:
        for each in frozen:
            each.suspend()
        hosts.cut(port)
        message = process.communicate()[1]
        assert process.returncode == 0, message
        assert "continuing without this host" in message
        restore.check({})
        ingested = cluster.tikv_metric(_INGESTIONS)
        assert has_jobs()
        for each in workers:
            each.resume()
        cluster.wait_for("the woken workers to end their jobs", lambda: not has_jobs())
        assert cluster.tikv_metric(_INGESTIONS) == ingested > 0
    finally:
        for each in frozen:
            with suppress(psutil.NoSuchProcess):
                each.kill()
        cluster.wait_for("the host's shell to exit", lambda: shell.returncode is not None)


def _ask_pd(cluster: Cluster, method: str, path: str, body: object = None) -> None:
    url, content = f"http://{cluster.pd}/pd/api/v1/{path}", json.dumps(body).encode()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    opener.open(urllib.request.Request(url, content, method=method), timeout=60).close()
