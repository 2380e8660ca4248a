"""Sort a WAL's puts and deletions into SST files with NumPy, as RocksDB's memtables would.

Like a flush, a file keeps only the newest write of each key, with its type and sequence number. A
lock that was deleted again therefore leaves only its deletion, which may hide an older record. The
files are not compressed, as in TiKV's level 0.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from itertools import count, pairwise

import numpy as np
from msgspec import Struct

from bkctl.codec.sorted_strings import stable_order
from bkctl.codec.strings import I64, SLACK, U8, U64, ByteStrings, pads_well
from bkctl.sst.write.table_builder import Piece, TableBuilder
from bkctl.store.format.wal_chunks import WalChunk
from bkctl.store.format.wal_writes import words_at, write_families, write_offsets, write_strings

_DELETION, _VALUE, _BLOB_INDEX, _OTHER = 0, 1, 17, 0xFF
# A record's type in an SST file, by its tag in the WAL (`bkctl.store.titan.log_entries`).
_TYPES = np.full(0x100, _OTHER, np.int64)
_TYPES[[0, 4, 1, 5, 16, 17]] = _DELETION, _DELETION, _VALUE, _VALUE, _BLOB_INDEX, _BLOB_INDEX
_TYPE_BITS = 8
# The memory for a record's offsets, and more than it takes in a file besides its key and value.
_OVERHEAD = 48
_ENCODED_BYTES = 2 << 20
# More than TiDB's largest row, and less than a length that `write_strings` cannot decode.
_MAX_WRITE_BYTES = 128 << 20
# A file's identity is a hash of its last bytes, where RocksDB records its session.
_UNIQUE_PROPERTY, _UNIQUE_SIZE = "bkctl.replay.id", 16


class Writes(Struct, frozen=True):
    """One or more writes to a column family, oldest first.

    Each value follows its key in the same buffer. A trailer is a sequence number and a type.
    """

    keys: ByteStrings
    values: ByteStrings
    trailers: U64


def writes_by_family(
    chunk: WalChunk, families: Iterable[int], *, has_titan: bool
) -> dict[int, Writes] | None:
    """Return the writes of a non-empty chunk to each of the column `families` that has any.

    Return None if RocksDB must replay the chunk, because it has a malformed batch, or a write to
    these column families that is huge, or is neither a put nor the deletion of one key.
    """
    if (starts := write_offsets(chunk)) is None:
        return None
    heads = words_at(np.frombuffer(chunk.data, np.uint8), starts)
    ids, counts = write_families(heads), chunk.counts
    firsts = np.repeat(chunk.sequences - (np.cumsum(counts) - counts), counts)
    found = {}
    for family in families:
        if not len(rows := np.flatnonzero(ids == family)):
            continue
        types = _TYPES.take(heads.take(rows) & 0xFF)
        keys, values = write_strings(chunk.data, starts.take(rows))
        if types.max() > (_BLOB_INDEX if has_titan else _VALUE) or not keys.lengths.all():
            return None
        if (keys.lengths + values.lengths).max() > _MAX_WRITE_BYTES:
            return None
        sequences = (firsts.take(rows) + rows).astype(np.uint64)
        trailers = sequences << np.uint64(_TYPE_BITS) | types.astype(np.uint64)
        found[family] = Writes(keys, values, trailers)
    return found


class SortedTable(Struct, frozen=True):
    """The records of one SST file, in key order."""

    keys: ByteStrings
    values: ByteStrings
    trailers: U64

    @property
    def sequences(self) -> tuple[int, int]:
        """The lowest and the highest sequence number."""
        return int(self.trailers.min()) >> _TYPE_BITS, int(self.trailers.max()) >> _TYPE_BITS

    def encode(self) -> Iterator[Piece]:
        """Yield the bytes of the SST file."""
        builder = TableBuilder("none", None, "", self.trailers)
        steps = np.cumsum(self.keys.lengths + self.values.lengths) // _ENCODED_BYTES
        cuts = (np.flatnonzero(np.diff(steps)) + 1).tolist()
        for first, stop in pairwise([0, *cuts, len(steps)]):
            yield from builder.add(self.keys.slice(first, stop), self.values.slice(first, stop))
        yield from builder.finish({_UNIQUE_PROPERTY: os.urandom(_UNIQUE_SIZE)})


class Memtable:
    """Collects the writes to one column family, in the order of their sequence numbers.

    `size` estimates the memory that they take, which is more than their SST file needs.
    """

    def __init__(self) -> None:
        self.size = self._used = 0
        self._buffers: list[U8] = []
        self._columns: list[tuple[I64, ...]] = []
        self._trailers: list[U64] = []

    def add(self, writes: Writes) -> None:
        """Copy `writes` out of their chunk."""
        keys, values = writes.keys, writes.values
        distances = values.starts - keys.starts
        sizes = distances + values.lengths
        buffer = ByteStrings(keys.data, keys.starts, sizes).side_by_side()
        starts = np.cumsum(sizes) - sizes + self._used
        self._buffers.append(buffer)
        self._columns.append((starts, keys.lengths, starts + distances, values.lengths))
        self._trailers.append(writes.trailers)
        self._used += len(buffer)
        self.size += len(buffer) + _OVERHEAD * len(sizes)

    def sorted(self) -> SortedTable:
        """Return the newest write of each key; at least one write must have been added."""
        data = np.concatenate((*self._buffers, SLACK))
        key_starts, key_lengths, starts, lengths = map(
            np.concatenate, zip(*self._columns, strict=True)
        )
        keys, values = (
            ByteStrings(data, key_starts, key_lengths),
            ByteStrings(data, starts, lengths),
        )
        order = _last_of_each(keys)
        trailers = np.concatenate(self._trailers).take(order)
        return SortedTable(keys.take(order), values.take(order), trailers)


def _last_of_each(keys: ByteStrings) -> I64:
    """Return the position of the last occurrence of each key, in key order."""
    if not pads_well(keys):
        positions = dict(zip(keys.tolist(), count()))
        return np.array([positions[key] for key in sorted(positions)], np.int64)
    rows = keys.padded()
    if keys.width is None:  # Of two keys that differ only in trailing zeros, the shorter is less.
        rows = np.hstack((rows, keys.lengths.astype(">u4").view(np.uint8).reshape(-1, 4)))
    order = stable_order(rows)
    ordered = rows.view(f"S{rows.shape[1]}")[:, 0].take(order)
    last: I64 = order[np.r_[ordered[1:] != ordered[:-1], True]]
    return last
