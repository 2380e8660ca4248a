"""Describe a range that was not backed up, because planning refused it or its scan failed."""

from __future__ import annotations

from msgspec import Struct

from bkctl.errors import BkctlError
from bkctl.mvcc.format.lock import BlockingLock
from bkctl.regions.plan import BackupRange


class RangeFailure(Struct, frozen=True):
    """A key range that could not be backed up, and the error that caused it.

    - `kind`: the error's category, such as `key_is_locked` (see `bkctl.errors.KINDS`).
    - `raw_key`: the user key that caused the failure, or None if no single key is known.
    - `lock`: the transaction lock that the scan found, if that is the cause.
    - `is_held`: whether the cluster has said that a running transaction still blocks the range.
    - `is_host_lost`: whether the store's host is gone, so that other replicas must be read.
    - `host_error`: the error's class, if the host caused it, so that the data may be intact.
    """

    backup_range: BackupRange
    kind: str
    message: str
    raw_key: bytes | None = None
    lock: BlockingLock | None = None
    is_held: bool = False
    is_host_lost: bool = False
    host_error: type[BkctlError] | None = None
