"""Defines the settings that export workers receive in addition to a backup task."""

from __future__ import annotations

from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.backup.worker.messages import BackupTask
from bkctl.export.model.raw_kv import ExportKeyFormat
from bkctl.export.model.tables import ExportedTables

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher
    from bkctl.storage.url import StorageSpec


class ExportSettings(BackupTask, frozen=True):
    """The settings that tell worker processes what to export and how to write the files.

    `tables` is the path of a file that lists the tables to export. A new data file is started after
    `file_size` bytes. File names contain a key range number, which starts at `first_number`.

    TIMESTAMPs are written in `time_zone`, or in UTC if it is empty. With `skips_damaged`, corrupt
    rows are skipped and listed.

    `chain` names the source backups in `chain_storage`, oldest first. It is empty if the source is
    a set of stores.
    """

    tables: Path = Path()
    file_format: str = "csv"
    file_compression: str = "none"
    file_size: int = 0
    first_number: int = 0
    time_zone: str = ""
    key_format: ExportKeyFormat = ExportKeyFormat.HEX
    skips_damaged: bool = False
    chain: tuple[str, ...] = ()
    chain_storage: StorageSpec | None = None
    chain_cipher: Cipher | None = None

    @property
    def sums_keys(self) -> bool:
        return False

    @property
    def exported(self) -> ExportedTables:
        """The tables to export, loaded from the file `tables`."""
        return _load(self.tables)


@lru_cache(maxsize=1)
def _load(path: Path) -> ExportedTables:
    return ExportedTables.load(path)
