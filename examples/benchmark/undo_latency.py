#!/usr/bin/env python3
"""Measure an application's latency before, during and after the undo of deleted child rows.

    python -m examples.benchmark.undo_latency --pd 127.0.0.1:2379 --tidb 127.0.0.1:4000

Use a test cluster. The program creates the database undo_latency as root, and drops it at the end.
Each of the application's transactions updates a customer and inserts a payment, whose foreign keys
lock the customer and a shop. Transactions are due at a fixed rate, and the latency counts from that
time, so a stall delays all that are due meanwhile. The exit code is 1 if a transaction fails, the
rows differ, or the p99 latency during the undo exceeds three times that before or after it.
"""

from __future__ import annotations

import argparse
import json
import math
import random
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count

from bkctl.clients.sql import SqlClient, SqlServer, StatementRejectedError

DATABASE = "undo_latency"
SCHEMA = (
    "CREATE TABLE customer (id INT PRIMARY KEY, balance INT)",
    "CREATE TABLE shop (id INT PRIMARY KEY)",
    "CREATE TABLE payment (id INT PRIMARY KEY, customer INT, shop INT, amount INT, "
    "FOREIGN KEY (customer) REFERENCES customer (id), FOREIGN KEY (shop) REFERENCES shop (id))",
)
MOST_RATIO = 3
_WARM_UP_SECONDS = 5
_ROWS_AT_ONCE = 500

Sample = tuple[float, float, int]
"""When a transaction was due, its latency in seconds, and its error code or 0."""


def load(sql: SqlClient, options: argparse.Namespace) -> None:
    """Create and fill the tables."""
    rng = random.Random(1)
    for statement in SCHEMA:
        sql.rows(statement)
    tables = {
        "customer": [f"({n}, 0)" for n in range(options.customers)],
        "shop": [f"({n})" for n in range(options.shops)],
        "payment": [_payment(n, rng, options)[1] for n in range(options.rows)],
    }
    for table, rows in tables.items():
        for first in range(0, len(rows), _ROWS_AT_ONCE):
            sql.rows(f"INSERT INTO {table} VALUES {', '.join(rows[first : first + _ROWS_AT_ONCE])}")


def _payment(id: int, rng: random.Random, options: argparse.Namespace) -> tuple[int, str]:
    customer = rng.randrange(options.customers)
    return customer, f"({id}, {customer}, {rng.randrange(options.shops)}, {rng.randrange(100)})"


def run_client(number: int, options: argparse.Namespace, stop: threading.Event) -> list[Sample]:
    """Run one client's share of the application until `stop` is set."""
    rng, samples = random.Random(number), list[Sample]()
    settings = f"USE {DATABASE}", "SET foreign_key_checks = 1"
    with SqlClient(SqlServer.at(options.tidb), settings) as sql:
        start = time.monotonic()
        for n in count(number, options.clients):
            due, code = start + n / options.rate, 0
            if stop.wait(max(0, due - time.monotonic())):
                break
            customer, row = _payment(options.rows + n, rng, options)
            try:
                with sql.transaction() as own:
                    own.run(f"UPDATE customer SET balance = balance + 1 WHERE id = {customer}")
                    own.run(f"INSERT INTO payment VALUES {row}")
                    own.commit()
            except StatementRejectedError as e:
                code = e.code
            samples.append((due, time.monotonic() - due, code))
    return samples


def percentile(latencies: list[float], share: float) -> float:
    """Return in milliseconds the quantile `share` (0 to 1) of `latencies`, given in seconds."""
    return 1000 * sorted(latencies)[math.ceil(share * len(latencies)) - 1]


def measure(sql: SqlClient, options: argparse.Namespace) -> bool:
    """Delete the payments, undo that under load, and print the application's latencies.

    Return whether the undo passes the checks that the module's docstring lists.
    """
    old_rows = f"SELECT * FROM payment WHERE id < {options.rows} ORDER BY id"
    expected = sql.rows(old_rows)
    sql.rows("DELETE FROM payment")
    txn = json.loads(sql.rows("SELECT @@tidb_last_txn_info")[0][0])["start_ts"]
    undo = ["undo", "--pd", options.pd, "--tidb", options.tidb, "--txn", str(txn), "--apply"]
    stop = threading.Event()
    with ThreadPoolExecutor(options.clients) as pool:
        clients = [pool.submit(run_client, n, options, stop) for n in range(options.clients)]
        try:
            time.sleep(_WARM_UP_SECONDS + options.seconds)
            start = time.monotonic()
            exit_code = subprocess.run([sys.executable, "-m", "bkctl", *undo]).returncode
            end = time.monotonic()
            time.sleep(options.seconds)
        finally:
            stop.set()
    samples = [each for client in clients for each in client.result()]
    bounds = start - options.seconds, start, end, end + options.seconds
    phases = {
        name: [latency for due, latency, _ in samples if bounds[n] <= due < bounds[n + 1]]
        for n, name in enumerate(("before", "during", "after"))
    }
    print("| Phase | Transactions | p50 ms | p99 ms | Maximum ms |\n|---|---:|---:|---:|---:|")
    for name, latencies in phases.items():
        figures = (f"{percentile(latencies or [math.nan], each):.1f}" for each in (0.5, 0.99, 1))
        print(f"| {name} | {len(latencies):,} | {' | '.join(figures)} |")
    usual = min(percentile(phases[name], 0.99) for name in ("before", "after"))
    ratio = percentile(phases["during"], 0.99) / usual
    errors, is_exact = [code for *_, code in samples if code], sql.rows(old_rows) == expected
    print(
        f"undo: {end - start:.0f} s, exit code {exit_code}, rows {'exact' if is_exact else 'WRONG'}"
        f"; p99 ratio {ratio:.2f}; {len(errors)} failed transactions {sorted(set(errors)) or ''}"
    )
    return is_exact and not exit_code and not errors and ratio <= MOST_RATIO


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--pd", required=True)
    parser.add_argument("--tidb", required=True)
    parser.add_argument("--rows", type=int, default=10_000)
    parser.add_argument("--customers", type=int, default=100)
    parser.add_argument("--shops", type=int, default=2)
    parser.add_argument("--clients", type=int, default=4)
    parser.add_argument("--rate", type=float, default=20, help="transactions per second in all")
    parser.add_argument("--seconds", type=float, default=60, help="before and after the undo")
    options = parser.parse_args()
    with SqlClient(SqlServer.at(options.tidb)) as sql:
        sql.rows(f"CREATE DATABASE {DATABASE}")
        try:
            sql.rows(f"USE {DATABASE}")
            load(sql, options)
            sys.exit(0 if measure(sql, options) else 1)
        finally:
            sql.rows(f"DROP DATABASE {DATABASE}")


if __name__ == "__main__":
    main()
