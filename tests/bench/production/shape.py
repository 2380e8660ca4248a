"""Define the sizes of the production-shaped store, and the description that is saved with it."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec
from msgspec import Struct

from bkctl.codec.crc64 import crc64
from bkctl.errors import UsageError
from bkctl.process.files.small import read_small

FULL_ROWS = 20_000_000
"""The value of --rows that gives the full size."""

_DESCRIPTION = "bkctl-bench.json"


class StoreShape(Struct, frozen=True):
    """The dimensions of a generated store; the MANIFEST, WAL and Raft log sizes are in bytes."""

    manifest: int
    files: int
    wal: int
    raft_log: int
    regions: int
    tables: int

    @classmethod
    def of(cls, rows: int) -> StoreShape:
        """Return the store's dimensions, which are proportional to --rows above a minimum."""
        sizes = zip(msgspec.structs.astuple(_FULL), msgspec.structs.astuple(_LEAST), strict=True)
        return cls(*(max(least, full * rows // FULL_ROWS) for full, least in sizes))


# TiKV's default limits for the MANIFEST, the WAL and Raft Engine.
_FULL = StoreShape(128 << 20, 20_000, 4 << 30, 10 << 30, 30_000, 20_000)
_LEAST = StoreShape(32 << 10, 20, 1280 << 10, 2 << 20, 30, 20)


class PairTotals(Struct):
    """The number, bytes and checksum of key-value pairs, as a backup reports them."""

    kvs: int = 0
    size: int = 0
    crc64xor: int = 0

    def add(self, key: bytes, value: bytes) -> None:
        """Add a key-value pair, whose key is unencoded, to the count, size and checksum."""
        self.kvs += 1
        self.size += len(key) + len(value)
        self.crc64xor ^= crc64(key + value)


class GeneratedFacts(Struct, frozen=True):
    """The facts about a generated store, which come from the generator and not from a reader.

    - `shape`: the sizes that it really has.
    - `unflushed`: the bytes of the WAL's writes that are not in SST files.
    - `content`: what a full backup at `end_ts` holds.
    - `table`, `table_id`, `table_content`: the name, ID and rows of a table that has rows in SST
      files, rows only in the WAL, and rows only in the Raft log.
    """

    shape: StoreShape
    unflushed: int
    end_ts: int
    content: PairTotals
    table: str
    table_id: int
    table_content: PairTotals

    def save(self, store: Path) -> None:
        """Save these facts about a generated store as a file in its data directory, `store`."""
        (store / _DESCRIPTION).write_bytes(msgspec.json.encode(self) + b"\n")


def description_of(store: Path) -> GeneratedFacts | None:
    """Read the sizes and expected contents that the generator saved in a store's directory.

    Return None if it is not a generated store. Raise UsageError if the file cannot be read.
    """
    path = store / _DESCRIPTION
    if not os.path.exists(path):
        return None
    try:
        return msgspec.json.decode(read_small(path, 1 << 20), type=GeneratedFacts)
    except (OSError, ValueError) as e:
        raise UsageError(
            f"{path}: cannot read the store's description ({e}); generate the store again"
        ) from None
