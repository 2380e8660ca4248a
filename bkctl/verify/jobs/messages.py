"""Define the jobs sent to verification workers, and the events that they send back."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.keys import KeySet
from bkctl.pitr.replay.comparing.differences import Certainty, ReplayCounts
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.storage.url import StorageSpec
from bkctl.store.datadir.store_ident import API_V1
from bkctl.verify.against.difference_counts import Counts, KeyDifference
from bkctl.verify.against.replay_range import ReplaySpec
from bkctl.verify.against.segments import ComparedRange, SnapshotSpec
from bkctl.verify.files.file import Finding

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


class CheckJob(Struct, frozen=True):
    """A request to a worker process to verify a backup's SST files for one key range.

    `number` is the request's position in the list of all requests, and `name` is the backup's name.
    With `deep`, every record is checked in addition to the files' hashes.
    """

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


class ReplayJob(Struct, frozen=True):
    """A job that compares a base backup plus a log backup with a later backup or a store.

    It compares the `keys` within the key range `segment`. For a store, `store` is (directory of its
    snapshot, path of the store).
    """

    number: int
    storage: StorageSpec
    log: StorageSpec
    spec: ReplaySpec
    segment: ComparedRange
    keys: KeySet
    certainty: Certainty
    store: tuple[Path, Path] | None = None


StoreReadJob = CompareJob | ReplayJob
VerifyJob = CheckJob | StoreReadJob


class JobStarted(Struct, frozen=True):
    """A worker process's message that it has started to verify or compare a key range."""


class JobAdvanced(Struct, frozen=True):
    """A worker process's message with the records and bytes of a key range checked so far."""

    kvs: int
    plain_bytes: int


class JobResult(Struct, frozen=True):
    """A worker process's result of verifying one key range of a backup.

    - `findings`: corruption found in the backup's files.
    - `checked_bytes`: the stored bytes that were read.
    - `kvs`, `plain_bytes`: the key-value pairs and uncompressed bytes that were checked.
    - `differing`, `differences`: the number of keys that differ from the store, and the first
      few of those keys.
    - `last_difference`: the last of those keys.
    - `error`: why the check could not finish, if it could not.
    - `causes`: the differing keys by cause. When a backup chain is compared, differences are
      reported only here.
    - `replayed`: the result of a `ReplayJob`.
    - `log_damage`: the damage in the log that a `ReplayJob` has skipped.
    - `obstacle`: why a log cannot be replayed in this range, although nothing is damaged.
    """

    findings: tuple[Finding, ...] = ()
    checked_bytes: int = 0
    kvs: int = 0
    plain_bytes: int = 0
    differing: int = 0
    differences: tuple[KeyDifference, ...] = ()
    error: str = ""
    causes: Counts = {}
    replayed: ReplayCounts | None = None
    log_damage: str = ""
    obstacle: str = ""
    last_difference: bytes = b""
    is_denied: bool = False
    """Whether the `error` is that the storage refuses to read a file of the checked backup."""


VerifyEvent = JobStarted | JobAdvanced | JobResult
