"""Defines the task with which workers write scanned rows to export files instead of SST files."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.export.model.settings import ExportSettings

if TYPE_CHECKING:
    from bkctl.source.consumer import PendingFile, RangeOutput, RangeScan


class RowExporter(ExportSettings, frozen=True):
    """The worker task of an export, which writes scanned key ranges as CSV, SQL or Parquet."""

    def begin_range(self, scan: RangeScan) -> RangeOutput:
        from bkctl.export.output.row_files import RowFiles

        return RowFiles(self, scan)

    def write_raw(self, scan: RangeScan) -> list[PendingFile]:
        from bkctl.export.output.row_files import export_raw

        return export_raw(self, scan)
