"""Define what the workers do in the passes of the check."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.source.consumer import Consumer

if TYPE_CHECKING:
    from bkctl.source.consumer import RangeOutput, RangeScan
    from bkctl.verify.rows.messages import PartId


class RowCheckPass(Consumer, frozen=True):
    """Sums up all tables in the file `tables`, or examines some indexes.

    - `reads_all`: whether the keys of no table are read and counted too, as a backup does.
    - `sketched`: the indexes to return sketches of.
    - `listed`: the indexes whose rows and entries to list, each with their shortened targets.
    """

    tables: Path
    reads_all: bool = False
    sketched: tuple[PartId, ...] = ()
    listed: tuple[tuple[PartId, tuple[int, ...]], ...] = ()

    def begin_range(self, scan: RangeScan) -> RangeOutput:
        from bkctl.verify.rows.passes import Listing, Sketching, Summing
        from bkctl.verify.rows.tables import load_tables

        tables = load_tables(self.tables)
        if self.listed:
            return Listing(tables, dict(self.listed))
        if self.sketched:
            return Sketching(tables, self.sketched)
        return Summing(tables, reads_all=self.reads_all)
