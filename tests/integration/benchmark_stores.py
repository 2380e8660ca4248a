"""Write the real stores of docs/benchmark.md.

    python -m tests.integration.benchmark_stores DIR

This needs the programs of `make cluster-test`, and RocksDB's `ldb`. It leaves these copies of
one TiKV store in DIR:

    imported    the tables of shopgen.py after IMPORT INTO
    compacted   the same data in one level with LZ4
"""

import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from examples.benchmark.shopgen import COLUMNS, write_shop
from tests.integration.cluster import Cluster, Settings
from tests.integration.programs import Release

ORDERS = 1_000_000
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


def write(directory):
    write_shop(directory / "csv", ORDERS, 1)
    with Cluster(directory / "cluster", Release(), Settings(tikv=TIKV)) as cluster:
        cluster.start()
        import_tables(cluster)
    shutil.copytree(cluster.stores[0], directory / "imported")
    shutil.copytree(directory / "imported", directory / "compacted")
    for family in ("default", "write"):
        command = ["ldb", "compact", "--db=compacted/db", f"--column_family={family}"]
        command += ["--try_load_options=false", "--compression_type=lz4", "--block_size=32768"]
        subprocess.run(command, cwd=directory, check=True)


def import_tables(cluster, splits=()):
    """Create the tables, run the statements `splits`, and import two tables at a time."""

    def load(table):
        with cluster.sql() as sql:
            rows = cluster.home.parent / "csv" / f"shop.{table}.0.csv"
            options = "checksum_table = 'off', thread = 1"
            sql.run(f"IMPORT INTO shop.{table} FROM %s WITH {options}", str(rows))

    with cluster.sql() as sql:
        for setting in ("tidb_enable_auto_analyze", "tidb_gc_enable"):
            sql.run(f"SET GLOBAL {setting} = OFF")
        sql.run("CREATE DATABASE shop")
        for table, columns in COLUMNS.items():
            sql.run(f"CREATE TABLE shop.{table} ({columns})")
        for statement in splits:
            sql.run(statement)
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(load, COLUMNS))


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    write(Path(sys.argv[1]).resolve())
