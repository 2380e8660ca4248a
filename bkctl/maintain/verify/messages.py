"""What a worker is told when a backup is verified, and what it answers."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.maintain.check.file import Finding
from bkctl.maintain.compare.difference_counts import Counts, KeyDifference
from bkctl.maintain.compare.segments import ComparedRange, SnapshotSpec
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.storage.url import StorageSpec
from bkctl.store.datadir.store_ident import API_V1

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher


class CheckJob(Struct, frozen=True):
    """Check the files of one range of a backup, the job's `number` in its run."""

    number: int
    storage: StorageSpec
    name: str
    is_raw: bool
    deep: bool
    files: tuple[BackupFile, ...]
    cipher: Cipher | None = None
    api_version: int = API_V1


class CompareJob(Struct, frozen=True):
    """Compare one segment of a backup with a store, whose pinned view is in `db_dir`."""

    number: int
    storage: StorageSpec
    name: str
    db_dir: Path
    source: Path
    snapshot: SnapshotSpec
    segment: ComparedRange
    cipher: Cipher | None = None


VerifyJob = CheckJob | CompareJob


class JobStarted(Struct, frozen=True):
    """A worker begins the job."""


class JobAdvanced(Struct, frozen=True):
    """Records and bytes checked so far."""

    kvs: int
    plain_bytes: int


class JobResult(Struct, frozen=True):
    """What came of a job: what is wrong, or `error` where it could not be found out.

    `checked_bytes` are the bytes of files that were read, `kvs` and `plain_bytes` what was checked.
    Differences of a chain are in `causes` alone.
    """

    findings: tuple[Finding, ...] = ()
    checked_bytes: int = 0
    kvs: int = 0
    plain_bytes: int = 0
    differing: int = 0
    differences: tuple[KeyDifference, ...] = ()
    error: str = ""
    causes: Counts = {}


VerifyEvent = JobStarted | JobAdvanced | JobResult
