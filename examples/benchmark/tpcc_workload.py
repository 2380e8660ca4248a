"""Runs TPC-C's New-Order and Payment transactions at a fixed rate, and records their latency.

The tables are those of `go-tpc tpcc prepare`. A latency counts from the time at which the
transaction was due. A stall therefore shows in every transaction that it delays, and does not
lower the rate.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from queue import SimpleQueue

from bkctl.clients.sql import SqlClient, SqlServer, SqlTransaction
from bkctl.tidb.schema.ddl import quoted

_SESSIONS = 16
_DISTRICTS, _CUSTOMERS, _ITEMS, _LINES = 10, 3000, 100_000, 10


class Workload:
    """A context manager with the sessions that run `rate` transactions per second."""

    def __init__(
        self, server: SqlServer, database: str, rate: float, dice: random.Random | None = None
    ) -> None:
        self._rate, self._random = rate, dice or random.Random(1)
        self._idle: SimpleQueue[SqlClient] = SimpleQueue()
        with ExitStack() as stack:
            for _ in range(_SESSIONS):
                sql = stack.enter_context(SqlClient(server, [f"USE {quoted(database)}"]))
                self._idle.put(sql)
            self._warehouses = int(sql.rows("SELECT COUNT(*) FROM warehouse")[0][0])
            self._stack = stack.pop_all()

    def __enter__(self) -> Workload:
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    @contextmanager
    def running(self, latencies: list[float]) -> Iterator[None]:
        """Run transactions during the block, and then append their seconds to `latencies`.

        Raise the error of the first transaction that failed.
        """
        ended = threading.Event()
        started: list[Future[float]] = []

        def schedule() -> None:
            due = time.monotonic()
            while not ended.wait(due - time.monotonic()):
                started.append(threads.submit(self._run_one, due, self._random.getrandbits(64)))
                due += 1 / self._rate

        with ThreadPoolExecutor(_SESSIONS + 1) as threads:
            scheduler = threads.submit(schedule)
            try:
                yield
            finally:
                ended.set()
                scheduler.result()
        latencies += [each.result() for each in started]

    def _run_one(self, due: float, seed: int) -> float:
        dice = random.Random(seed)
        who = (dice.randint(1, most) for most in (self._warehouses, _DISTRICTS, _CUSTOMERS))
        sql = self._idle.get()
        try:
            with sql.transaction() as transaction:
                dice.choice((_new_order, _payment))(transaction, dice, *who)
                transaction.commit()
        finally:
            self._idle.put(sql)
        return time.monotonic() - due


def _new_order(sql: SqlTransaction, dice: random.Random, w: int, d: int, c: int) -> None:
    district = f"d_w_id = {w} AND d_id = {d}"
    order = sql.rows(f"SELECT d_next_o_id FROM district WHERE {district} FOR UPDATE")[0][0]
    sql.run(f"UPDATE district SET d_next_o_id = {order + 1} WHERE {district}")
    sql.run(
        "INSERT INTO orders (o_id, o_d_id, o_w_id, o_c_id, o_entry_d, o_ol_cnt, o_all_local) "
        f"VALUES ({order}, {d}, {w}, {c}, NOW(), {_LINES}, 1)"
    )
    sql.run(f"INSERT INTO new_order (no_o_id, no_d_id, no_w_id) VALUES ({order}, {d}, {w})")
    items = sorted(dice.sample(range(1, _ITEMS + 1), _LINES))
    prices = sql.rows(f"SELECT i_id, i_price FROM item WHERE i_id IN {tuple(items)}")
    sql.run(
        "UPDATE stock SET s_quantity = IF(s_quantity > 10, s_quantity - 1, s_quantity + 90), "
        "s_ytd = s_ytd + 1, s_order_cnt = s_order_cnt + 1 "
        f"WHERE (s_w_id, s_i_id) IN {tuple((w, item) for item in items)}"
    )
    lines = ", ".join(
        f"({order}, {d}, {w}, {number}, {item}, {w}, 1, {price}, '{dice.randbytes(12).hex()}')"
        for number, (item, price) in enumerate(prices, 1)
    )
    sql.run(
        "INSERT INTO order_line (ol_o_id, ol_d_id, ol_w_id, ol_number, ol_i_id, ol_supply_w_id, "
        f"ol_quantity, ol_amount, ol_dist_info) VALUES {lines}"
    )


def _payment(sql: SqlTransaction, dice: random.Random, w: int, d: int, c: int) -> None:
    amount = dice.randint(1, 5000)
    sql.run(f"UPDATE warehouse SET w_ytd = w_ytd + {amount} WHERE w_id = {w}")
    sql.run(f"UPDATE district SET d_ytd = d_ytd + {amount} WHERE d_w_id = {w} AND d_id = {d}")
    sql.run(
        f"UPDATE customer SET c_balance = c_balance - {amount}, "
        f"c_ytd_payment = c_ytd_payment + {amount}, c_payment_cnt = c_payment_cnt + 1 "
        f"WHERE c_w_id = {w} AND c_d_id = {d} AND c_id = {c}"
    )
    sql.run(
        "INSERT INTO history (h_c_id, h_c_d_id, h_c_w_id, h_d_id, h_w_id, h_date, h_amount, "
        f"h_data) VALUES ({c}, {d}, {w}, {d}, {w}, NOW(), {amount}, '{dice.randbytes(8).hex()}')"
    )
