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
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from examples.benchmark.shopgen import COLUMNS, write_shop
from tests.integration import uneven_workload
from tests.integration.benchmark_meter import (
    BACKUP_THREADS,
    CONTROL,
    HOSTS,
    WALL,
    Meter,
    probe_variables,
)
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

UPDATED_PERCENT, IDLE_SECONDS = 8, 1
# Auto-tune allows as many backup threads as there are wholly idle cores, which is one of two if
# any other thread has run. A thread also claims `batch-size` Regions at once, by default eight.
BOTH_CORES = "backup.num-threads = 2\nbackup.enable-auto-tune = false\nbackup.batch-size = 1"
SETTINGS = Settings(tikv=f'{TIKV}\nstorage.block-cache.capacity = "2GB"\n{BOTH_CORES}')
# The first two updates change an index. The last number is the orders for each ID.
CHANGES = (
    ("customers", "id", "name = REVERSE(name)", 4),
    ("orders", "id", "customer = customer + 1", 1),
    ("order_lines", "order_id", "price = price + 1", 1),
)
FOLDERS = {"bkctl": "bkctl", UNCONFIRMED: "unconfirmed", FLUSHING: "flushed"}
STAGE_COLUMNS = (
    "Operation | Tool | Stage | Wall s | CPU s: control | Hosts | TiKV | Of that, backup threads | "
    "PD and TiDB | MB read: control | Hosts | Reads | Requests to the cluster"
)
samples, shares, idle_loads = (defaultdict(list) for _ in range(3))
stage_rows = []


def update(cluster, orders, first, percent, *, deletes=False):
    """Update `percent` of each table's rows, evenly scattered. With `deletes`, delete a tenth."""

    def change_table(table, key, change, divisor):
        count = orders // divisor
        ids = [n for n in range(count) if 0 <= n * 37 % 100 - first < percent]
        statements = {f"UPDATE shop.{table} SET {change}": ids}
        if deletes:
            statements[f"DELETE FROM shop.{table}"] = ids[::10]
            del ids[::10]
        with cluster.sql() as sql:
            for statement, own in statements.items():
                for start in range(0, len(own), 2000):
                    sql.run(f"{statement} WHERE {key} IN %s", own[start : start + 2000])

    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda each: change_table(*each), CHANGES))


def totals(cluster):
    """Return the number and bytes of each table's pairs. Checksums depend on the tables' IDs."""
    with cluster.sql() as sql:
        return [tuple(sql.run(f"ADMIN CHECKSUM TABLE shop.{each}")[0][3:]) for each in COLUMNS]


def idle_load(meter, servers):
    """Wait until the servers are quiet, and return each one's usual CPU seconds in a second."""
    load, quiet = {"": 1.0}, 0.25
    while sum(load.values()) > (quiet := quiet + 0.05):
        before = meter.seconds()
        time.sleep(IDLE_SECONDS)
        now = meter.seconds()
        load = {each: (now[each] - before[each]) / IDLE_SECONDS for each in servers}
    for name, rate in load.items():
        idle_loads[name].append(rate)
    return {name: median(idle_loads[name]) for name in servers}


def measure(operation, tool, cluster, *commands, program=None):
    """Record the commands' wall time, and all CPU time but the servers' idle load, by stage."""
    servers = {name: each.pid for name, each in cluster._processes.items()}
    meter, variables = Meter(cluster.home, servers), probe_variables(cluster.home)
    idle, total = idle_load(meter, servers), Counter()
    with meter.running() as runs:
        runs += [run_tool(tool, cluster, words, program, variables) for words in commands]
    for stage, seconds in meter.stages.items():
        seconds.subtract({name: rate * seconds[WALL] for name, rate in idle.items()})
        total.update(seconds)
        stage_rows.append(f"| {operation} | {tool} | {describe_stage(meter, stage, servers)} |")
        print(stage_rows[-1])
    wall, added = sum(each.wall for each in runs), sum(total[name] for name in servers)
    read = sum(each[CONTROL] + each[HOSTS] for each in meter.reads.values()) / 1e6
    cpu = total[CONTROL] + total[HOSTS] + added
    samples[operation, tool].append((wall, cpu, added, total[CONTROL], read))
    if not is_br(tool) and commands[0][0] == "backup":
        report = json.loads(runs[0].stdout)
        found = report.get("confirmation", {})
        if found:
            shares[operation, tool].append(
                found["changes_share" if report["start_ts"] else "share"] or 0
            )
        print(f"bkctl reports {report.get('repository_bytes_read', 0) / 1e6:.1f} MB as read")
        print(f"{report['total_kvs']} pairs, {report['total_bytes']} bytes; confirmation: {found}")
    for each in (tool, *(e for o, e in samples if o == operation and is_br(tool) and not is_br(e))):
        print(table_row(operation, each), flush=True)


def describe_stage(meter, stage, servers):
    seconds, reads, requests = meter.stages[stage], meter.reads[stage], meter.requests[stage]
    tikv = sum(seconds[name] for name in servers if name.startswith("tikv"))
    others = sum(seconds[name] for name in servers) - tikv
    figures = seconds[WALL], seconds[CONTROL], seconds[HOSTS], tikv, seconds[BACKUP_THREADS], others
    cells = (f"{each:z.1f}" for each in (*figures, reads[CONTROL] / 1e6, reads[HOSTS] / 1e6))
    sent = ", ".join(f"{count} {name}" for name, count in requests.most_common())
    return " | ".join((stage, *cells, str(reads["calls"]), sent))


def back_up(cluster, folder, number, operation, name, since=0, *, flushes=False, tools=()):
    """Take each tool's full backup, or that of the changes `since` a TSO; return the new TSO."""
    with cluster.sql() as sql:
        now = sql.tso()
    print(f"{operation}: {describe_wal(cluster)}", flush=True)
    tools = tools or ("bkctl", "br", UNCONFIRMED, *(() if since else (CHECKED,)))
    tools = in_turn(number, *tools)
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


def table_row(operation, tool):
    rounds = samples[operation, tool]
    cells = [
        f"{median(e):.1f}" + f" ({min(e):.1f}-{max(e):.1f})" * (len(e) > 1)
        for e in zip(*rounds, strict=True)
    ]
    cells.append(f"{median(own):.2%}" if (own := shares[operation, tool]) else "")
    for peer in (samples.get((operation, each)) for each in ("br", CHECKED)):
        for at in (0, 1):
            ratio = peer and median(e[at] for e in rounds) / median(e[at] for e in peer)
            cells.append(f"{ratio:.2f}" if peer and not is_br(tool) else "")
    return f"| {' | '.join((operation, tool, *cells))} |"


def print_table():
    ratios = "Wall / br's | CPU / br's | Wall / br --checksum's | CPU / br --checksum's"
    costs = "Wall s | CPU s | Of that, the servers' | The command's own | MB that bkctl read"
    print(f"| Operation | Tool | {costs} | Confirmed | {ratios} |")
    print("|---|---|" + "---:|" * 10, *(table_row(*names) for names in samples), sep="\n")
    print(f"\n| {STAGE_COLUMNS} |", "|---|---|---|" + "---:|" * 9 + "---|", *stage_rows, sep="\n")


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
