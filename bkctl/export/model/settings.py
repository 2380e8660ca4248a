"""Defines the settings that export workers receive with the scan."""

from __future__ import annotations

from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from msgspec import Struct

from bkctl.export.model.raw_kv import ExportKeyFormat
from bkctl.export.model.tables import ExportedTables
from bkctl.source.consumer import Consumer

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

DEFAULT_FILE_SIZE = 256 << 20


class RowFormat(Struct, frozen=True):
    """The format of an export's data files.

    - `file_size`: the size in bytes after which a new data file is started.
    - `time_zone`: the time zone in which TIMESTAMPs are written; UTC if it is empty.
    """

    file_format: str = "csv"
    compression: str = "none"
    file_size: int = DEFAULT_FILE_SIZE
    time_zone: str = ""
    key_format: ExportKeyFormat = ExportKeyFormat.HEX


class ExportSettings(Consumer, frozen=True):
    """The settings that tell worker processes what to export and how to write the files.

    Fields:
    - `tables`: the path of a JSON file that lists the tables to export.
    - `first_number`: the number that the first key range gets in the names of its files.
    - `skips_damaged`: skip and list corrupt rows instead of failing.
    - `cipher`: the key of the file `tables`.
    """

    is_resumable: ClassVar[bool] = True

    tables: Path
    files: RowFormat
    first_number: int
    skips_damaged: bool
    cipher: Cipher | None = None

    @property
    def exported(self) -> ExportedTables:
        """The tables to export, loaded from the JSON file at the path `self.tables`."""
        return _load(self.tables, self.cipher)


@lru_cache(maxsize=1)
def _load(path: Path, cipher: Cipher | None) -> ExportedTables:
    return ExportedTables.load(path, cipher)
