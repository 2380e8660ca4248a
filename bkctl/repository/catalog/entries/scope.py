"""The scope of a backup: which of the cluster's data it was meant to contain."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct

from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backup_dir.table_scope import TableScope
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

HIDDEN = "series "
"""Precedes a `series_id` that stands for an unknown scope. A filter's text starts otherwise."""
_ALL_KEYS = KeyRange(b"", b"")


def series_id(cipher: Cipher | None, window: KeyRange | None, tables: str) -> str:
    """Return the public ID of an encrypted backup's scope, or "" if it has all keys and tables."""
    if cipher is None or (window == _ALL_KEYS and not tables):
        return ""
    return cipher.digest(msgspec.msgpack.encode(("series", window, tables)))[:8].hex()


class BackupScope(Struct, frozen=True):
    """Describes which of the cluster's data a backup was meant to contain.

    - `key_range`: the key range that a bkctl backup was limited to, or None if not recorded.
    - `filters`: the `--filter` options of a bkctl backup, joined into one string.
    - `tables`: the tables of a backup taken with `br backup full`, `db` or `table`, or None.
    """

    key_range: KeyRange | None = None
    filters: str = ""
    tables: TableScope | None = None

    @property
    def has_key_limits(self) -> bool:
        """Whether the backup was limited by a start key or an end key."""
        return self.key_range not in (None, _ALL_KEYS)

    @property
    def has_own_limits(self) -> bool:
        """Whether bkctl took the backup with a start key, an end key or `--filter`."""
        return self.has_key_limits or bool(self.filters)

    @property
    def is_br_subset(self) -> bool:
        """Whether br backed up only selected databases or tables instead of the entire cluster."""
        return self.tables is not None and not self.tables.is_cluster

    @property
    def is_unlimited(self) -> bool:
        """Whether the backup has no key limits, table filters or br database selection."""
        return not (self.has_own_limits or self.is_br_subset)

    def describe(self) -> str:
        """Describe the backup's keys or tables for a message, as in `all keys`."""
        if self.tables is not None:
            return self.tables.describe()
        if self.filters.startswith(HIDDEN):
            return f"some keys or tables (encrypted {private(self.filters)})"
        limits = [f"tables that fit {private(self.filters)}"] if self.filters else []
        if self.key_range is not None and self.has_key_limits:
            limits.insert(0, f"keys {KeySet((self.key_range,))}")
        return ", ".join(limits) or "all keys"
