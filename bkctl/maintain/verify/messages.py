"""Define the jobs sent to verification workers, and the events that they send back."""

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
    """A job that checks the files of one key range; `number` is its position in the run."""

    number: int
    storage: StorageSpec
    name: str
    is_raw: bool
    deep: bool
    files: tuple[BackupFile, ...]
    cipher: Cipher | None = None
    api_version: int = API_V1


class CompareJob(Struct, frozen=True):
    """A job that compares one key range of a backup with the store snapshot in `db_dir`."""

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
    """The event that a worker has started a job."""


class JobAdvanced(Struct, frozen=True):
    """A progress event with the records and bytes that a job has checked so far."""

    kvs: int
    plain_bytes: int


class JobResult(Struct, frozen=True):
    """The result of a verification job: its findings, or an `error` if it could not finish.

    `checked_bytes` counts stored bytes read; `kvs` and `plain_bytes` count the data checked. When a
    backup chain is compared, differences are reported only in `causes`.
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
