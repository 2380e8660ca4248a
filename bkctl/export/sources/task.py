"""Defines the worker task of an export: a backup task that writes rows instead of SST files."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from bkctl.export.model.settings import ExportSettings

if TYPE_CHECKING:
    from bkctl.regions.plan import BackupRange
    from bkctl.source.worker.messages import RangeOutput
    from bkctl.source.worker.uploader import PendingFile, Saver
    from bkctl.store.db.database import Database


class ExportTask(ExportSettings, frozen=True):
    """A worker task that writes key ranges as CSV, SQL or Parquet files."""

    @property
    def reused_codec(self) -> str:
        return ""

    def begin_range(self, number: int, brange: BackupRange, saver: Saver) -> RangeOutput:
        from bkctl.export.output.row_files import RowFiles

        return RowFiles(self, number, brange, saver)

    def write_raw(
        self,
        number: int,
        brange: BackupRange,
        database: Database,
        saver: Saver,
        advance: Callable[[int, int], None],
    ) -> list[PendingFile]:
        from bkctl.export.output.row_files import export_raw

        return export_raw(self, number, brange, database, saver, advance)
