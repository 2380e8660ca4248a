"""What export workers are told, beside a backup's task."""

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
    """An export's settings: `tables` is where its ExportedTables are written down.

    Files end once they have `file_size` bytes. Those of a range are numbered by it, from
    `first_number` on. TIMESTAMPs are shown in `time_zone`, empty for UTC. With `skips_damaged`,
    rows that make no sense are left out, and listed. `chain` names the backups that are read,
    oldest first, in `chain_storage`; empty where stores are.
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
        """The tables."""
        return _load(self.tables)


@lru_cache(maxsize=1)
def _load(path: Path) -> ExportedTables:
    return ExportedTables.load(path)
