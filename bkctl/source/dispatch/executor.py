"""Define the interface to the workers of a backup, whether local or on several machines.

Stores are opened, and ranges are read, on the machine that has the store
(`StoreSnapshotRef.place`). Results come back as events.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Protocol

from msgspec import Struct

from bkctl.errors import SourceError
from bkctl.keys import KeyRange
from bkctl.mvcc.scan.lock_watch import StoreLockWatch
from bkctl.process.workers.job_loop import Runner
from bkctl.raft.histories import OldDisk
from bkctl.raft.open_store import OpenStore
from bkctl.raft.stores import Stores
from bkctl.regions.plan import BackupRange
from bkctl.source.worker.messages import ScanTask
from bkctl.storage.url import StorageSpec
from bkctl.store.open_store import SourceOptions


class NotTheStoreError(SourceError):
    """A directory is not the expected TiKV store, which indicates a wrong path, not corruption."""


class StoreJob(Struct, frozen=True):
    """Work other than a backup that must run on the machine of a store.

    - `store_index`: the store's index.
    - `place`: identifies the remote store snapshot whose paths `job` contains, if it has any.
    - `run`: the function that a worker process calls with `job`, as in a `WorkerPool`.
    - `job`: a struct, whose `StorageSpec` fields are adapted to the store's machine. In a
      `HostPool`, a field `work_dir` becomes a directory there that is removed after the run.
    """

    store_index: int
    place: str
    run: Callable[[Any, Callable[[Any], None], Callable[[], bool]], None]
    job: Any


class Workers(Runner, Protocol):
    """An interface for a worker pool that reports how many jobs it can run for each store.

    If a backup chain is read instead of stores, it has the store index 0.
    """

    def share_file(self, path: Path) -> None:
        """Make the local file `path` readable by the workers whose jobs refer to that path."""

    def jobs_in(self, store_index: int) -> int:
        """Return how many jobs can run concurrently for the store at `store_index`, at least 1."""

    def room_in(self, store_index: int) -> int:
        """Return how many more jobs can start now for the store at `store_index`.

        The result is at least 1 if no job is running for that store.
        """

    def staff(self, parts: int) -> int:
        """Start enough workers for `parts` key ranges, and return how many jobs can run at once."""


class Executor(Workers, Protocol):
    """An interface that opens TiKV stores and runs backup jobs on them, locally or remotely.

    Each job backs up key ranges of a single store.
    """

    reaches_local_files: bool
    """Whether the workers can write to any directory of this machine."""

    def add_file(self, stores: Stores, name: str, content: Iterable[bytes]) -> Path:
        """Write `content` to a temporary file for the workers; return the path to put in jobs.

        The file exists until `stores` are closed, and is not written in plaintext if a store is
        encrypted.
        """

    def open_stores(
        self,
        options: Sequence[SourceOptions],
        is_cancelled: Callable[[], bool],
        *,
        selects_replicas: bool,
        allow_minority: bool,
        old: Sequence[OldDisk] = (),
    ) -> Stores:
        """Snapshot the stores of one cluster, except the `old` ones, and apply their Raft logs.

        A store with data in SST files that its MANIFEST does not list is rejected.
        """

    def reopen_stores(
        self, earlier: Sequence[OpenStore], options: SourceOptions, is_cancelled: Callable[[], bool]
    ) -> Stores:
        """Take new snapshots of a subset of the stores, `earlier`, and select replicas among them.

        `options` are the settings for opening any one of the cluster's stores. If the subset has no
        Raft quorum for a Region, only the log entries known to be committed are applied.
        """

    def watch_locks(self, source: OpenStore) -> StoreLockWatch:
        """Return a watcher that detects when the transaction locks in a snapshot are released."""

    def route_locks(
        self,
        task: ScanTask,
        ranges: Sequence[BackupRange],
        stores: Stores,
        routes: Sequence[BackupRange] | None,
    ) -> ScanTask:
        """Prepare to resolve the transaction locks in the key `ranges` before workers scan them.

        Return the workers' settings, `task`, updated if necessary. An implementation can look up
        the outcome of each lock's transaction now, or tell the workers where to look it up.

        `routes` says which store to consult for a transaction, by the key range of its primary key.
        It is given only for an offline cluster, and is None for a running one.
        """

    def find_undecided_keys(
        self, task: ScanTask, ranges: Sequence[BackupRange], is_cancelled: Callable[[], bool]
    ) -> list[KeyRange]:
        """Return the keys in `ranges` whose locks cannot be resolved, after `route_locks`."""

    def readers_of(self, storage: StorageSpec) -> list[int]:
        """Return the indexes of the stores whose workers are alive, and open `storage` directly."""

    def abandon(self) -> None:
        """Forget the unfinished jobs, which must only read. Further jobs can be submitted."""

    def dismiss(self) -> None:
        """Let the workers exit because no more jobs will be submitted, without waiting for them."""
