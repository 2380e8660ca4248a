"""A model of tables that are created, altered and dropped."""

from __future__ import annotations

import random

from tests.tidb.made import WRITE_REORG, MadeTidb, index, partitioned


class Life:
    """Applies a random operation to a fake TiDB's tables at each `step`."""

    def __init__(self, tidb: MadeTidb, rng: random.Random) -> None:
        self.tidb, self.rng = tidb, rng

    def step(self) -> None:
        tables = [key for key in self.tidb.now.tables if key[0] != "mysql"]
        acts = [self.create, self.create, self.fill, self.fill, self.fill, self.database]
        if tables:
            acts += [self.drop, self.truncate, self.rename, self.add_index]
        self.rng.choice(acts)()

    def pick(self) -> tuple[str, str]:
        return self.rng.choice([key for key in self.tidb.now.tables if key[0] != "mysql"])

    def create(self) -> None:
        databases = [name for name in self.tidb.now.databases if name != "mysql"]
        ids = [self.tidb.new_id() for _ in range(self.rng.choice((0, 0, 3)))]
        states = [self.rng.choice((5, 5, WRITE_REORG)) for _ in range(self.rng.randint(0, 3))]
        self.tidb.create_table(
            self.rng.choice(databases),
            f"T{self.tidb.new_id()}",
            partition=partitioned(ids) if ids else None,
            index_info=[index(n, f"i{n}", state) for n, state in enumerate(states, 1)] or None,
        )

    def fill(self) -> None:
        tables = [info for (name, _), info in self.tidb.now.tables.items() if name != "mysql"]
        for info in self.rng.sample(tables, min(len(tables), 3)):
            ids = [each["id"] for each in (info["partition"] or {}).get("definitions", ())]
            indexes = tuple(each["id"] for each in info["index_info"] or ())
            for _ in range(self.rng.randint(1, 40)):
                value = self.rng.randbytes(self.rng.choice((3, 30, 400)))
                handle = self.rng.randint(-20, 20)
                self.tidb.insert(self.rng.choice(ids or [info["id"]]), handle, value, indexes)

    def database(self) -> None:
        if len(self.tidb.now.databases) > 4:
            self.tidb.drop_database(list(self.tidb.now.databases)[-1])
        else:
            self.tidb.create_database(f"db{self.tidb.new_id()}")

    def drop(self) -> None:
        self.tidb.drop_table(*self.pick())

    def truncate(self) -> None:
        database, name = self.pick()
        info = self.tidb.now.tables[database, name]
        self.tidb.drop_table(database, name)
        self.tidb.write_table(database, {**info, "id": self.tidb.new_id(), "partition": None})

    def rename(self) -> None:
        database, name = self.pick()
        info = self.tidb.now.tables.pop((database, name))
        new = f"N{self.tidb.new_id()}"
        self.tidb.write_table(database, {**info, "name": {"O": new, "L": new.lower()}})

    def add_index(self) -> None:
        database, name = self.pick()
        info = self.tidb.now.tables[database, name]
        indexes = info["index_info"] or []
        added = index(len(indexes) + 1, f"i{len(indexes) + 1}")
        self.tidb.write_table(database, {**info, "index_info": [*indexes, added]})
