"""Takes a snapshot of a store's Raft log, whichever engine holds it."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import StorageError
from bkctl.raft.raft_log.engine import PinnedRaftEngine
from bkctl.raft.raft_log.files.log_file import LogFileReader, PlainFile
from bkctl.raft.raft_log.files.log_reads import LogReads
from bkctl.raft.raft_log.locate import EnginePlace, RocksPlace
from bkctl.raft.raft_log.log import PinnedRaftLog
from bkctl.raft.raft_log.rocksdb import PinnedRaftRocks
from bkctl.store.datadir.layout import locate

if TYPE_CHECKING:
    from bkctl.store.datadir.log_cache import LogCache
    from bkctl.store.encryption.dictionary import AtRest


def pin_raft_log(
    place: EnginePlace | RocksPlace,
    folder: Path,
    *,
    is_live: bool,
    point_in_time: bool = False,
    at_rest: AtRest | None = None,
    reads: LogReads | None = None,
    is_early: bool = False,
    cache: LogCache | None = None,
) -> PinnedRaftLog:
    """Take a snapshot of the Raft log at `place`, and return it for later reading.

    Call this or the result's `renew` after snapshotting the KV store, so that no write is missed.

    - `folder`: a private directory for temporary files.
    - `is_live`: whether a process has the store open.
    - `point_in_time`: whether to keep the data before corruption at the end of the log, as TiKV
      does, instead of failing.
    - `at_rest`: the store's encryption keys, if it is encrypted at rest.
    - `reads`: the restrictions on reading the store.
    - `is_early`: whether the caller will call `renew`.
    - `cache`: where the scan of a stopped store's Raft Engine is kept for later snapshots.

    Raise SourceError for unreadable files, CorruptionError for missing or corrupt files, and
    StorageError if `folder` runs out of space.
    """
    reads = reads or LogReads()
    if isinstance(place, EnginePlace):
        return PinnedRaftEngine(
            place.folders,
            copy_to=folder if is_live else None,
            point_in_time=point_in_time,
            open_file=functools.partial(_open_file, at_rest, reads),
            reads=reads,
            cache=cache,
        )
    layout = locate(
        place.path, place.wal_dir, None if at_rest is None else at_rest.place.master_key
    )
    if layout.at_rest is None:
        # The dictionaries are in the data directory, even if the Raft log is on another disk.
        layout = replace(layout, at_rest=at_rest)
    return PinnedRaftRocks(
        layout, folder, point_in_time=point_in_time, policy=reads.store.policy, is_early=is_early
    )


def _open_file(at_rest: AtRest | None, reads: LogReads, path: Path) -> LogFileReader:
    """Open a possibly encrypted Raft Engine file; raise OSError if it no longer exists."""
    if at_rest is None:
        return PlainFile(path, reads.pread)
    try:
        reader = at_rest.open(path)
    except StorageError:
        path.stat()
        raise
    reader.read_with(reads.pread)
    return reader
