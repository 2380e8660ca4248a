"""Defines the options of an export, from either stores or backups."""

from __future__ import annotations

from pathlib import Path

from msgspec import Struct, field

from bkctl.export.model.schemas import BorrowedSchemas
from bkctl.export.model.settings import RowFormat
from bkctl.storage.url import StorageSpec
from bkctl.tidb.table_filter import TableFilter

PIECE_SIZE = 8 << 20
"""The minimum size for splitting key ranges; a row takes longer to export than to back up."""


class ExportRequest(Struct, frozen=True):
    """The destination, format and other options of an export.

    Fields:
    - `tables`: the table filter. If it is None, all tables except system tables are exported.
    - `rate_limit`: the limit in bytes per second.
    - `resume`: continue an unfinished export.
    - `allow_gaps`: export the available data even if the source is missing some key ranges.
    - `skips_damaged`: skip corrupt rows instead of failing.
    - `is_now`: stores are exported as of this machine's current time, to include all their data.
    - `borrowed`: the schemas to use instead of the source's own (--schemas-from).
    - `keeps_ttl`: the schema files leave TTL on for the tables that have it on.
    - `accounts`: the patterns of an export of accounts, whose `tables` are the privilege tables.
    """

    to: StorageSpec
    files: RowFormat = field(default_factory=RowFormat)
    tables: TableFilter | None = None
    jobs: int = 1
    rate_limit: int | None = None
    work_dir: Path | None = None
    resume: bool = False
    allow_gaps: bool = False
    skips_damaged: bool = False
    is_now: bool = False
    borrowed: BorrowedSchemas | None = None
    keeps_ttl: bool = False
    accounts: tuple[str, ...] = ()

    def settings(self) -> dict[str, object]:
        """Return the settings that must be unchanged when the export is resumed."""
        partitions = list(self.tables.partitions) if self.tables is not None else []
        return {
            "format": self.files.file_format,
            "compression": self.files.compression,
            "file_size": self.files.file_size,
            "filter": list(self.tables.texts) if self.tables is not None else [],
            **({"partition": partitions} if partitions else {}),
            **({"accounts": list(self.accounts)} if self.accounts else {}),
            "time_zone": self.files.time_zone,
            "key_format": self.files.key_format.value,
            "skip_damaged": self.skips_damaged,
            **({} if self.borrowed is None else {"schemas_from": self.borrowed.origin}),
        }
