"""Define the task that workers run in each scan that checks rows against indexes."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.source.consumer import Consumer

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.source.consumer import RangeOutput, RangeScan
    from bkctl.verify.rows.messages import PartId


class RowCheckPass(Consumer, frozen=True):
    """Specifies what workers compute in one scan that checks rows against indexes.

    By default, they count and hash the rows and indexes of all tables in the schema file `tables`.

    - `cipher`: the key of that temporary file.
    - `reads_all`: whether keys outside these tables are read and counted too, as a backup does.
    - `sketched`: if set, build a `Sketch` of each of these indexes instead.
    - `listed`: if set, list rows and their entries instead. Each item is an index and the truncated
      hashes of the wanted row keys.
    """

    tables: Path
    cipher: Cipher | None = None
    reads_all: bool = False
    sketched: tuple[PartId, ...] = ()
    listed: tuple[tuple[PartId, tuple[int, ...]], ...] = ()

    def begin_range(self, scan: RangeScan) -> RangeOutput:
        from bkctl.verify.rows.passes import Listing, Sketching, Summing
        from bkctl.verify.rows.tables import load_tables

        tables = load_tables(self.tables, self.cipher)
        if self.listed:
            return Listing(tables, dict(self.listed))
        if self.sketched:
            return Sketching(tables, self.sketched)
        return Summing(tables, reads_all=self.reads_all)
