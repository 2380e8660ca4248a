"""Workloads that make data uneven, each in its own table.

At scale 1, each writes just enough to cross bkctl's normal batch boundaries. A second run of a
workload overwrites some of the first one's rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random

from tests.system.uneven.model import Handle, Model, Row, Table

LONGEST_INDEXED = 3072
"""The most bytes that TiDB allows in an index entry by default."""


class Application:
    """Writes to a model. Its public methods are the workloads, and take their scale."""

    def __init__(self, model: Model, rng: Random) -> None:
        self._model, self._rng = model, rng

    def rare_large_values(self, scale: float) -> None:
        """Write thousands of ordinary rows, and a few that are a hundred times as large."""
        rng, size = self._rng, self._rng.choice([260, 300, 300, 400])
        rows = {n: (self._text(size),) for n in self._handles(10_000, scale)}
        for handle in rng.sample(list(rows), rng.randint(1, 2)):
            rows[handle] = (self._text(rng.choice([33_000, 40_000, 70_000, 2_500_000])),)
        self._load(self._model.table("mail"), rows.items())

    def large_after_small(self, scale: float) -> None:
        """Write small rows, a run of large ones, and sizes around the limit of short values."""
        sizes = [20] * self._count(2000, scale) + [60_000] * self._count(100, scale)
        sizes += range(240, 252)
        rows = [(n, (self._text(size),)) for n, size in enumerate(sizes, self._rng.randrange(50))]
        self._load(self._model.table("files"), rows)

    def long_index_keys(self, scale: float) -> None:
        """Write many short index entries, a long one, and one of the greatest length."""
        rng = self._rng
        rows = {n: (self._text(6),) for n in self._handles(13_000, scale)}
        for size in rng.choice([300, 1000]), LONGEST_INDEXED:
            rows[rng.choice(list(rows))] = (self._text(size),)
        self._load(self._model.table("links", is_indexed=True), rows.items())

    def long_row_keys(self, scale: float) -> None:
        """Write short primary keys, and long ones that differ only at their end or in length."""
        rng, stem = self._rng, "8" * LONGEST_INDEXED
        keys = [f"{n * 7919 % 100_000:05}" for n in self._handles(22_000, scale)]
        keys += [stem[: rng.choice([7, 8, 9, 400, 3000, 3072])] for _ in range(4)]
        keys += [stem[:3060] + f"{n:04}" for n in self._handles(60, scale)]
        rows = [(key, (self._text(4 if rng.random() < 0.95 else 300),)) for key in keys]
        self._load(self._model.table("pages", has_text_key=True), rows)

    def hot_keys(self, scale: float) -> None:
        """Give a few rows thousands of versions, and runs of lock and rollback records."""
        rng, model = self._rng, self._model
        table = model.table("counters")
        self._load(table, [(n, (self._text(8),)) for n in range(20)])
        for _ in range(6):
            handle = rng.choice([0, 7, 7, 8, 19])
            kind, size = rng.choice(b"PPPLR"), rng.choice([8, 8, 300])
            for _ in range(self._count(2500, scale)):
                if kind != ord("P"):
                    model.write(table.row_key(handle), bytes([kind]))
                else:
                    is_deleted = rng.random() < 0.02
                    model.set_row(table, handle, None if is_deleted else (self._text(size),))
                model.commit()

    def runs_of_deletes(self, scale: float) -> None:
        """Fill a queue, and delete nearly all of its oldest rows."""
        rng, table = self._rng, self._model.table("queue")
        first, size = max(table.rows, default=0) + 1, rng.choice([10, 10, 270])
        handles = range(first, first + self._count(10_000, scale))
        self._load(table, [(n, (self._text(size),)) for n in handles])
        oldest = sorted(table.rows)[: len(table.rows) * rng.choice([5, 9, 10]) // 10]
        self._load(table, [(n, None) for n in oldest if rng.random() > 0.0003])

    def wide_table(self, scale: float) -> None:
        """Write rows of 100 to 1,016 columns, whose definition is a large value itself."""
        rng = self._rng
        table = self._model.table("facts", width=rng.choice([100, 100, 300, 1016]))
        width, rows = len(table.columns) - 1, []
        for handle in self._handles(60_000 // width, scale):
            texts = [None, "", self._text(2), self._text(rng.choice([6, 6, 6, 400]))]
            rows.append((handle, tuple(rng.choices(texts, k=width))))
        self._load(table, rows)

    def many_partitions(self, scale: float) -> None:
        """Write to hundreds of partitions, of which many stay empty and one grows large."""
        table = self._model.table("events", partitions=500 if scale > 0.5 else 40)
        count = len(table.ids)
        handles = [self._rng.randrange(3 * count) for _ in range(self._count(200, scale))]
        handles += [n * count + 3 for n in self._handles(3000, scale)]
        self._load(table, [(n, (self._text(self._rng.choice([10, 300])),)) for n in handles])

    def empty_values(self, scale: float) -> None:
        """Write runs of empty strings and NULLs, and another application's empty values."""
        rng, model = self._rng, self._model
        usual = rng.choice(["", None])
        texts = [usual] * 200 + ["", None, "x", self._text(300)]
        rows = [(n, (rng.choice(texts),)) for n in self._handles(4000, scale)]
        self._load(model.table("notes", is_indexed=True), rows)
        for n in self._handles(5000, scale):
            model.write(b"x%d" % n, b"P", b"" if rng.random() > 0.002 else b"v" * 300)
        model.commit()

    def _count(self, usual: int, scale: float) -> int:
        return max(2, round(usual * scale * self._rng.uniform(0.8, 1.2)))

    def _handles(self, usual: int, scale: float) -> range:
        first = self._rng.choice([0, 0, self._rng.randrange(usual)])
        return range(first, first + self._count(usual, scale))

    def _text(self, size: int) -> str:
        return self._rng.randbytes(size // 2 + 1).hex()[:size]

    def _load(self, table: Table, rows: Iterable[tuple[Handle, Row | None]]) -> None:
        """Write rows in order or at random, in transactions of one size."""
        listed, size = list(rows), self._rng.choice([3, 100, 100_000])
        if self._rng.random() < 0.6:
            self._rng.shuffle(listed)
        for number, (handle, row) in enumerate(listed, 1):
            self._model.set_row(table, handle, row)
            if number % size == 0:
                self._model.commit()
        self._model.commit()


def one_transaction(model: Model, rng: Random, scale: float) -> None:
    """Write a few thousand rows at once, with a long key and a large value among them."""
    table = model.table("imported", has_text_key=True)
    keys = [f"{n:05}" for n in range(round(2500 * scale))]
    large = rng.choice(keys)
    for key in (*keys, rng.choice(keys).ljust(LONGEST_INDEXED, "0")):
        model.set_row(table, key, (key[-1] * (40_000 if key == large else rng.choice([9, 300])),))
    model.commit()


WORKLOADS: dict[str, Callable[[Application, float], None]] = {
    name: method for name, method in vars(Application).items() if not name.startswith("_")
}
