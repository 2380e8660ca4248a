"""Reads a Raft log from its own RocksDB, `raft/`, which TiKV uses if Raft Engine is not enabled.

Keys are in the `default` column family, with Region IDs and indexes as eight bytes, big-endian:

    01 01                          StoreIdent
    01 02 | region id | 01 | index   an entry (bkctl/codec/proto/eraftpb.proto)
    01 02 | region id | 02           RaftLocalState (bkctl/codec/proto/raft_serverpb.proto)

Compacted and superseded entries are deleted. Source: TiKV's
components/engine_rocks/src/raft_engine.rs and components/keys.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from bkctl.cluster.raft_log.log import RaftLog, StoreKey, parse_entry, parse_state
from bkctl.cluster.raft_log.rocksdb_wal import replay_wal
from bkctl.codec.proto import eraftpb_pb2, raft_serverpb_pb2
from bkctl.errors import CorruptionError
from bkctl.store.datadir.layout import StoreLayout
from bkctl.store.db.database import Database
from bkctl.store.snapshot.snapshot import StoreSnapshot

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
                    f"{self.path}: the Raft log has a malformed key {key.hex().upper()}, so it is "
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
        self, layout: StoreLayout, work_dir: Path | None = None, *, point_in_time: bool = False
    ) -> None:
        """Take a snapshot of the RocksDB that holds the Raft log.

        `layout` locates the RocksDB's files, and `work_dir` is the directory for temporary files.
        With `point_in_time`, corruption in the WAL is treated as its end.
        """
        kind = StoreSnapshot
        if layout.at_rest is not None:
            from bkctl.store.snapshot.encrypted_snapshot import EncryptedSnapshot

            kind = EncryptedSnapshot
        self._view = kind(layout, work_dir, point_in_time=point_in_time)
        self._database: Database | None = None

    def __enter__(self) -> PinnedRaftRocks:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Release the snapshot and the log that was read from it; may be called twice."""
        if self._database is not None:
            self._database.close()
            self._database = None
        self._view.close()

    def read(self, keep_from: Mapping[int, int]) -> RocksRaftLog:
        """Replay the RocksDB's WAL, and return the open Raft log.

        `keep_from` maps a Region ID to the first Raft index that is needed. If a running store has
        compacted such entries, they are kept as long as their deletion is still in the WAL.
        """
        self._database = replay_wal(self._view, keep_from)
        return RocksRaftLog(self._view.source, self._database)


def _key(region_id: int) -> bytes:
    return _PREFIX + region_id.to_bytes(_ID_SIZE, "big")


def _entry_key(region_id: int, index: int) -> bytes:
    return _key(region_id) + _ENTRY + index.to_bytes(_ID_SIZE, "big")


def _index(key: bytes, path: Path) -> int:
    if len(key) != _KEY_SIZE:
        raise CorruptionError(
            f"{path}: the Raft log has a malformed key {key.hex().upper()}, so it is corrupt"
        )
    return int.from_bytes(key[_PREFIX_SIZE:], "big")
