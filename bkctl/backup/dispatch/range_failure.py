"""What is told of a range that was not backed up: the plan refused it, or it failed in the run."""

from __future__ import annotations

from msgspec import Struct

from bkctl.regions.plan import BackupRange


class RangeFailure(Struct, frozen=True):
    """A range that failed, and why; `kind` is one of `bkctl.errors.KINDS`.

    `raw_key` is the user key that it failed on, None where that is not known to be a single one.
    """

    backup_range: BackupRange
    kind: str
    message: str
    raw_key: bytes | None = None
