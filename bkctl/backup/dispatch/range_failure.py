"""Describe a range that was not backed up, because planning refused it or its scan failed."""

from __future__ import annotations

from msgspec import Struct

from bkctl.regions.plan import BackupRange


class RangeFailure(Struct, frozen=True):
    """A failed range and its error; `kind` is one of `bkctl.errors.KINDS`.

    `raw_key` is the user key that caused the failure, or None if no single key is known.
    """

    backup_range: BackupRange
    kind: str
    message: str
    raw_key: bytes | None = None
