"""Defines the interface through which a backup uses an open store, local or remote."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Protocol

from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.regions.local_state import Flashback
from bkctl.store.datadir.store_ident import StoreIdent
from bkctl.store.format.manifest import LiveFile
from bkctl.store.format.version_state import Lineage
from bkctl.store.snapshot.space_guard import Needs, ReleaseCause
from bkctl.store.titan.manifest import BlobFileMeta


class OpenStore(Protocol):
    """An open snapshot of a local or remote TiKV store, with its WAL and Raft log replayed.

    All paths refer to the machine that holds the store.
    """

    is_log_ignored: bool
    flashbacks: tuple[Flashback, ...]
    is_ttl_known: bool
    warnings: tuple[str, ...]
    ident: StoreIdent
    replica_statuses: tuple[ReplicaStatus, ...]

    @property
    def place(self) -> str:
        """The ID of the remote process that holds the snapshot, or "" if the store is local."""

    @property
    def path(self) -> Path:
        """The store's own database directory, for messages."""

    @property
    def db_dir(self) -> Path:
        """The store snapshot's directory, on the store's machine."""

    @property
    def is_live(self) -> bool:
        """Whether another process had the store open when the snapshot was taken."""

    @property
    def is_encrypted(self) -> bool:
        """Whether the store has files that are encrypted at rest."""

    @property
    def blob_files(self) -> tuple[BlobFileMeta, ...]:
        """The Titan blob files, which hold values outside the SST files."""

    @property
    def written_at(self) -> float:
        """The last modification time of the store's files, in Unix seconds; 0 if unknown."""

    @property
    def lineage(self) -> Lineage:
        """The history of the store's SST files up to the snapshot."""

    def run_on_host[T](self, function: Callable[..., T], *args: object) -> T:
        """Call a picklable function with the snapshot and `args`, on the store's machine."""

    def live_files(self) -> tuple[LiveFile, ...]:
        """Return the SST files of the store snapshot."""

    def without(self, files: Iterable[LiveFile]) -> Path:
        """Return a RocksDB directory that has all of the snapshot's files except `files`.

        The caller can open that directory to read the store as if those SST files did not exist.
        """

    def has_region_records(self) -> bool:
        """Return whether the store has any Region record."""

    def region_records(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key and value of each RegionLocalState record in the store's `raft` CF."""

    def records(self, family: str, lower: bytes, upper: bytes) -> Iterable[tuple[bytes, bytes]]:
        """Return the key-value pairs of a column family in a small range `[lower, upper)`.

        Raise SourceError if the column family does not exist.
        """

    def require(self, *families: str) -> None:
        """Raise SourceError, naming the column family, if the store lacks one of `families`."""

    def held_back_bytes(self) -> int:
        """Return the peak size of the files that TiKV had deleted but the snapshot kept on disk."""

    def keep_only(self, needs: Needs) -> ReleaseCause | None:
        """Free disk space by closing files that TiKV deletes, unless they hold data in `needs`.

        If low disk space has forced the snapshot to close all of its files, return the cause.
        Otherwise, return None.
        """

    def rest(self) -> None:
        """Tell this object that it will not be read for a while, so that it can free resources."""

    def close(self) -> None:
        """Release the store; may be called twice."""
