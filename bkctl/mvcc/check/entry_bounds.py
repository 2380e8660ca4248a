"""Defines the key range and time range that a backup file's records must be in."""

from __future__ import annotations

from msgspec import Struct

from bkctl.codec.memcomparable import encode
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX


class EntryBounds(Struct, frozen=True):
    """The key range and the time range that all records of one backup file must lie in.

    The keys are raw user keys, and the timestamps are TSOs. With `has_backdated`, the file
    is part of an incremental backup, but its versions may be of any age.
    """

    raw_start_key: bytes
    raw_end_key: bytes
    start_ts: int
    end_ts: int
    is_raw: bool = False
    has_backdated: bool = False

    def lower(self) -> bytes:
        """Return the range's inclusive start as TiKV stores it: encoded, with the `z` prefix."""
        return DATA_PREFIX + self._encoded(self.raw_start_key)

    def upper(self) -> bytes:
        """Return the range's exclusive end as TiKV stores it: encoded, with the `z` prefix."""
        return DATA_PREFIX + self._encoded(self.raw_end_key) if self.raw_end_key else DATA_END

    def _encoded(self, raw_key: bytes) -> bytes:
        return raw_key if self.is_raw or not raw_key else encode(raw_key)
