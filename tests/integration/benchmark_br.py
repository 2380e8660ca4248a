"""Compare bkctl with br on 2 GB of updated tables in one real store, and print a table.

    python -m tests.integration.benchmark_br DIRECTORY

`BKCTL_CLUSTER_BIN` names the programs. Nothing else should run on the machine. The store stays in
DIRECTORY/source, and each restore gets a new cluster.
"""

import shutil
import sys
import time
from collections import defaultdict
from contextlib import redirect_stdout
from pathlib import Path
from statistics import median

import psutil

from bkctl.bench.measure import run_bkctl, run_measured
from examples.benchmark.shopgen import COLUMNS, write_shop
from tests.integration.benchmark_stores import TIKV, import_tables
from tests.integration.cluster import Cluster, Settings
from tests.integration.programs import Release

ORDERS, ROUNDS, UPDATED_PERCENT, IDLE_SECONDS = 4_000_000, 3, 8, 3
SETTINGS = Settings(tikv=f'{TIKV}\nstorage.block-cache.capacity = "2GB"\nbackup.num-threads = 2')
CHANGES = (
    ("customers", "id", "balance", ORDERS // 4),
    ("orders", "id", "total", ORDERS),
    ("order_lines", "order_id", "price", ORDERS),
)
samples = defaultdict(list)


def update(cluster, first, percent):
    """Update `percent` of each table's rows, evenly scattered."""
    with cluster.sql() as sql:
        for table, key, column, count in CHANGES:
            for start in range(0, count, 200_000):
                ids = [
                    n for n in range(start, start + 200_000) if 0 <= n * 37 % 100 - first < percent
                ]
                sql.run(f"UPDATE shop.{table} SET {column} = {column} + 1 WHERE {key} IN %s", ids)


def totals(cluster):
    """Return the number and bytes of each table's pairs. Checksums depend on the tables' IDs."""
    with cluster.sql() as sql:
        return [tuple(sql.run(f"ADMIN CHECKSUM TABLE shop.{each}")[0][3:]) for each in COLUMNS]


def measure(operation, tool, cluster, *words):
    """Record a command's wall time, and its own and the servers' CPU time without the idle load."""

    def servers():
        return sum(sum(psutil.Process(e.pid).cpu_times()[:2]) for e in cluster._processes.values())

    idle = 1.0
    while idle > 0.3:
        before = servers()
        time.sleep(IDLE_SECONDS)
        idle = (servers() - before) / IDLE_SECONDS
    before, words = servers(), [*words, "--pd", cluster.pd]
    if tool == "br":
        words += [
            "--checksum=true",
            "--log-file",
            cluster.home / "br",
        ]
        own = run_measured("br", [cluster.release.program("br"), *words], cluster.home)
    else:
        own = run_bkctl(words, cluster.home, variables={"XDG_STATE_HOME": str(cluster.home)})
    added = servers() - before - idle * own.wall
    samples[operation, tool].append((own.wall, own.cpu + added, added))
    print(operation, tool, samples[operation, tool][-1], flush=True)


def tools(number):
    return ("br", "bkctl") if number % 2 else ("bkctl", "br")


def back_up(cluster, folder, number, since=0):
    """Take each tool's full backup, or that of the changes `since` a TSO; return the new TSO."""
    operation, name = ("A night", "night") if since else ("Full backup", "full")
    with cluster.sql() as sql:
        now = int(sql.run("SHOW MASTER STATUS")[0][1])
    ours = "--storage", folder / "bkctl", "--name", name, "--incremental", "--jobs", 2
    theirs = "-s", folder / name, "--backupts", now, "--lastbackupts", since
    words = {
        "bkctl": (*cluster.db_options, *ours),
        "br": ("full", *theirs, "--compression-level=1"),
    }
    for tool in tools(number):
        measure(operation, tool, cluster, "backup", *words[tool])
    return now


def restore(folder, number, expected):
    words = {"bkctl": ("--storage", folder / "bkctl", "--verify"), "br": ("-s", folder / "full")}
    for tool in tools(number):
        with Cluster(folder / "target", Release(), SETTINGS) as cluster:
            cluster.start(tidb=tool == "br")
            measure("Verified restore", tool, cluster, "restore", "full", *words[tool])
            if not number:
                cluster.start()
                assert totals(cluster) == expected
        shutil.rmtree(cluster.home)


def compare(directory):
    write_shop(directory / "csv", ORDERS, 1)
    with Cluster(directory / "source", Release(), SETTINGS) as cluster:
        cluster.start()
        import_tables(cluster)
        update(cluster, 0, UPDATED_PERCENT)
        print("pairs and bytes:", expected := totals(cluster), flush=True)
        for number in range(ROUNDS):
            since = back_up(cluster, directory / str(number), number)
            update(cluster, UPDATED_PERCENT + number, 1)
            back_up(cluster, directory / str(number), number, since)
    for number in range(ROUNDS):
        restore(directory / str(number), number, expected)


if __name__ == "__main__":
    with redirect_stdout(sys.stderr):
        compare(Path(sys.argv[1]).resolve())
    print("| Operation | Tool | Wall s | CPU s | Of that, the servers' |\n|---|---|---:|---:|---:|")
    for names, rounds in samples.items():
        cells = (f"{median(e):.0f} ({min(e):.0f}-{max(e):.0f})" for e in zip(*rounds, strict=True))
        print("|", " | ".join((*names, *cells)), "|")
