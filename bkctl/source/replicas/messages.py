"""Define the digests and key lists with which a worker describes a replica of a key range."""

from __future__ import annotations

from enum import Enum

from msgspec import Struct


class Detail(Enum):
    """How finely a replica is described: a digest per range, a digest per chunk, or every key."""

    RANGE = "range"
    CHUNKS = "chunks"
    KEYS = "keys"


class Chunk(Struct, frozen=True, array_like=True, gc=False):
    """The digest of the data from the data key `start` up to the next chunk."""

    start: bytes
    digest: bytes


class ReplicaKeyState(Struct, frozen=True, array_like=True, gc=False):
    """The state of one key in one replica. `key` is a data key without a timestamp.

    `commit_ts` and `checksum` are those of the visible version, if there is one. `newest_ts` also
    takes account of a delete, which GC removes at a different time on each store, and of the lock.
    `lost_ts` is the commit timestamp of a version that counts as absent because its value is lost.
    """

    key: bytes
    commit_ts: int | None = None
    checksum: int = 0
    lock_ts: int = 0
    lock_checksum: int = 0
    newest_ts: int = 0
    lost_ts: int = 0

    @property
    def shown(self) -> tuple[int | None, int, int, int]:
        """The fields that must be equal on all intact replicas at the same Raft index.

        They are (commit timestamp, value checksum, lock timestamp, lock checksum).
        """
        return self.commit_ts, self.checksum, self.lock_ts, self.lock_checksum


class ReplicaSummary(Struct, frozen=True, array_like=True):
    """A worker's description of one key range in the store at `store_index`.

    It has either `keys` or `chunks`, depending on the requested `Detail`.
    """

    store_index: int
    chunks: list[Chunk] = []
    keys: list[ReplicaKeyState] = []
