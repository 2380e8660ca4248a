"""Write a store with one bad transaction, whose history tests then make partly unreadable."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import NamedTuple

from tests.support.console import Outcome, bkctl
from tests.tidb.made import number, row_key, row_v2
from tests.tidb.stores import opened

UPDATED, DELETED, INSERTED = (1, 2, 11, 12), 3, 4
SECOND_REGION = 10
"""The first row of shop.t in the second of three Regions. The third starts after the table."""


class Accident(NamedTuple):
    store: Path
    table_id: int
    start: int
    end: int

    @property
    def times(self) -> tuple[object, ...]:
        return "--start-ts", self.start, "--end-ts", self.end

    def key(self, handle: int) -> bytes:
        return row_key(self.table_id, number(handle))

    def backups(self, repo: Path, *options: object) -> tuple[object, ...]:
        """Take the full backups `before` and `after`, and return the option that names them."""
        for name, ts in (("before", self.start), ("after", self.end)):
            words = "--db", self.store, "--storage", repo, "--end-ts", ts, "--name", name
            assert bkctl("backup", *words, *options).code == 0
        return "--storage", repo


def accident(path: Path, *, has_gap: bool = False, second_rows: bytes | None = None) -> Accident:
    """Write the store. It can lack the second Region, or have other old values in it."""
    store, tidb = opened(path)
    with store:
        tidb.create_database("shop")
        made = Accident(path, tidb.create_table("shop", "t")["id"], 0, 0)
        cuts = made.key(SECOND_REGION), made.key(99)
        regions = [(2, b"", cuts[0], 3), (4, *cuts, 5), (6, cuts[1], b"", 7)]
        store.set_regions(regions[::2] if has_gap else regions)
        for handle in (*UPDATED, DELETED):
            other = second_rows if handle >= SECOND_REGION else None
            tidb.put(made.key(handle), other or row_v2({2: b"good %d" % handle}))
        start = tidb.mark()
        for handle in (*UPDATED, INSERTED):
            tidb.put(made.key(handle), row_v2({2: b"bad %d" % handle}))
        tidb.put(made.key(DELETED), None)
        return made._replace(start=start, end=tidb.mark())


def follow(refused: Outcome, *more: object) -> Outcome:
    """Run the first command that a refusal has printed."""
    command = refused.stderr.partition(", run: bkctl ")[2].splitlines()[0]
    return bkctl(*shlex.split(command), *more)
