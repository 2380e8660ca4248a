#!/usr/bin/env python3
"""Compare the time of an undo on an idle table with that of statements of 200 rows.

    python -m examples.benchmark.undo_speed --pd 127.0.0.1:2379 --tidb 127.0.0.1:4000

Use a test cluster. The program creates the database undo_speed as root, and drops it at the end.
Each accident happens twice. Plain statements, which check nothing, repair the first, and `bkctl
undo --apply` the second. The exit code is 1 if the rows differ afterwards.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Iterator

from bkctl.clients.sql import SqlClient, SqlServer

DATABASE = "undo_speed"
TABLE = "CREATE TABLE item (id INT PRIMARY KEY, shop INT, name VARCHAR(40), price INT, KEY (shop))"
CHECKSUM = "SELECT COUNT(*), SUM(CRC32(CONCAT_WS(',', id, shop, name, price))) FROM item"
ROWS_AT_ONCE = 200


def inserts(rows: int) -> Iterator[str]:
    """Yield the statements that fill the table."""
    for part in _parts(rows):
        values = (f"({n}, {n % 97}, 'item number {n}', {_price(n)})" for n in part)
        yield f"INSERT INTO item VALUES {', '.join(values)}"


def updates(rows: int) -> Iterator[str]:
    """Yield the statements that give each row its price."""
    for part in _parts(rows):
        prices = " ".join(f"WHEN {n} THEN {_price(n)}" for n in part)
        yield f"UPDATE item SET price = CASE id {prices} END WHERE id IN {tuple(part)}"


def _parts(rows: int) -> Iterator[range]:
    return (range(first, first + ROWS_AT_ONCE) for first in range(0, rows, ROWS_AT_ONCE))


def _price(id: int) -> int:
    return 1 + id * 7919 % 10_000


def measure(sql: SqlClient, options: argparse.Namespace) -> bool:
    """Print both times for each accident, and return whether the undo restores all rows."""
    for statement in (TABLE, *inserts(options.rows)):
        sql.rows(statement)
    expected, is_exact = sql.rows(CHECKSUM), True
    print("| Accident | Statements s | Undo s | Ratio |\n|---|---:|---:|---:|")
    for accident, repair in (("UPDATE item SET price = 0", updates), ("DELETE FROM item", inserts)):
        sql.rows(accident)
        start = time.monotonic()
        for statement in repair(options.rows):
            sql.rows(statement)
        plain = time.monotonic() - start
        sql.rows(accident)
        txn = json.loads(sql.rows("SELECT @@tidb_last_txn_info")[0][0])["start_ts"]
        undo = ["undo", "--pd", options.pd, "--tidb", options.tidb, "--txn", str(txn), "--apply"]
        start = time.monotonic()
        subprocess.run([sys.executable, "-m", "bkctl", *undo], check=True, stdout=sys.stderr)
        seconds = time.monotonic() - start
        print(f"| `{accident}` | {plain:.1f} | {seconds:.1f} | {seconds / plain:.1f} |", flush=True)
        is_exact &= sql.rows(CHECKSUM) == expected
    return is_exact


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--pd", required=True)
    parser.add_argument("--tidb", required=True)
    parser.add_argument("--rows", type=int, default=100_000)
    options = parser.parse_args()
    with SqlClient(SqlServer.at(options.tidb)) as sql:
        sql.rows(f"CREATE DATABASE {DATABASE}")
        try:
            sql.rows(f"USE {DATABASE}")
            sys.exit(0 if measure(sql, options) else 1)
        finally:
            sql.rows(f"DROP DATABASE {DATABASE}")


if __name__ == "__main__":
    main()
