"""Measure an application's latency during backups of one real store, and print a table.

`BKCTL_CLUSTER_BIN` names the programs. Nothing else should run on the machine. Each result goes to
stderr as it comes. `bkctl --confirm none` shows what the workers cost. The parts are:

    full   full backups
    night  incremental backups after 1% of the rows were updated and compacted
    wal    incremental backups of a store with a large WAL, without and with a flush
"""

import argparse
import random
import shutil
import sys
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import median, quantiles

from tests.integration.benchmark_stores import TIKV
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

TABLES, CLIENTS, PAUSE, SETTLING_SECONDS = 3, 4, 0.01, 2
NOTHING, UNPACED, UNFLUSHED = "no backup", "bkctl, at an idle store's pace", "bkctl --no-flush"
AS_IF_IDLE = f"""#!{sys.executable}
if __name__ == "__main__":
    from bkctl.__main__ import program
    from bkctl.clients import pacing
    pacing.Applications.are_absent = lambda *_: True
    program()
"""
rng = random.Random(1)
# The seconds on the idle store, and each round's seconds and latencies, by operation and tool.
idle, rounds = {}, defaultdict(list)


def p99(times):
    return 1000 * quantiles(times, n=100, method="inclusive")[-1]


class Benchmark:
    def __init__(self, cluster, options):
        self.cluster, self.options, self.latencies = cluster, options, []
        self.base, self.target = cluster.home / "base", cluster.home / "backup"
        self.programs = {str(each): each.resolve() for each in options.other}
        self.programs[UNPACED] = cluster.home / "unpaced"
        self.programs[UNPACED].write_text(AS_IF_IDLE)
        self.programs[UNPACED].chmod(0o755)

    def load(self):
        rows, count = self.cluster.home / "rows.csv", self.options.rows
        rows.write_text("".join(f"{n},{rng.randbytes(50).hex()}\n" for n in range(count)))
        with self.cluster.sql() as sql:
            # br's incremental backups need all versions since their start.
            for setting in ("tidb_enable_auto_analyze", "tidb_gc_enable"):
                sql.run(f"SET GLOBAL {setting} = OFF")
            sql.run("CREATE TABLE test.filler (id INT PRIMARY KEY, body BLOB)")
            for table in range(TABLES):
                sql.run(f"CREATE TABLE test.t{table} (id INT PRIMARY KEY, note TEXT)")
                sql.run(f"IMPORT INTO test.t{table} FROM '{rows}' WITH thread = 1")

    def full(self):
        tools = "br", CHECKED, "bkctl", UNCONFIRMED, *map(str, self.options.other)
        self.compare("Full backup", tools, 0, UNPACED)

    def night(self):
        since = self.advance_base()
        with self.cluster.sql() as sql:
            for table in range(TABLES):
                ids = range(0, self.options.rows, 100)
                for part in (list(ids[at : at + 2000]) for at in range(0, len(ids), 2000)):
                    sql.run(f"UPDATE test.t{table} SET note = REVERSE(note) WHERE id IN %s", part)
        compact(self.cluster)
        self.compare("Incremental", ("br", "bkctl", UNCONFIRMED), since)

    def wal(self):
        for _ in range(self.options.rounds):
            with self.cluster.sql() as sql:
                sql.run("TRUNCATE TABLE test.filler")
                for part in range(self.options.wal_mib // 4):
                    rows = [(part * 512 + n, rng.randbytes(8192)) for n in range(512)]
                    sql.insert("test.filler", rows)
            since = self.advance_base()
            with self.application():
                # The flush comes last and once, because it changes what the others read.
                for tool in (NOTHING, "br", UNFLUSHED, FLUSHING):
                    print(describe_wal(self.cluster), flush=True)
                    self.sample("Incremental, large WAL", tool, since, repeats=tool != FLUSHING)
                self.sample("Incremental, large WAL", NOTHING, since, name="after the flush")
                print(describe_wal(self.cluster), flush=True)

    def advance_base(self):
        """Bring the base of bkctl's incremental backups up to date; return the TSO for br's."""
        words = "backup", *self.cluster.db_options, "--storage", self.base, "--incremental"
        with self.cluster.sql() as sql:
            since = sql.tso()
        run_tool(UNCONFIRMED, self.cluster, [*words, "--no-flush"])
        return since

    def compare(self, operation, tools, since, *only_busy):
        for tool in tools:
            start, end = self.back_up(tool, since)
            idle[operation, tool] = f"{end - start:.1f}"
            print(f"{operation}, {tool}, idle: {end - start:.1f} s", flush=True)
        with self.application():
            for number in range(self.options.rounds):
                for tool in in_turn(number, NOTHING, *tools, *only_busy):
                    self.sample(operation, tool, since)

    def sample(self, operation, tool, since, *, repeats=True, name=""):
        """Record the latencies beside a tool. A short backup is repeated for enough of them."""
        walls, times = [], []
        while not walls or (repeats and sum(walls) < self.options.seconds):
            start, end = self.back_up(tool, since)
            time.sleep(0.1)  # The last statements finish.
            walls.append(end - start)
            times += [took for at, took in list(self.latencies) if start <= at < end]
        rounds[operation, name or tool].append((median(walls), times))
        figures = f"{len(walls)} x {median(walls):.1f} s, {len(times)} statements"
        tail = f"p99 {p99(times):.1f} ms, at most {1000 * max(times):.0f} ms"
        print(f"{operation}, {name or tool}: {figures}, {tail}", flush=True)

    def back_up(self, tool, since):
        """Take a full backup, or one of the changes `since` a TSO; return its start and end."""
        words = ["backup", "--storage", self.target]
        if is_br(tool):
            words[1:1] = "full", "--lastbackupts", since
        elif tool != NOTHING:
            words += self.cluster.db_options
            if since:
                copy_repository(self.base, self.target)
                words.append("--incremental")
        started_at = time.monotonic()
        if tool == NOTHING:
            time.sleep(self.options.seconds)
        else:
            run_tool(tool, self.cluster, words, self.programs.get(tool))
        ended_at = time.monotonic()
        shutil.rmtree(self.target, ignore_errors=True)
        return started_at, ended_at

    @contextmanager
    def application(self):
        """Read rows, and update every fifth; add (time, latency) to `latencies`."""
        stop, count = threading.Event(), self.options.rows

        def run():
            with self.cluster.sql() as sql:
                while not stop.wait(PAUSE):
                    table, row, at = rng.randrange(TABLES), rng.randrange(count), time.monotonic()
                    if row % 5:
                        sql.run(f"SELECT * FROM test.t{table} WHERE id = {row}")
                    else:
                        sql.run(f"UPDATE test.t{table} SET note = REVERSE(note) WHERE id = {row}")
                    self.latencies.append((at, time.monotonic() - at))

        with ThreadPoolExecutor(CLIENTS) as pool:
            running = [pool.submit(run) for _ in range(CLIENTS)]
            try:
                time.sleep(SETTLING_SECONDS)
                yield
            finally:
                stop.set()
            for each in running:
                each.result()


def print_table():
    latency = "p99 in ms (range of the rounds) | Slowest in ms"
    print(f"| Operation | Tool | Wall s, idle | Wall s, busy | {latency} | Statements |")
    print("|---|---|---:|---:|---:|---:|---:|")
    for names, own in rounds.items():
        walls, samples = zip(*own, strict=True)
        pooled, tails = [took for each in samples for took in each], [*map(p99, samples)]
        tail = f"{p99(pooled):.1f} ({min(tails):.1f}-{max(tails):.1f})"
        cells = idle.get(names, ""), f"{median(walls):.1f}", tail, f"{1000 * max(pooled):.0f}"
        print("|", " | ".join((*names, *cells, str(len(pooled)))), "|")


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("directory", metavar="DIRECTORY", type=Path)
    parser.add_argument("--rows", type=int, default=1_500_000, help="for each of three tables")
    parser.add_argument("--wal-mib", type=int, default=200, help="written before a flush")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5, help="the least for a tool in a round")
    parts = "full", "night", "wal"
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    what = "further bkctl programs for the full backups"
    parser.add_argument("--other", nargs="+", type=Path, default=(), help=what)
    options, settings = parser.parse_args(), Settings(defaults=True, tikv=TIKV)
    with ending_with(print_table), Cluster(options.directory.resolve(), Release(), settings) as own:
        own.start()
        benchmark = Benchmark(own, options)
        benchmark.load()
        for part in options.parts:
            getattr(benchmark, part)()


if __name__ == "__main__":
    main()
