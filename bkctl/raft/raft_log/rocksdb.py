"""Reads a Raft log from its own RocksDB, `raft/`, which TiKV uses if Raft Engine is not enabled.

Keys are in the `default` column family, with Region IDs and indexes as eight bytes, big-endian:

    01 01                          StoreIdent
    01 02 | region id | 01 | index   an entry (bkctl/codec/proto/eraftpb.proto)
    01 02 | region id | 02           RaftLocalState (bkctl/codec/proto/raft_serverpb.proto)

Compacted and superseded entries are deleted. Source: TiKV's
components/engine_rocks/src/raft_engine.rs and components/keys.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from pathlib import Path
from typing import Any

from bkctl.codec.proto import eraftpb_pb2, raft_serverpb_pb2
from bkctl.errors import CorruptionError
from bkctl.process import heartbeat
from bkctl.process.threads import Threads
from bkctl.raft.raft_log.log import RaftLog, StoreKey, parse_entry, parse_state
from bkctl.raft.raft_log.rocksdb_wal import replay_wal
from bkctl.store.datadir.layout import StoreLayout
from bkctl.store.datadir.open_and_link import is_open
from bkctl.store.datadir.priority import Priority
from bkctl.store.datadir.read_policy import UNRESTRICTED, ReadPolicy
from bkctl.store.db.database import Database
from bkctl.store.snapshot.snapshot import StoreSnapshot
from bkctl.user_data import private_key

_FAMILY = "default"
_PREFIX = b"\x01\x02"
_PREFIX_END = b"\x01\x03"
_ENTRY, _STATE = b"\x01", b"\x02"
_MAX_ID = (1 << 64) - 1
_ID_SIZE = 8
_PREFIX_SIZE = len(_PREFIX) + _ID_SIZE + 1
_KEY_SIZE = _PREFIX_SIZE + _ID_SIZE
_BATCH, _BATCH_BYTES = 1024, 4 << 20
# Most lookups read only a few bytes of one key.
_NO_READAHEAD = 0


class RocksRaftLog(RaftLog):
    """A Raft log that TiKV keeps in a separate RocksDB instead of in Raft Engine.

    It is usable only until the snapshot that it came from (PinnedRaftRocks) is closed.
    """

    def __init__(self, path: Path, database: Database) -> None:
        """Read Raft log entries from the open RocksDB `database`.

        `path` is the store's own Raft log directory, which error messages name.
        """
        self.path, self._database = path, database
        # In an encrypted database, finding the last entry takes a scan of the Region's log.
        self._bounds: dict[int, tuple[int, int] | None] = {}

    def region_ids(self) -> list[int]:
        found: list[int] = []
        scan = self._database.scan(_FAMILY, _PREFIX, _PREFIX_END, readahead=_NO_READAHEAD)
        while records := scan.take(1):
            key = records[0][0]
            if len(key) not in (_PREFIX_SIZE, _KEY_SIZE):
                raise CorruptionError(
                    f"{self.path}: the Raft log has a malformed key {private_key(key)}, so it is "
                    "corrupt"
                )
            region_id = int.from_bytes(key[len(_PREFIX) : len(_PREFIX) + _ID_SIZE], "big")
            found.append(region_id)
            if region_id == _MAX_ID:
                break
            scan.seek(_key(region_id + 1))
        return found

    def raft_local_state(self, region_id: int) -> raft_serverpb_pb2.RaftLocalState | None:
        value = self._database.get(_FAMILY, _key(region_id) + _STATE)
        return None if value is None else parse_state(value, region_id, self.path)

    def store_value(self, key: StoreKey) -> bytes | None:
        return self._database.get(_FAMILY, key.value[1])

    def _stored(self, region_id: int) -> tuple[int, int] | None:
        if region_id not in self._bounds:
            self._bounds[region_id] = self._find_bounds(region_id)
        return self._bounds[region_id]

    def _find_bounds(self, region_id: int) -> tuple[int, int] | None:
        low, high = _key(region_id) + _ENTRY, _key(region_id) + _STATE
        first = self._database.scan(_FAMILY, low, high, readahead=_NO_READAHEAD).take(1)
        last = self._database.last_key(_FAMILY, low, high)
        if not first or last is None:
            return None
        return _index(first[0][0], self.path), _index(last, self.path)

    def _entries(self, region_id: int, low: int, high: int) -> Iterator[eraftpb_pb2.Entry]:
        end = _entry_key(region_id, high - 1) + b"\0"
        scan = self._database.scan(_FAMILY, _entry_key(region_id, low), end)
        while records := scan.take_bounded(_BATCH, _BATCH_BYTES):
            for key, value in records:
                if _index(key, self.path) != low:
                    break
                yield parse_entry(value, region_id, low, str(self.path))
                low += 1
            else:
                continue
            break
        if low < high:
            raise CorruptionError(
                f"{self.path}: the Raft log has a gap: entry {low} of Region {region_id} is missing"
            )


class PinnedRaftRocks:
    """A context manager that holds a snapshot of a Raft log's RocksDB for later reading."""

    def __init__(
        self,
        layout: StoreLayout,
        work_dir: Path | None = None,
        *,
        point_in_time: bool = False,
        policy: ReadPolicy = UNRESTRICTED.policy,
        is_early: bool = False,
    ) -> None:
        """Take a snapshot of the RocksDB that holds the Raft log.

        `layout` locates the RocksDB's files, and `work_dir` is the directory for temporary files.
        With `point_in_time`, corruption in the WAL is treated as its end. `policy` is that of the
        KV store. With `is_early`, the snapshot is only prepared, and `renew` takes it.
        """
        kind = StoreSnapshot
        if layout.at_rest is not None:
            from bkctl.store.snapshot.encrypted_snapshot import EncryptedSnapshot

            kind = EncryptedSnapshot
        take = partial(
            kind,
            layout,
            work_dir,
            heartbeat.is_cancelled,
            point_in_time=point_in_time,
            read_limit=policy.bytes_per_second,
            priority=Priority.LOW if policy.is_low_priority else Priority.NORMAL,
        )
        self._database: Database | None = None
        self._view: Future[StoreSnapshot]
        self._prepared: Future[None] = Future()
        self._captured: Future[None] = Future()
        self._is_due = threading.Event()
        if is_early:
            thread = Threads(1)
            self._view = thread.submit(self._take_when_due, take, is_open(layout.db_dir))
            thread.shutdown(wait=False)
            self._wait_for(self._prepared)
        else:
            self._view = Future()
            self._view.set_result(take())

    def __enter__(self) -> PinnedRaftRocks:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Release the snapshot and the log that was read from it; may be called twice."""
        if self._database is not None:
            self._database.close()
            self._database = None
        self._is_due.set()
        if self._view.exception() is None:
            self._view.result().close()

    def renew(self) -> None:
        """Take the snapshot that was prepared; its WAL is then copied in the background."""
        self._is_due.set()
        self._wait_for(self._captured)

    def read_ahead(self) -> None:
        """Do nothing, because the store cannot change the files of the snapshot."""

    def read(
        self, keep_from: Mapping[int, int], applied_terms: Mapping[int, int] | None = None
    ) -> RocksRaftLog:
        """Replay the RocksDB's WAL, and return the open Raft log.

        `keep_from` maps a Region ID to the first Raft index that is needed. If a running store has
        compacted such entries, they are kept as long as their deletion is still in the WAL.
        """
        view = heartbeat.result_of(self._view)
        view.charge_logs()
        self._database = replay_wal(view, keep_from)
        return RocksRaftLog(view.source, self._database)

    def _take_when_due(self, take: Callable[..., StoreSnapshot], is_live: bool) -> StoreSnapshot:
        def pause(view: StoreSnapshot | None) -> None:
            _note(self._prepared)
            self._is_due.wait()

        if not is_live:
            pause(None)
        return take(on_prepared=pause, on_captured=lambda view: _note(self._captured))

    def _wait_for(self, step: Future[None]) -> None:
        """Wait until the thread that takes the snapshot completes `step`, or raise its error."""
        either: list[Future[Any]] = [step, self._view]
        while not wait(either, heartbeat.BEAT_SECONDS, FIRST_COMPLETED).done:
            heartbeat.alive()
        if not step.done():
            self._view.result()


def _note(step: Future[None]) -> None:
    if not step.done():
        step.set_result(None)


def _key(region_id: int) -> bytes:
    return _PREFIX + region_id.to_bytes(_ID_SIZE, "big")


def _entry_key(region_id: int, index: int) -> bytes:
    return _key(region_id) + _ENTRY + index.to_bytes(_ID_SIZE, "big")


def _index(key: bytes, path: Path) -> int:
    if len(key) != _KEY_SIZE:
        raise CorruptionError(
            f"{path}: the Raft log has a malformed key {private_key(key)}, so it is corrupt"
        )
    return int.from_bytes(key[_PREFIX_SIZE:], "big")
