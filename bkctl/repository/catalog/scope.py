"""The scope of a backup: which of the cluster's data it was meant to contain."""

from __future__ import annotations

from msgspec import Struct

from bkctl.repository.backup_dir.table_scope import TableScope
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet

_ALL_KEYS = KeyRange(b"", b"")


class BackupScope(Struct, frozen=True):
    """A key range and table filters if bkctl took the backup, or databases and tables if br did.

    `key_range` is None if the backup does not record one. `filters` is its `--filter` options as
    one text. `tables` is None unless br took it with `backup full`, `db` or `table`.
    """

    key_range: KeyRange | None = None
    filters: str = ""
    tables: TableScope | None = None

    @property
    def has_key_limits(self) -> bool:
        """Whether it is limited by a start key or an end key."""
        return self.key_range not in (None, _ALL_KEYS)

    @property
    def has_own_limits(self) -> bool:
        """Whether bkctl took it with key limits or with `--filter`."""
        return self.has_key_limits or bool(self.filters)

    @property
    def is_br_subset(self) -> bool:
        """Whether br took it of selected databases or tables, and not of the entire cluster."""
        return self.tables is not None and not self.tables.is_cluster

    @property
    def is_unlimited(self) -> bool:
        """Whether nothing indicates that data of the cluster was left out."""
        return not (self.has_own_limits or self.is_br_subset)

    def describe(self) -> str:
        """Return a short phrase for messages, such as `all keys`."""
        if self.tables is not None:
            return self.tables.describe()
        limits = [f"tables that fit {self.filters}"] if self.filters else []
        if self.key_range is not None and self.has_key_limits:
            limits.insert(0, f"keys {KeySet((self.key_range,))}")
        return ", ".join(limits) or "all keys"
