"""Compare bkctl with br on updated tables in one real store, and print a table.

    python -m tests.integration.benchmark_br DIRECTORY [ORDERS [ROUNDS]]

`BKCTL_CLUSTER_BIN` names the programs. Nothing else should run on the machine. The default of four
million orders gives 2 GB. The store stays in DIRECTORY/source, and each restore gets a new cluster.
"""

import json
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
from tests.integration.maintenance import compact
from tests.integration.programs import Release

ORDERS, ROUNDS = (*map(int, sys.argv[2:]), *(4_000_000, 3)[len(sys.argv[2:]) :])
UPDATED_PERCENT, IDLE_SECONDS = 8, 3
SETTINGS = Settings(tikv=f'{TIKV}\nstorage.block-cache.capacity = "2GB"\nbackup.num-threads = 2')
# The first two updates change an index.
CHANGES = (
    ("customers", "id", "name = REVERSE(name)", ORDERS // 4),
    ("orders", "id", "customer = customer + 1", ORDERS),
    ("order_lines", "order_id", "price = price + 1", ORDERS),
)
UNCONFIRMED, FLUSHING, CHECKED = "bkctl --confirm none", "bkctl --flush", "br --checksum"
# The tools that bkctl's time is divided by, where that is not br with its defaults.
PEERS = {("Full backup", "bkctl"): CHECKED, ("Restore of the chain", "bkctl"): CHECKED}
samples, shares = defaultdict(list), defaultdict(list)


def update(cluster, first, percent):
    """Update `percent` of each table's rows, evenly scattered."""
    with cluster.sql() as sql:
        for table, key, change, count in CHANGES:
            for start in range(0, count, 200_000):
                ids = [
                    n
                    for n in range(start, min(count, start + 200_000))
                    if 0 <= n * 37 % 100 - first < percent
                ]
                sql.run(f"UPDATE shop.{table} SET {change} WHERE {key} IN %s", ids)


def totals(cluster):
    """Return the number and bytes of each table's pairs. Checksums depend on the tables' IDs."""
    with cluster.sql() as sql:
        return [tuple(sql.run(f"ADMIN CHECKSUM TABLE shop.{each}")[0][3:]) for each in COLUMNS]


def run_tool(tool, cluster, words):
    words, home = [*words, "--pd", cluster.pd], cluster.home
    if tool.startswith("br"):
        words += [f"--checksum={str(tool == CHECKED).lower()}", "--log-file", home / "br"]
        return run_measured("br", [cluster.release.program("br"), *words], home)
    return run_bkctl([*words, *tool.split()[1:]], home, None, {"XDG_STATE_HOME": str(home)})


def measure(operation, tool, cluster, *commands):
    """Record the commands' wall time, and their and the servers' CPU time without the idle load."""

    def servers():
        return sum(sum(psutil.Process(e.pid).cpu_times()[:2]) for e in cluster._processes.values())

    idle, quiet = 1.0, 0.25
    while idle > (quiet := quiet + 0.05):
        before = servers()
        time.sleep(IDLE_SECONDS)
        idle = (servers() - before) / IDLE_SECONDS
    before, runs = servers(), [run_tool(tool, cluster, words) for words in commands]
    wall = sum(each.wall for each in runs)
    added = servers() - before - idle * wall
    samples[operation, tool].append((wall, sum(each.cpu for each in runs) + added, added))
    print(operation, tool, samples[operation, tool][-1], flush=True)


def in_turn(number, *tools):
    return tools[::-1] if number % 2 else tools


def back_up(cluster, folder, number, operation, name, since=0, last=()):
    """Take each tool's full backup, or that of the changes `since` a TSO; return the new TSO."""
    with cluster.sql() as sql:
        now = int(sql.run("SHOW MASTER STATUS")[0][1])
    for tool in (
        *in_turn(number, "bkctl", "br", *(() if since else (UNCONFIRMED, CHECKED))),
        *last,
    ):
        own = folder / ("bkctl" if tool == "bkctl" else "other")
        if tool.startswith("br"):
            times = "--backupts", now, "--lastbackupts", since
            words = "full", "-s", folder / name / tool[-2:], *times, "--compression-level=1"
        else:
            how = "--name", name, "--incremental", "--jobs", 2
            words = *cluster.db_options, "--storage", own, *how
        measure(operation, tool, cluster, ("backup", *words))
        if tool.startswith("bkctl"):
            report = json.loads((own / name / "report.json").read_text())
            if tool != UNCONFIRMED:
                shares[operation, tool].append(report["confirmation"]["share"])
    return now


def restore(folder, number, expected):
    commands = {
        "bkctl": [("restore", "second", "--storage", folder / "bkctl", "--verify")],
        CHECKED: [
            ("restore", "full", "-s", folder / e / "br") for e in ("full", "first", "second")
        ],
    }
    for tool in in_turn(number, *commands):
        with Cluster(folder / "target", Release(), SETTINGS) as cluster:
            cluster.start(tidb=tool == CHECKED)
            measure("Restore of the chain", tool, cluster, *commands[tool])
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
        expected = []
        for number in range(ROUNDS):
            each = cluster, directory / str(number), number
            since = back_up(*each, "Full backup", "full")
            update(cluster, UPDATED_PERCENT + 2 * number, 1)
            # The flush comes last, because it would change what the others read.
            since = back_up(*each, "Incremental, from the memtable", "first", since, [FLUSHING])
            update(cluster, UPDATED_PERCENT + 2 * number + 1, 1)
            compact(cluster)  # GC stays off, because br needs all versions since its last backup.
            back_up(*each, "Incremental, after compaction", "second", since)
            expected = expected or totals(cluster)
            print("pairs and bytes of the first round:", expected, flush=True)
    for number in range(ROUNDS):
        restore(directory / str(number), number, expected)


if __name__ == "__main__":
    with redirect_stdout(sys.stderr):
        compare(Path(sys.argv[1]).resolve())
    print("| Operation | Tool | Wall s | CPU s | Of that, the servers' | Confirmed | Ratio |")
    print("|---|---|---:|---:|---:|---:|---:|")
    for names, rounds in samples.items():
        cells = [
            f"{median(e):.1f}" + f" ({min(e):.1f}-{max(e):.1f})" * (ROUNDS > 1)
            for e in zip(*rounds, strict=True)
        ]
        share = f"{median(shares[names]):.0%}" if shares[names] else ""
        peer = samples[names[0], PEERS.get(names, "br")] if names[1].startswith("bkctl") else ()
        ratio = f"{median(e[0] for e in rounds) / median(e[0] for e in peer):.1f}" if peer else ""
        print("|", " | ".join((*names, *cells, share, ratio)), "|")
