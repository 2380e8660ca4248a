"""Nightly backups of one database equal SQL, whatever DDL runs between them."""

from __future__ import annotations

import os
import random
from collections import Counter
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.maintenance import collect_garbage
from tests.integration.sql import Session, Truth
from tests.integration.tools import assert_backup_equals, bkctl, br, run_bkctl
from tests.support.soak import rounds

pytestmark = pytest.mark.cluster

NIGHTS = 20
FILTER = ("--filter", "shop.*")
_COLUMNS = "(id INT PRIMARY KEY CLUSTERED, k INT, v TEXT)"
_PARTITIONS = ", ".join(f"PARTITION p{n} VALUES LESS THAN ({n})" for n in (256, 512, 768))


class Days:
    """Runs random DDL and DML. Each statement kind occurs once before any is repeated.

    A table's first letter says what it is for: `p` has partitions, `s` can be exchanged with one of
    them, and `t` and `q` get indexes, without and with partitions.
    """

    def __init__(self, sql: Session, seed: int) -> None:
        self._sql, self._rng, self._numbers = sql, random.Random(seed), count()
        self._deck: list = []
        self.dropped: list[str] = []
        self.done: Counter[str] = Counter()
        self.kinds = [self.create, self.drop, self.truncate, self.flashback, self.add_index]
        self.kinds += [self.rename_in, self.rename_out, self.come_back, self.exchange]
        self.kinds += [self.add_partition, self.drop_partition, self.truncate_partition]
        self.kinds += [self.reorganize, self.add_column]
        self._away: list[str] = []
        for database in ("shop", "other"):
            sql.run(f"CREATE DATABASE {database}")
            for letter in "pqst":
                self._create(database, letter)
        sql.run("CREATE TABLE shop.tickets (id INT PRIMARY KEY CLUSTERED, note VARCHAR(20))")

    def live(self) -> None:
        for _ in range(self._rng.randrange(2, 5)):
            self._deck = self._deck or self._rng.sample(self.kinds, len(self.kinds))
            kind = self._deck.pop()
            kind()
            self.done[kind.__name__] += 1
            for database in ("shop", "other"):
                self._write(self._pick(database), 30)

    def create(self) -> None:
        self._create("shop", self._rng.choice("pqst"))

    def drop(self) -> None:
        self.dropped.append(table := self._pick("shop"))
        self._sql.run(f"DROP TABLE {table}")

    def truncate(self) -> None:
        table = self._pick("shop")
        self._sql.run(f"TRUNCATE TABLE {table}")
        self._write(table, 50)

    def flashback(self) -> None:
        if not self.dropped:
            self.drop()
        table = self.dropped.pop(0)
        self._sql.run(f"FLASHBACK TABLE {table} TO {self._name(table[5])}")

    def rename_in(self) -> None:
        self._move(self._pick("other"), "shop")

    def rename_out(self) -> None:
        self._away.append(self._move(self._pick("shop"), "other"))
        self._write(self._away[-1], 100)

    def come_back(self) -> None:
        if not (away := [each for each in self._away if each in self._tables("other")]):
            self.rename_out()
        self._move((away or self._away[::-1])[0], "shop")

    def add_index(self) -> None:
        self._sql.run(f"ALTER TABLE {self._pick('shop', 'tq')} ADD INDEX {self._name('i')} (k)")

    def add_column(self) -> None:
        table = self._pick("shop", "tq")
        self._sql.run(f"ALTER TABLE {table} ADD COLUMN {self._name('c')} INT DEFAULT 7")

    def add_partition(self) -> None:
        table = self._pick("shop", "pq")
        end = self._bounds(table)[-1] + 256
        self._sql.run(f"ALTER TABLE {table} ADD PARTITION ({_definitions(end)})")
        self._write(table, 50)

    def drop_partition(self) -> None:
        table = self._pick("shop", "pq")
        if len(bounds := self._bounds(table)) == 1:
            self._sql.run(f"ALTER TABLE {table} ADD PARTITION ({_definitions(bounds[0] + 256)})")
        self._sql.run(f"ALTER TABLE {table} DROP PARTITION p{self._rng.choice(bounds)}")

    def truncate_partition(self) -> None:
        table = self._pick("shop", "pq")
        name = f"p{self._rng.choice(self._bounds(table))}"
        self._sql.run(f"ALTER TABLE {table} TRUNCATE PARTITION {name}")

    def reorganize(self) -> None:
        table = self._pick("shop", "pq")
        start, end = self._partition(table)
        parts = _definitions((start + end) // 2, end)
        self._sql.run(f"ALTER TABLE {table} REORGANIZE PARTITION p{end} INTO ({parts})")

    def exchange(self) -> None:
        sides = self._rng.choice([("shop", "other"), ("other", "shop"), ("shop", "shop")])
        table, single = self._pick(sides[0], "p"), self._pick(sides[1], "s")
        start, end = self._partition(table)
        self._sql.run(f"DELETE FROM {single} WHERE id < {start} OR id >= {end}")
        self._sql.run(f"ALTER TABLE {table} EXCHANGE PARTITION p{end} WITH TABLE {single}")

    def _create(self, database: str, letter: str) -> str:
        table = f"{database}.{self._name(letter)}"
        partitions = f" PARTITION BY RANGE (id) ({_PARTITIONS})" if letter in "pq" else ""
        self._sql.run(f"CREATE TABLE {table} {_COLUMNS}{partitions}")
        self._write(table, 300)
        return table

    def _move(self, table: str, database: str) -> str:
        new = f"{database}.{self._name(table.partition('.')[2][0])}"
        self._sql.run(f"RENAME TABLE {table} TO {new}")
        return new

    def _write(self, table: str, size: int) -> None:
        rng, end = self._rng, max(self._bounds(table), default=768)
        values = ", ".join(
            f"({id}, {rng.randrange(50)}, '{rng.randbytes(rng.choice((4, 200))).hex()}')"
            for id in rng.sample(range(end), min(size, end))
        )
        self._sql.run(f"REPLACE INTO {table} (id, k, v) VALUES {values}")
        self._sql.run(f"DELETE FROM {table} WHERE k = {rng.randrange(50)}")

    def _name(self, letter: str) -> str:
        return f"{letter}{next(self._numbers)}"

    def _tables(self, database: str, letters: str = "pqst") -> list[str]:
        names = sorted(self._sql.table_names(database))
        return [f"{database}.{e}" for e in names if e[0] in letters and e[1:].isdigit()]

    def _pick(self, database: str, letters: str = "pqst") -> str:
        tables = self._tables(database, letters)
        return self._rng.choice(tables) if tables else self._create(database, letters[-1])

    def _bounds(self, table: str) -> list[int]:
        found = self._sql.run(
            "SELECT partition_description FROM information_schema.partitions"
            " WHERE table_schema = %s AND table_name = %s AND partition_name IS NOT NULL",
            *table.split("."),
        )
        return sorted(int(bound) for (bound,) in found)

    def _partition(self, table: str) -> tuple[int, int]:
        bounds = [0, *self._bounds(table)]
        place = self._rng.randrange(1, len(bounds))
        return bounds[place - 1], bounds[place]


def _definitions(*bounds: int) -> str:
    return ", ".join(f"PARTITION p{each} VALUES LESS THAN ({each})" for each in bounds)


def assert_restores(cluster: Cluster, sql: Session, truth: Truth, *backup: object) -> None:
    """Assert that a restore without a filter of its own creates exactly the true tables."""
    into = ("--pd", cluster.pd, "--tidb", cluster.tidb, "--rename", "shop=restored")
    assert "never covered" not in run_bkctl("restore", *backup, *into).stderr
    sql.assert_restored(truth, "restored")
    sql.run("DROP DATABASE restored")


_FIRST_SEED = int(os.environ.get("BKCTL_CLUSTER_SEED", "0"))


@pytest.mark.parametrize("seed", range(_FIRST_SEED, _FIRST_SEED + rounds(1, soak=5)))
@pytest.mark.parametrize("stores", [1, 3], ids=["one store", "three hosts"])
def test_random_nights_equal_sql(release, tmp_path, seed, stores):
    chain, by_parts, merged = tmp_path / "chain", tmp_path / "parts", tmp_path / "merged"
    taken: list[tuple[Truth, Path, str]] = []
    with Cluster(tmp_path / "cluster", release, Settings(stores)) as cluster, ExitStack() as stack:
        cluster.start()
        where = cluster.db_options if stores == 1 else stack.enter_context(hosts_of(cluster))[1]
        source = (*where, "--pd", cluster.pd, "--jobs", 1)
        against = [word for store in cluster.stores for word in ("--against", store)]

        def back_up(storage: Path, *options: object) -> str:
            """Take the next backup, note what SQL sees at its end, and return its base."""
            more = ("--incremental", *options)
            report = bkctl("backup", *source, *FILTER, *more, "--storage", storage)
            taken.append((sql.truth(report["end_ts"]), storage, report["name"]))
            return report["base"]

        with cluster.sql() as sql:
            sql.run("SET GLOBAL tidb_enable_auto_analyze = OFF")
            sql.run("SET GLOBAL tidb_gc_life_time = '24h'")
            days = Days(sql, seed)
            if release.version < (7, 1):
                days.kinds.remove(days.reorganize)
            query = "SELECT 1 FROM mysql.tidb WHERE variable_name = 'tikv_gc_safe_point'"
            cluster.wait_for("TiDB's first GC safe point", lambda: sql.run(query))
            for night in range(NIGHTS):
                days.live()
                if night % 7 == 5:
                    collect_garbage(cluster)
                    days.dropped.clear()
                if night % 8 == 1 and stores == 1:
                    assert bool(back_up(by_parts, "--part")) == (night > 1)
                assert back_up(chain, "--name", f"n{night}") == (f"n{night - 1}" if night else "")
                if night % 7 == 6 or night == NIGHTS - 1:
                    bkctl("verify", "--storage", chain, *against)
                    assert_restores(cluster, sql, taken[-1][0], "--storage", chain)
            assert len(days.done) == len(days.kinds)

            bkctl("copy", chain, merged)
            bkctl("merge", "--storage", merged, "--name", "merged")
            bkctl("prune", "--storage", merged, "--keep-last", 1)
            assert [each.parent.name for each in merged.glob("*/backupmeta")] == ["merged"]
            taken.append((taken[-1][0], merged, "merged"))
            for each in taken:
                assert_backup_equals(*each)
            sql.run("DROP DATABASE shop")
            if stores == 1:
                br(cluster, "restore", "db", "--db", "shop", "-s", merged / "merged")
            else:
                into = ("--pd", cluster.pd, "--tidb", cluster.tidb, *where)
                assert bkctl("restore", "--storage", merged, *into)["through"] == "hosts"
            sql.assert_restored(taken[-1][0])
            assert back_up(merged) == "merged"
    assert_backup_equals(*taken[-1])
