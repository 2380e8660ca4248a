"""Measure an application's latency during backups of one real store, and print a table.

    python -m tests.integration.benchmark_confirmation DIRECTORY [ROWS [ROUNDS [OTHER_BKCTL]]]

`BKCTL_CLUSTER_BIN` names the programs. Nothing else should run on the machine. OTHER_BKCTL is
another bkctl program to compare with. The defaults take about four minutes.
"""

import random
import shutil
import sys
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from statistics import median, quantiles

from bkctl.bench.measure import run_bkctl, run_measured
from tests.integration.benchmark_stores import TIKV
from tests.integration.cluster import Cluster, Settings
from tests.integration.programs import Release

ROWS, ROUNDS = (*map(int, sys.argv[2:4]), *(1_500_000, 3)[len(sys.argv[2:4]) :])
TABLES, CLIENTS, PAUSE, QUIET_SECONDS = 3, 4, 0.01, 5
NOTHING, CHECKED, UNPACED = "no backup", "br --checksum", "bkctl, at an idle store's pace"
TOOLS = ["br", CHECKED, "bkctl", *sys.argv[4:5]]
AS_IF_IDLE = f"""#!{sys.executable}
if __name__ == "__main__":
    from bkctl.__main__ import program
    from bkctl.clients import pacing
    pacing.Applications.are_absent = lambda *_: True
    program()
"""
rng = random.Random(1)


def load(cluster):
    rows = cluster.home / "rows.csv"
    rows.write_text("".join(f"{n},{rng.randbytes(50).hex()}\n" for n in range(ROWS)))
    with cluster.sql() as sql:
        sql.run("SET GLOBAL tidb_enable_auto_analyze = OFF")
        for table in range(TABLES):
            sql.run(f"CREATE TABLE test.t{table} (id INT PRIMARY KEY, note TEXT)")
            sql.run(f"IMPORT INTO test.t{table} FROM '{rows}' WITH thread = 1")


def back_up(cluster, tool):
    """Take a full backup, and return when it began and ended."""
    home, started_at = cluster.home, time.monotonic()
    target = "--pd", cluster.pd, "--storage", home / "backup"
    if tool == NOTHING:
        time.sleep(QUIET_SECONDS)
    elif tool in ("br", CHECKED):
        how = f"--checksum={str(tool == CHECKED).lower()}", "--log-file", home / "br.log"
        run_measured("br", [cluster.release.program("br"), "backup", "full", *target, *how], home)
    else:
        program = {"bkctl": None, UNPACED: home / "unpaced"}.get(tool, Path(tool))
        words = "backup", *cluster.db_options, *target
        run_bkctl(words, home, program, {"XDG_STATE_HOME": str(home)})
    ended_at = time.monotonic()
    shutil.rmtree(home / "backup", ignore_errors=True)
    return started_at, ended_at


@contextmanager
def application(cluster):
    """Read rows, and update every fifth; yield a list of (time, latency)."""
    stop, latencies = threading.Event(), []

    def run():
        with cluster.sql() as sql:
            while not stop.wait(PAUSE):
                table, row, at = rng.randrange(TABLES), rng.randrange(ROWS), time.monotonic()
                if row % 5:
                    sql.run(f"SELECT * FROM test.t{table} WHERE id = {row}")
                else:
                    sql.run(f"UPDATE test.t{table} SET note = REVERSE(note) WHERE id = {row}")
                latencies.append((at, time.monotonic() - at))

    with ThreadPoolExecutor(CLIENTS) as pool:
        running = [pool.submit(run) for _ in range(CLIENTS)]
        try:
            yield latencies
        finally:
            stop.set()
        for each in running:
            each.result()


def p99(times):
    return 1000 * quantiles(times, n=100)[-1]


def measure(cluster):
    """Return each tool's seconds on the idle store, and its seconds and latencies in each round."""
    (cluster.home / "unpaced").write_text(AS_IF_IDLE)
    (cluster.home / "unpaced").chmod(0o755)
    idle, rounds = {}, defaultdict(list)
    for tool in TOOLS:
        start, end = back_up(cluster, tool)
        idle[tool] = f"{end - start:.1f}"
        print("idle", tool, idle[tool], flush=True)
    with application(cluster) as latencies:
        time.sleep(QUIET_SECONDS)
        for number in range(ROUNDS):
            for tool in (NOTHING, *TOOLS, UNPACED)[:: -1 if number % 2 else 1]:
                start, end = back_up(cluster, tool)
                times = [took for at, took in list(latencies) if start <= at < end]
                rounds[tool].append((end - start, times))
                print(f"{tool}: {end - start:.1f} s, {len(times)}, {p99(times):.1f} ms", flush=True)
    return idle, rounds


if __name__ == "__main__":
    with (
        redirect_stdout(sys.stderr),
        Cluster(Path(sys.argv[1]).resolve(), Release(), Settings(defaults=True, tikv=TIKV)) as own,
    ):
        own.start()
        load(own)
        idle_seconds, figures = measure(own)
    print("| Tool | Wall s, idle | Wall s, busy | p99 in ms (range of the rounds) | Statements |")
    print("|---|---:|---:|---:|---:|")
    for name, own_rounds in figures.items():
        walls, samples = zip(*own_rounds, strict=True)
        pooled, tails = [took for each in samples for took in each], [*map(p99, samples)]
        tail = f"{p99(pooled):.1f} ({min(tails):.1f}-{max(tails):.1f})"
        cells = name, idle_seconds.get(name, ""), f"{median(walls):.1f}", tail, str(len(pooled))
        print("|", " | ".join(cells), "|")
