"""Compare bkctl with br on real stores, and print a table.

`BKCTL_CLUSTER_BIN` names the programs. Nothing else should run on the machine. Each result goes to
stderr as it comes. The parts are:

    csv       only write the tables' CSV files, which later runs in DIRECTORY use
    imported  backups of one store with imported and updated tables, in DIRECTORY/source
    restore   restores of those backups, each into a new cluster
    sql       backups of three default stores that were loaded through SQL, and not flushed
"""

import argparse
import json
import shutil
import time
from collections import defaultdict
from pathlib import Path
from statistics import median

import psutil

from examples.benchmark.shopgen import COLUMNS, write_shop
from tests.integration import uneven_workload
from tests.integration.benchmark_stores import TIKV, import_tables
from tests.integration.benchmark_tools import (
    CHECKED,
    FLUSHING,
    UNCONFIRMED,
    copy_repository,
    describe_wal,
    ending_with,
    in_turn,
    is_br,
    run_tool,
)
from tests.integration.cluster import Cluster, Settings
from tests.integration.maintenance import compact
from tests.integration.programs import Release

UPDATED_PERCENT, IDLE_SECONDS = 8, 2
SETTINGS = Settings(tikv=f'{TIKV}\nstorage.block-cache.capacity = "2GB"\nbackup.num-threads = 2')
# The first two updates change an index. The last number is the orders for each ID.
CHANGES = (
    ("customers", "id", "name = REVERSE(name)", 4),
    ("orders", "id", "customer = customer + 1", 1),
    ("order_lines", "order_id", "price = price + 1", 1),
)
FOLDERS = {"bkctl": "bkctl", UNCONFIRMED: "unconfirmed", FLUSHING: "flushed"}
samples, shares = defaultdict(list), defaultdict(list)


def update(cluster, orders, first, percent):
    """Update `percent` of each table's rows, evenly scattered."""
    with cluster.sql() as sql:
        for table, key, change, divisor in CHANGES:
            count = orders // divisor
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
    _, cpu, _ = samples[operation, tool][-1]
    print(f"{operation}, {tool}: {wall:.2f} s, {cpu:.2f} CPU s, {added:.2f} of servers", flush=True)


def back_up(cluster, folder, number, operation, name, since=0, *, flushes=False):
    """Take each tool's full backup, or that of the changes `since` a TSO; return the new TSO."""
    with cluster.sql() as sql:
        now = sql.tso()
    print(f"{operation}: {describe_wal(cluster)}", flush=True)
    tools = in_turn(number, "bkctl", "br", UNCONFIRMED, *(() if since else (CHECKED,)))
    if flushes:  # It comes last, because it changes what the others read.
        copy_repository(folder / FOLDERS["bkctl"], folder / FOLDERS[FLUSHING])
        tools += (FLUSHING,)
    for tool in tools:
        if is_br(tool):
            times = "--backupts", now, "--lastbackupts", since
            words = "full", "-s", folder / name / tool[-2:], *times, "--compression-level=1"
        else:
            jobs = () if cluster.settings.defaults else ("--jobs", 2)
            how = "--name", name, "--incremental", *jobs
            words = *cluster.db_options, "--storage", folder / FOLDERS[tool], *how
        measure(operation, tool, cluster, ("backup", *words))
        if tool in ("bkctl", FLUSHING):
            report = json.loads((folder / FOLDERS[tool] / name / "report.json").read_text())
            share = report["confirmation"].get("changes_share" if since else "share") or 0
            shares[operation, tool].append(share)
            print(f"  confirmed: {share:.0%}", flush=True)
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
                assert repr(totals(cluster)) == expected
        shutil.rmtree(cluster.home)


def write_tables(directory, orders):
    if not (done := directory / "csv" / f"{orders}.done").exists():
        shutil.rmtree(done.parent, ignore_errors=True)
        write_shop(done.parent, orders, 1)
        done.touch()


def compare_imported(directory, orders, rounds):
    """Take the backups, and write down the totals that a restore of the first round must have."""
    with Cluster(directory / "source", Release(), SETTINGS) as cluster:
        cluster.start()
        import_tables(cluster)
        update(cluster, orders, 0, UPDATED_PERCENT)
        for number in range(rounds):
            each = cluster, directory / str(number), number
            since = back_up(*each, "Full backup", "full")
            update(cluster, orders, UPDATED_PERCENT + 2 * number, 1)
            since = back_up(*each, "Incremental, from the memtable", "first", since, flushes=True)
            update(cluster, orders, UPDATED_PERCENT + 2 * number + 1, 1)
            compact(cluster)  # GC stays off, because br needs all versions since its last backup.
            back_up(*each, "Incremental, after compaction", "second", since)
            if not number:
                (directory / "totals").write_text(text := repr(totals(cluster)))
                print("pairs and bytes of the first round:", text, flush=True)


def compare_loaded(directory, size, rounds):
    with Cluster(directory / "loaded", Release(), Settings(stores=3, defaults=True)) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            for setting in ("tidb_enable_auto_analyze", "tidb_gc_enable"):
                sql.run(f"SET GLOBAL {setting} = OFF")
            uneven_workload.load(sql, size)
        for number in range(rounds):
            each = cluster, directory / f"loaded-{number}", number
            since = back_up(*each, "Full backup of three stores", "full")
            with cluster.sql() as sql:
                uneven_workload.change(sql)
            is_last = number == rounds - 1
            back_up(*each, "Incremental of three stores", "first", since, flushes=is_last)


def print_table():
    ratios = "Wall / br's | Wall / br --checksum's"
    print(f"| Operation | Tool | Wall s | CPU s | Of that, the servers' | Confirmed | {ratios} |")
    print("|---|---|---:|---:|---:|---:|---:|---:|")
    walls = {names: median(each[0] for each in rounds) for names, rounds in samples.items()}
    for (operation, tool), rounds in samples.items():
        cells = [
            f"{median(e):.1f}" + f" ({min(e):.1f}-{max(e):.1f})" * (len(e) > 1)
            for e in zip(*rounds, strict=True)
        ]
        cells.append(f"{median(own):.0%}" if (own := shares[operation, tool]) else "")
        for peer in (walls.get((operation, each)) for each in ("br", CHECKED)):
            cells.append(f"{walls[operation, tool] / peer:.2f}" if peer and not is_br(tool) else "")
        print("|", " | ".join((operation, tool, *cells)), "|")


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("directory", metavar="DIRECTORY", type=Path)
    parser.add_argument("--orders", type=int, default=4_000_000, help="4 million give 2 GB")
    parser.add_argument("--sql-mib", type=int, default=115, help="the content of the part sql")
    parser.add_argument("--rounds", type=int, default=3)
    parts = "imported", "restore", "sql"
    parser.add_argument("--parts", nargs="+", choices=("csv", *parts), default=parts)
    own = parser.parse_args()
    directory = own.directory.resolve()
    with ending_with(print_table):
        if {"csv", "imported"} & {*own.parts}:
            write_tables(directory, own.orders)
        if "imported" in own.parts:
            compare_imported(directory, own.orders, own.rounds)
        for number in range(own.rounds if "restore" in own.parts else 0):
            restore(directory / str(number), number, (directory / "totals").read_text())
        if "sql" in own.parts:
            compare_loaded(directory, own.sql_mib << 20, own.rounds)


if __name__ == "__main__":
    main()
