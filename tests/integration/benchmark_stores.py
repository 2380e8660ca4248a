"""Write the real stores of docs/benchmark.md, and measure incremental backups of them.

    python -m tests.integration.benchmark_stores write DIR
    python -m tests.integration.benchmark_stores measure DIR RESULTS.json

`write` needs the programs of `make cluster-test`, and RocksDB's `ldb`. It leaves these copies of
one TiKV store in DIR:

    imported    the tables of shopgen.py after IMPORT INTO
    compacted   the same data in one level with LZ4
    changed     after updates and deletes of 1% of the rows, spread over all tables
    collected   after GC, and a compaction of all files
"""

import json
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bkctl.bench.measure import run_bkctl
from examples.benchmark.shopgen import COLUMNS, write_shop
from tests.integration.cluster import Cluster, Settings
from tests.integration.maintenance import collect_garbage
from tests.integration.programs import Release

ORDERS, ROUNDS = 1_000_000, 3
# TiKV's default sizes replace the small ones of the tests.
TIKV = """
    coprocessor.region-split-size = "256MB"
    coprocessor.region-max-size = "384MB"
    raftstore.region-split-check-diff = "16MB"
""" + "".join(
    f"""
    rocksdb.{family}.write-buffer-size = "128MB"
    rocksdb.{family}.max-bytes-for-level-base = "512MB"
    rocksdb.{family}.target-file-size-base = "8MB"
    """
    for family in ("defaultcf", "writecf")
)
CHANGES = (
    ("UPDATE shop.customers SET balance = balance + 1 WHERE id IN %s", ORDERS // 4),
    ("UPDATE shop.orders SET total = total + 1 WHERE id IN %s", ORDERS),
    ("DELETE FROM shop.order_lines WHERE line IN (0, 1) AND order_id IN %s", ORDERS),
)


def write(directory):
    write_shop(directory / "csv", ORDERS, 1)
    with Cluster(directory / "cluster", Release(), Settings(tikv=TIKV)) as cluster:
        for name, step in (
            ("imported", import_tables),
            ("changed", change_rows),
            ("collected", collect_garbage),
        ):
            cluster.start()
            step(cluster)
            cluster.kill()
            shutil.copytree(cluster.stores[0], directory / name)
            (directory / f"{name}.ts").write_text(str(int(time.time() * 1000) << 18))
    shutil.copytree(directory / "imported", directory / "compacted")
    for family in ("default", "write"):
        command = ["ldb", "compact", "--db=compacted/db", f"--column_family={family}"]
        command += ["--try_load_options=false", "--compression_type=lz4", "--block_size=32768"]
        subprocess.run(command, cwd=directory, check=True)


def import_tables(cluster):
    with cluster.sql() as sql:
        for setting in ("tidb_enable_auto_analyze", "tidb_gc_enable"):
            sql.run(f"SET GLOBAL {setting} = OFF")
        sql.run("CREATE DATABASE shop")
        sql.run("CREATE TABLE shop.tickets (id BIGINT PRIMARY KEY, note TEXT)")  # to observe GC
        for table, columns in COLUMNS.items():
            sql.run(f"CREATE TABLE shop.{table} ({columns})")
            rows = cluster.home.parent / "csv" / f"shop.{table}.0.csv"
            sql.run(f"IMPORT INTO shop.{table} FROM %s WITH checksum_table = 'off'", str(rows))


def change_rows(cluster):
    with cluster.sql() as sql:
        for statement, last_id in CHANGES:
            for first_id in range(1, last_id, 50_000):
                sql.run(statement, tuple(range(first_id, first_id + 50_000, 100)))


def measure(directory):
    """Return the median CPU seconds of full and incremental backups, by store."""
    with tempfile.TemporaryDirectory(dir=directory) as temporary:
        work = Path(temporary)

        def back_up(store, repository, *options):
            end_ts = (directory / f"{store}.ts").read_text()
            command = ["backup", "--db", directory / store, "--region-map", "store", "--jobs", 2]
            command += ["--end-ts", end_ts, "--gc-safe-point", end_ts, "--storage", repository]
            return run_bkctl([*command, *options], work).cpu

        def night(store, *options):
            shutil.copytree(work / "base", work / "night")
            seconds = back_up(store, work / "night", *options)
            shutil.rmtree(work / "night")
            return seconds

        back_up("imported", work / "base")
        results = {}
        for store in ("changed", "collected"):
            rounds = [(night(store), night(store, "--incremental")) for _ in range(ROUNDS)]
            full, incremental = map(statistics.median, zip(*rounds, strict=True))
            results[store] = {"full": round(full, 2), "incremental": round(incremental, 2)}
        return results


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["write", place]:
            write(Path(place).resolve())
        case ["measure", place, output]:
            Path(output).write_text(json.dumps(measure(Path(place).resolve()), indent=2) + "\n")
        case _:
            sys.exit(__doc__)
