"""Restore one table into a real cluster with bkctl and its peers, and print a table.

`BKCTL_CLUSTER_BIN` names the programs. Nothing else should run on the machine. Each result goes to
stderr as it comes. The table has two indexes. The parts are:

    verified      bkctl's defaults, and br with its checksum
    unverified    both without their checks
    transactions  bkctl as on a release that cannot ingest safely, and Lightning's logical mode
    hosts         bkctl with --topology; its own CPU time and memory are the control machine's
    log           as `verified`, beside a log backup task, and from an encrypted backup too

With --tables, a database of that many small tables takes the table's place.
"""

import argparse
import os
import sys
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from statistics import median
from types import SimpleNamespace

import psutil

from bkctl.bench.measure import run_measured
from examples.benchmark.shopgen import COLUMNS, Shop, csv_line
from tests.integration.benchmark_confirmation import Benchmark, p99
from tests.integration.benchmark_stores import TIKV
from tests.integration.benchmark_tools import CHECKED, UNCONFIRMED, ending_with, in_turn, run_tool
from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.programs import Release
from tests.integration.tools import br

LIGHTNING, IN_TRANSACTIONS = "Lightning", "bkctl, in transactions"
ON_HOSTS, ENCRYPTED = "bkctl --topology", "bkctl, encrypted"
PARTS = {
    "verified": ("bkctl", CHECKED),
    "unverified": ("bkctl --no-verify", "br"),
    "transactions": (IN_TRANSACTIONS, LIGHTNING),
    "hosts": (ON_HOSTS,),
    "log": ("bkctl", ENCRYPTED, CHECKED),
}
AS_IF_UNSAFE = f"""#!{sys.executable}
if __name__ == "__main__":
    from bkctl.__main__ import program
    from bkctl.clients.release import INGEST_RACE
    type(INGEST_RACE).version_among = lambda *_: "8.5.7"
    program()
"""
APPLICATION_ROWS, SMALL_TABLE_ROWS = 10_000, 20
# Wall seconds, CPU seconds, the servers' part of those, and the p99, by part and tool.
samples = defaultdict(list)


class Restores:
    def __init__(self, cluster, rows, tables):
        self.cluster, self.home = cluster, cluster.home
        self.application = Benchmark(cluster, SimpleNamespace(rows=APPLICATION_ROWS, other=()))
        self.application.load()
        (self.home / "unsafe").write_text(AS_IF_UNSAFE)
        (self.home / "unsafe").chmod(0o755)
        self.tables = [f"shop.t{number}" for number in range(tables)] or ["shop.customers"]
        with cluster.sql() as sql:
            sql.run("CREATE DATABASE shop")
            if tables:
                with ThreadPoolExecutor(32) as threads:  # TiDB joins concurrent CREATE statements.
                    list(threads.map(self._create_small_table, self.tables))
            else:
                self._import_table(sql, rows)
        self.totals = self._totals()
        print("pairs and bytes:", self.totals, flush=True)
        run_tool(CHECKED, cluster, ("backup", "db", "--db", "shop", "-s", self.home / "br"))
        words = "backup", *cluster.db_options, "--storage"
        run_tool(UNCONFIRMED, cluster, (*words, self.home / "bkctl"))
        (key := self.home / "backup.key").touch(mode=0o600)
        key.write_text(os.urandom(32).hex())
        self.key = "--crypter.method", "aes256-ctr", "--crypter.key-file", key
        run_tool(UNCONFIRMED, cluster, (*words, self.home / "encrypted", *self.key))

    def _import_table(self, sql, rows):
        csv = self._write_csv(rows)
        sql.run(f"CREATE TABLE shop.customers ({COLUMNS['customers']})")
        sql.run("IMPORT INTO shop.customers FROM %s WITH checksum_table = 'off'", str(csv))
        sql.run("ANALYZE TABLE shop.customers")

    def _create_small_table(self, name):
        with self.cluster.sql() as sql:
            sql.run(f"CREATE TABLE {name} (id INT PRIMARY KEY, k INT, v TEXT, KEY (k))")
            sql.insert(name, [(n, -n, f"row {n} of {name}") for n in range(SMALL_TABLE_ROWS)])

    def _write_csv(self, rows):
        (folder := self.home / "csv").mkdir()
        (folder / "shop-schema-create.sql").write_text("CREATE DATABASE shop;")
        schema = f"CREATE TABLE customers ({COLUMNS['customers']});"
        (folder / "shop.customers-schema.sql").write_text(schema)
        with (path := folder / "shop.customers.0.csv").open("w") as file:
            file.writelines(map(csv_line, map(Shop(rows, 1).customer, range(1, rows + 1))))
        return path

    def _totals(self):
        with self.cluster.sql() as sql:
            sums = sql.run(f"ADMIN CHECKSUM TABLE {', '.join(self.tables)}")
        return sum(int(each[3]) for each in sums), sum(int(each[4]) for each in sums)

    def _servers(self):
        pids = (each.pid for each in self.cluster._processes.values())
        return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in pids)

    def measure(self, part, tool):
        """Drop the tables, and restore them. The servers' usual load is not counted."""
        with self.cluster.sql() as sql:
            sql.run("DROP DATABASE shop")
        before = self._servers()
        time.sleep(5)
        usual = (self._servers() - before) / 5
        before, started_at = self._servers(), time.monotonic()
        run = self._restore(tool)
        added = self._servers() - before - usual * run.wall
        times = [took for at, took in list(self.application.latencies) if at >= started_at]
        sample = run.wall, run.cpu + added, added, p99(times) if times else 0
        samples[part, tool].append(sample)
        print(part, tool, *(f"{each:.1f}" for each in sample), sep=", ", flush=True)
        assert self._totals() == self.totals

    def _restore(self, tool):
        cluster, home = self.cluster, self.home
        if tool == LIGHTNING:
            host, port = cluster.tidb.split(":")
            (config := home / "lightning.toml").write_text("mydumper.csv.header = false\n")
            words = "-config", config, "-backend", "tidb", "-d", home / "csv"
            words += "-tidb-host", host, "-tidb-port", port, "-log-file", home / "lightning.log"
            words += ("-enable-checkpoint=false",)
            return run_measured(tool, [cluster.release.program("tidb-lightning"), *words], home)
        if tool.startswith("br"):
            return run_tool(tool, cluster, ("restore", "db", "--db", "shop", "-s", home / "br"))
        words = "restore", "--tidb", cluster.tidb, "--filter", "shop.*", "--storage"
        if tool == ENCRYPTED:
            return run_tool("bkctl", cluster, (*words, home / "encrypted", *self.key))
        words += (home / "bkctl",)
        if tool == ON_HOSTS:
            with hosts_of(cluster) as (_, topology):
                run = run_tool("bkctl", cluster, (*words, *topology))
            print(f"the control machine: {run.cpu:.1f} CPU s, {run.peak / 2**20:.0f} MiB")
            return run
        return run_tool(tool, cluster, words, home / "unsafe" if tool == IN_TRANSACTIONS else None)


def print_table():
    print("| Restore | Tool | Wall s | CPU s | Of that, the servers' | p99 in ms |")
    print("|---|---|---:|---:|---:|---:|")
    for names, rounds in samples.items():
        cells = (f"{median(e):.1f}" if any(e) else "" for e in zip(*rounds, strict=True))
        print("|", " | ".join((*names, *cells)), "|")


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("directory", metavar="DIRECTORY", type=Path)
    parser.add_argument("--rows", type=int, default=3_000_000, help="3 million give 2 GB")
    parser.add_argument("--tables", type=int, default=0)
    parser.add_argument("--stores", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--application", action="store_true", help="run one, and record its p99")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    own = parser.parse_args()
    settings = Settings(stores=own.stores, defaults=True, tikv=TIKV)
    with ending_with(print_table), Cluster(own.directory.resolve(), Release(), settings) as cluster:
        cluster.start()
        restores = Restores(cluster, own.rows, own.tables)
        with restores.application.application() if own.application else nullcontext():
            for part in filter(own.parts.__contains__, PARTS):
                if part == "log":
                    log = f"local://{cluster.home}/log"
                    br(cluster, "log", "start", "--task-name", "benchmark", "-s", log)
                for number in range(own.rounds):
                    for tool in in_turn(number, *PARTS[part]):
                        restores.measure(part, tool)


if __name__ == "__main__":
    main()
