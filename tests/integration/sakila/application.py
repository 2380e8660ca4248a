"""A rental shop that keeps writing, and records the values that it has committed."""

import random
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pymysql

from tests.integration.sakila.database import RENUMBERED, read

# A deadlock, a missing parent, a schema change and a write conflict.
_EXPECTED_ERRORS = {1213, 1452, 8028, 9007}


class Application:
    """Runs during a `with` block. `written` has the columns that it has set in each row."""

    def __init__(self, sql, seed):
        self.written, self.commits = defaultdict(dict), 0
        self._sql, self._rng = sql, random.Random(seed)
        self._numbers = count(100_000 + 10_000 * seed)
        self._stop, self._pool = threading.Event(), ThreadPoolExecutor(1)

    def __enter__(self):
        self._running = self._pool.submit(self._run)
        return self

    def __exit__(self, *error):
        self._stop.set()
        self._pool.shutdown()
        self._running.result()

    def transact(self):
        """Run one transaction."""
        self._sql.run("BEGIN PESSIMISTIC")
        try:
            rows = (self._rent if self._rng.random() < 0.3 else self._edit)(next(self._numbers))
            self._sql.run("COMMIT")
        except pymysql.MySQLError as e:
            if e.args[0] not in _EXPECTED_ERRORS:
                raise
            self._sql.run("ROLLBACK")
            return
        self.commits += 1
        for who, values in rows.items():
            self.written[who].pop("last_update", None)  # TiDB has set it again
            self.written[who] |= values

    def _run(self):
        while not self._stop.wait(0.5):
            self.transact()

    def _rent(self, id):
        sql, (copy, customer) = self._sql, self._rng.sample(range(1, 301), 2)
        sql.run(
            f"INSERT INTO rental VALUES ({id}, FROM_UNIXTIME({id}), {copy}, {customer},"
            " NULL, 1, NOW())"
        )
        sql.run(f"INSERT INTO payment VALUES ({id}, {customer}, 1, {id}, 2.99, NOW(), NOW())")
        return read(sql, "rental", f"rental_id = {id}") | read(sql, "payment", f"payment_id = {id}")

    def _edit(self, number):
        price, time = self._rng.randrange(1000) / 100, f"FROM_UNIXTIME({number})"
        edits = [
            ("rental", {"return_date": time}),
            ("address", {"phone": number}),
            ("customer", {"email": f"'{number}@example.org'"}),
            ("customer", {"active": 0, "last_update": time}),
            ("film", {"rental_rate": price}),
            ("payment", {"amount": price}),
            ("actor", {"first_name": f"'NAME {number}'"}),
        ]
        (table, values), id = self._rng.choice(edits), self._rng.randint(1, 300)
        where = f"{table}_id IN ({id}, {id + RENUMBERED})"
        assignments = ", ".join(f"{name} = {value}" for name, value in values.items())
        self._sql.run(f"UPDATE {table} SET {assignments} WHERE {where}")
        rows = read(self._sql, table, f"{where} FOR UPDATE")
        return {who: {name: row[name] for name in values} for who, row in rows.items()}
