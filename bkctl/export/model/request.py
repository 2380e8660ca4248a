"""What an export is asked to be, whatever it is of."""

from __future__ import annotations

from pathlib import Path

from msgspec import Struct

from bkctl.export.model.raw_kv import ExportKeyFormat
from bkctl.storage.url import StorageSpec
from bkctl.tidb.table_filter import TableFilter

DEFAULT_FILE_SIZE = 256 << 20
PIECE_SIZE = 8 << 20
"""What ranges are not cut below: rows take longer to write than pairs, byte for byte."""


class ExportRequest(Struct, frozen=True):
    """Where to and how; `tables` None is all but TiDB's own, `rate_limit` bytes a second.

    `resume` takes up an unfinished one. `allow_gaps` exports what there is of keys that are not
    all there, `skips_damaged` leaves out rows that make no sense. With `is_now`, stores are
    exported as of now by this machine's clock, and so with all that they have.
    """

    to: StorageSpec
    file_format: str = "csv"
    compression: str = "none"
    file_size: int = DEFAULT_FILE_SIZE
    tables: TableFilter | None = None
    time_zone: str = ""
    key_format: ExportKeyFormat = ExportKeyFormat.HEX
    jobs: int = 1
    rate_limit: int | None = None
    work_dir: Path | None = None
    resume: bool = False
    allow_gaps: bool = False
    skips_damaged: bool = False
    is_now: bool = False

    def settings(self) -> dict[str, object]:
        """What a run that takes it up must have in common with the one that began."""
        return {
            "format": self.file_format,
            "compression": self.compression,
            "file_size": self.file_size,
            "filter": list(self.tables.texts) if self.tables is not None else [],
            "time_zone": self.time_zone,
            "key_format": self.key_format.value,
            "skip_damaged": self.skips_damaged,
        }
