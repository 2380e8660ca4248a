"""Measure what the confirmation costs a real cluster of three stores, and print it as JSON.

    python -m tests.integration.benchmark_confirmation DIRECTORY

`BKCTL_CLUSTER_BIN` names the programs. Nothing else should run on the machine.
"""

import json
import os
import random
import statistics
import sys
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, redirect_stdout
from pathlib import Path

from tests.integration.cluster import Cluster, Settings
from tests.integration.maintenance import compact
from tests.integration.programs import Release
from tests.integration.test_confirmation import LARGE_REGIONS
from tests.integration.tools import bkctl

TABLES, ROWS, ROUNDS, PAUSE = 6, 60_000, 3, 0.02
MODES = {"without": ("--confirm", "none"), "with": ()}
rng = random.Random(1)


def load(cluster):
    rows = cluster.home / "rows.csv"
    rows.write_text("".join(f"{n},{rng.randbytes(100).hex()}\n" for n in range(ROWS)))
    with cluster.sql() as sql:
        sql.run("SET GLOBAL tidb_enable_auto_analyze = OFF")
        for table in range(TABLES):
            sql.run(f"CREATE TABLE test.t{table} (id INT PRIMARY KEY, note TEXT)")
            sql.run(f"IMPORT INTO test.t{table} FROM '{rows}' WITH thread = 1")
    compact(cluster)


def update(sql, table, ids):
    sql.run(f"UPDATE test.t{table} SET note = HEX(RANDOM_BYTES(100)) WHERE id IN %s", ids)


def tikv_seconds(cluster):
    stats = (
        Path(f"/proc/{cluster._processes[e].pid}/stat").read_text() for e in cluster.store_names
    )
    return sum(int(ticks) for each in stats for ticks in each.split()[13:15]) / 100


def idle_seconds():
    return float(Path("/proc/uptime").read_text().split()[1]) / os.cpu_count()


def back_up(cluster, name, *options):
    how = "--storage", cluster.home / name, "--incremental"
    return bkctl("backup", *cluster.db_options, *cluster.pd_options, *how, *options)


def measure_cost(cluster):
    """Return TiKV's CPU seconds beyond its idle load, and a night's traffic per full backup."""
    found, before = {}, tikv_seconds(cluster)
    time.sleep(15)
    idle_rate = (tikv_seconds(cluster) - before) / 15

    def timed(name, run, *words):
        started_at, before = time.monotonic(), tikv_seconds(cluster)
        result = run(cluster, *words)
        found[f"wall s, {name}"] = seconds = time.monotonic() - started_at
        found[f"TiKV CPU s, {name}"] = tikv_seconds(cluster) - before - idle_rate * seconds
        return result

    for mode, options in MODES.items():
        size = timed(f"full {mode}", back_up, mode, *options)["size"]
    with cluster.sql() as sql:
        for table in range(TABLES):
            update(sql, table, rng.sample(range(ROWS), ROWS // 100))
    for mode, options in MODES.items():
        night = timed(f"night {mode}", back_up, mode, *options)
        found[f"traffic {mode}"] = (night["size"] + night["repository_bytes_read"]) / size
    print(found, flush=True)
    return {"full bytes": size} | found


@contextmanager
def application(cluster):
    """Read rows, and update every fifth; yield a list of (time, latency)."""
    stop, latencies = threading.Event(), []

    def run():
        with cluster.sql() as sql:
            while not stop.wait(PAUSE):
                started_at, table, row = time.time(), rng.randrange(TABLES), rng.randrange(ROWS)
                if row % 5:
                    sql.run(f"SELECT * FROM test.t{table} WHERE id = {row}")
                else:
                    update(sql, table, [row])
                latencies.append((started_at, time.time() - started_at))

    with ThreadPoolExecutor() as pool:
        running = [pool.submit(run) for _ in range(2)]
        try:
            yield latencies
        finally:
            stop.set()
        for each in running:
            each.result()


def measure_latency(cluster):
    """Return an application's p99 in milliseconds and its number of samples, in each situation."""
    spans, idle = defaultdict(list), []
    with application(cluster) as latencies:
        for number in range(ROUNDS):
            started_at, before = time.time(), idle_seconds()
            time.sleep(15)
            idle.append((idle_seconds() - before) / 15)
            spans["no backup"].append((started_at, time.time()))
            for mode, options in MODES.items():
                started_at = time.time()
                report = back_up(cluster, f"busy-{mode}{number}", *options)
                now, after = time.time(), report.get("confirmation", {}).get("seconds", 0)
                spans[f"scan {mode}"].append((started_at, now - after))
            spans["after the scan"].append((now - after, now))
    found = {"idle share": statistics.median(idle)}
    for name, own in spans.items():
        times = [took for at, took in latencies if any(start <= at < end for start, end in own)]
        found[f"p99, {name}"] = 1000 * statistics.quantiles(times, n=100)[-1], len(times)
    return found


if __name__ == "__main__":
    settings = Settings(stores=3, tikv=LARGE_REGIONS)
    with (
        redirect_stdout(sys.stderr),
        Cluster(Path(sys.argv[1]).resolve(), Release(), settings) as own,
    ):
        own.start()
        load(own)
        figures = measure_cost(own) | measure_latency(own)
    print(json.dumps(figures, indent=2))
