"""Tests the order of the statements that pass unique values from row to row."""

from __future__ import annotations

import random

from tests.export import mariadb
from tests.history.random.generator import Transaction
from tests.history.random.simulated import SimulatedDatabase
from tests.history.random.tables import tables

ROWS = 60


def test_shifted_unique_values_are_reverted_without_retries() -> None:
    table = next(each for each in tables([]) if each.name.startswith("unique_number"))
    name = table.full_name
    ranks = random.Random(1).sample(range(ROWS), ROWS)
    values = ", ".join(map(str, enumerate(ranks)))
    with mariadb.running() as server:
        database = SimulatedDatabase(server, [table])

        def commit(statement: str) -> int:
            database.commit(id := database.begin(), {table: Transaction([statement])})
            return id

        commit(f"INSERT INTO {name} (id, `rank`) VALUES {values}")
        before = database.rows(table)
        id = commit(f"UPDATE {name} SET `rank` = `rank` + 1 ORDER BY `rank` DESC")
        assert not database.undo(id, False, lambda: None)["conflicts"]
        assert database.rows(table) == before
        assert server.rows("SHOW GLOBAL STATUS LIKE 'Com_update'")[0][1] == b"%d" % (1 + ROWS)
