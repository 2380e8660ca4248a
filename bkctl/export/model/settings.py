"""Defines the settings that export workers receive in addition to a backup task."""

from __future__ import annotations

from functools import lru_cache
from pathlib import Path

from bkctl.export.model.raw_kv import ExportKeyFormat
from bkctl.export.model.tables import ExportedTables
from bkctl.source.worker.messages import BackupTask


class ExportSettings(BackupTask, frozen=True):
    """The settings that tell worker processes what to export and how to write the files.

    Fields:
    - `tables`: the path of a JSON file that lists the tables to export.
    - `file_size`: the size in bytes after which a new data file is started.
    - `first_number`: the number that the first key range gets in the names of its files.
    - `time_zone`: the time zone in which TIMESTAMPs are written; UTC if it is empty.
    - `skips_damaged`: skip and list corrupt rows instead of failing.
    """

    tables: Path = Path()
    file_format: str = "csv"
    file_compression: str = "none"
    file_size: int = 0
    first_number: int = 0
    time_zone: str = ""
    key_format: ExportKeyFormat = ExportKeyFormat.HEX
    skips_damaged: bool = False

    @property
    def sums_keys(self) -> bool:
        return False

    @property
    def exported(self) -> ExportedTables:
        """The tables to export, loaded from the JSON file at the path `self.tables`."""
        return _load(self.tables)


@lru_cache(maxsize=1)
def _load(path: Path) -> ExportedTables:
    return ExportedTables.load(path)
