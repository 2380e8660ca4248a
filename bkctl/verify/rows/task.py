"""Define the workers' task for the passes of the check."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.source.worker.summaries import SummaryTask

if TYPE_CHECKING:
    from bkctl.regions.plan import BackupRange
    from bkctl.source.worker.messages import RangeOutput
    from bkctl.source.worker.uploader import Saver
    from bkctl.verify.rows.messages import PartId


class RowCheckTask(SummaryTask, frozen=True):
    """Sums up all tables in the file `tables`, or examines some indexes.

    - `reads_all`: whether the keys of no table are read and counted too, as a backup does.
    - `sketched`: the indexes to return sketches of.
    - `listed`: the indexes whose rows and entries to list, each with their shortened targets.
    """

    tables: Path = Path()
    reads_all: bool = False
    sketched: tuple[PartId, ...] = ()
    listed: tuple[tuple[PartId, tuple[int, ...]], ...] = ()

    def begin_range(self, number: int, brange: BackupRange, saver: Saver) -> RangeOutput:
        from bkctl.verify.rows.passes import Listing, Sketching, Summing
        from bkctl.verify.rows.tables import load_tables

        tables = load_tables(self.tables)
        if self.listed:
            return Listing(tables, dict(self.listed))
        if self.sketched:
            return Sketching(tables, self.sketched)
        return Summing(tables, reads_all=self.reads_all)
