"""Define the result of a scan: the files that were written, and the ranges that failed."""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING

from msgspec import Struct, field

from bkctl.errors import (
    BkctlError,
    CorruptionError,
    ShortageError,
    StoreReadError,
    UnsupportedStoreError,
    WorkerDiedError,
)
from bkctl.keys import KeyRange
from bkctl.mvcc.format.lock import BlockingLock, DecidedLock
from bkctl.regions.plan import BackupRange
from bkctl.repository.backupmeta.covered_keys import ContentDigest, UncoveredKeys
from bkctl.repository.backupmeta.meta import BackupFile

if TYPE_CHECKING:
    from bkctl.mvcc.scan.changed_scan import ChainRead
    from bkctl.source.worker.messages import Columns

LOCKED = "key_is_locked"
"""The kind of failure of a range that a transaction lock blocks."""


class Asking(Enum):
    """How far the cluster has been asked about a lock."""

    NOT_ASKED = auto()
    FAILED = auto()
    ANSWERED = auto()


class RangeFailure(Struct, frozen=True):
    """A key range that could not be backed up, and the error that caused it.

    - `kind`: the error's category, such as `key_is_locked` (see `bkctl.errors.KINDS`).
    - `raw_key`: the user key that caused the failure, or None if no single key is known.
    - `lock`: the transaction lock that the scan found, if that is the cause.
    - `is_held`: whether the cluster has said that a running transaction still blocks the range.
    - `is_host_lost`: whether the store's host is gone, so that other replicas must be read.
    - `error`: the error's class, if it is known.
    - `columns`: those of a TooNarrowColumnError.
    - `problem`: `message` without its remedy, or "" if a worker has not raised it.
    - `asking`: what has come of asking the cluster to resolve the lock.
    """

    backup_range: BackupRange
    kind: str
    message: str
    raw_key: bytes | None = None
    lock: BlockingLock | None = None
    is_held: bool = False
    is_host_lost: bool = False
    error: type[BkctlError] = BkctlError
    columns: Columns = ()
    problem: str = ""
    asking: Asking = Asking.NOT_ASKED

    @property
    def host_error(self) -> type[BkctlError] | None:
        """The kind of error, if the host or bkctl caused it, so that the data may be intact."""
        kinds = ShortageError, UnsupportedStoreError, WorkerDiedError
        return next((each for each in kinds if issubclass(self.error, each)), None)

    @property
    def is_damage(self) -> bool:
        """Whether this replica is corrupt or unreadable, so that its keys may be given up."""
        return self.kind == CorruptionError.kind or issubclass(self.error, StoreReadError)

    @property
    def needs_other_replica(self) -> bool:
        """Whether this replica is damaged or in an unsupported format, and another may not be."""
        return self.is_damage or issubclass(self.error, UnsupportedStoreError)


class RunResult(Struct):
    """The result of backing up a set of key ranges: the files written, and the ranges that failed.

    - `unchanged`: ranges of user keys that needed no file, because they match the base backup.
    - `in_full`: ranges of user keys that were backed up in full rather than incrementally.
    - `base_damage`: the message about a corrupt file that was met in the base backups, or "".
    - `contents`: digests of the ranges' data, with which the next backup detects changes.
    - `lost`: the keys that were omitted because of corruption.
    - `uncertain`: ranges in which more keys were omitted than `lost` can list.
    - `repairs`: warnings about damage that was worked around during the run.
    - `has_losses`: whether worker processes died, which may have left unreferenced files.
    - `newest_ts`: the newest commit timestamp seen.
    - `held_back_bytes`: the peak size of the files that TiKV had deleted, but that were kept open.
    - `chain_reads`: the reason for each segment that was compared with the base backups.
    - `compared`: the ranges of user keys that have such a segment.
    - `no_base`: the storage error for which a range could not be compared with them, or "".
    - `has_met_damage`: whether a range was corrupt in one replica, and was then read from another.
    """

    done: int = 0
    done_ranges: list[BackupRange] = field(default_factory=list)
    files: list[BackupFile] = field(default_factory=list)
    failures: list[RangeFailure] = field(default_factory=list)
    decided_locks: list[DecidedLock] = field(default_factory=list)
    cancelled: bool = False
    has_losses: bool = False
    unchanged: list[KeyRange] = field(default_factory=list)
    in_full: list[KeyRange] = field(default_factory=list)
    base_damage: str = ""
    lost: list[UncoveredKeys] = field(default_factory=list)
    contents: list[ContentDigest] = field(default_factory=list)
    newest_ts: int = 0
    repairs: list[str] = field(default_factory=list)
    held_back_bytes: int = 0
    uncertain: list[UncoveredKeys] = field(default_factory=list)
    chain_reads: list[ChainRead] = field(default_factory=list)
    compared: list[KeyRange] = field(default_factory=list)
    no_base: str = ""
    has_met_damage: bool = False
