"""Remove the writes of flushed column families from a WAL's batches, with NumPy.

TiKV keeps gigabytes of WAL only because its small `raft` column family is rarely flushed. RocksDB
ignores the other writes in those files, so they need not be copied.

Batches without a gap in their sequence numbers are joined into one. A write's sequence number is
its position in the batch, and is handled in one of two ways:

    kept exactly   each removed write leaves an empty deletion in a flushed column family
    moved up       the remaining writes get the last numbers of the joined batch

Moving up keeps the order of all writes. It also keeps their order relative to ingested SST files,
because RocksDB flushes the keys that such a file overlaps before it gives the file its number.
Some TiKV versions reuse the latest numbers after an ingestion. The numbers are therefore kept
exactly around such a step back, and at the end of a chunk, where one may follow.
`bkctl.store.titan.log_entries` shows the format of the writes.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Iterator
from itertools import chain, pairwise

import numpy as np

from bkctl.codec.varint import encode_uvarint
from bkctl.store.format.record_chunks import Offsets, slices
from bkctl.store.format.wal_chunks import WalChunk
from bkctl.store.format.wal_reader import BATCH_HEADER_SIZE
from bkctl.store.format.wal_writes import words_at, write_families, write_offsets

_HEADER = struct.Struct("<QI")
_BLOB_INDEXES = (16, 17)
_DELETION, _FAMILY_DELETION = b"\0", b"\4"
# RocksDB holds a whole batch in memory.
_JOINED_SIZE = 4 << 20
# Far more than a store writes while it records an ingestion in its MANIFEST.
_EXACT_TAIL = 1 << 20


def unflushed_batches(
    chunk: WalChunk,
    flushed: Collection[int],
    mark_blobs: Callable[[bytes], bytes],
    *,
    keeps_sequences: bool,
) -> Iterator[bytes]:
    """Yield the WAL write batches in `chunk` without the writes to the column families `flushed`.

    With `keeps_sequences`, the remaining writes keep their exact sequence numbers. `mark_blobs`
    rewrites a batch's Titan blob indexes for standard RocksDB, and must keep the batch's length.

    A chunk with an unusual or malformed batch is not filtered, so that RocksDB judges it.
    """
    if not len(chunk.starts):
        return
    data, sequences, counts = chunk.data, chunk.sequences, chunk.counts
    starts = write_offsets(chunk)
    if starts is None:
        yield from map(mark_blobs, slices(data, chunk.starts, chunk.ends))
        return
    # The index of the first write of each batch, and then the number of writes.
    firsts = np.r_[0, np.cumsum(counts)]
    ends = np.empty_like(starts)
    ends[:-1] = starts[1:]
    ends[firsts[1:][counts > 0] - 1] = chunk.ends[counts > 0]
    heads = words_at(np.frombuffer(data, np.uint8), starts)
    is_kept = (~np.isin(np.arange(0x80), list(flushed))).take(write_families(heads))
    tags = heads & 0xFF
    is_blob = is_kept & ((tags == _BLOB_INDEXES[0]) | (tags == _BLOB_INDEXES[1]))
    if is_blob.any():
        data = _with_marked_blobs(data, starts[is_blob], ends[is_blob], mark_blobs)
    has_gap = sequences[1:] != (sequences + counts)[:-1]
    is_in_tail = chunk.ends > chunk.ends[-1] - _EXACT_TAIL
    is_cut = (np.diff(chunk.starts // _JOINED_SIZE) > 0) | (is_in_tail[1:] != is_in_tail[:-1])
    least_from = np.minimum.accumulate(sequences[::-1])[::-1]
    highest_before = np.r_[0, np.maximum.accumulate(sequences + counts)]
    for batch, after in pairwise(
        [0, *(np.flatnonzero(has_gap | is_cut) + 1).tolist(), len(counts)]
    ):
        first, last = int(firsts[batch]), int(firsts[after])
        end = int(sequences[batch]) + last - first
        is_exact = keeps_sequences or after == len(counts) or is_in_tail[batch]
        is_exact = is_exact or least_from[after] < end or highest_before[batch] > sequences[batch]
        filler = _filler(min(flushed)) if flushed and is_exact else b""
        kept = np.flatnonzero(is_kept[first:last])
        count = last - first if filler else len(kept)
        header = _HEADER.pack(end - count, count)
        writes = _kept_writes(data, starts[first:last], ends[first:last], kept, filler)
        yield b"".join(chain([header], writes))


def _filler(family: int) -> bytes:
    """Return a dummy write for the flushed CF `family`, which only uses up a sequence number."""
    return (_FAMILY_DELETION + encode_uvarint(family) if family else _DELETION) + b"\0"


def _kept_writes(
    data: bytes, starts: Offsets, ends: Offsets, kept: Offsets, filler: bytes
) -> Iterator[bytes]:
    """Yield the bytes of the WAL writes at the indexes `kept`, and `filler` for each other write.

    Write `i` is `data[starts[i]:ends[i]]`.
    """
    if not len(kept):
        return iter([filler * len(starts)])
    is_apart = starts[kept[1:]] != ends[kept[:-1]]
    firsts, lasts = kept[np.r_[True, is_apart]], kept[np.r_[is_apart, True]]
    runs = slices(data, starts[firsts], ends[lasts])
    if not filler:
        return runs
    gaps = map(filler.__mul__, (np.r_[firsts[1:], len(starts)] - lasts - 1).tolist())
    return chain([filler * int(firsts[0])], chain.from_iterable(zip(runs, gaps, strict=True)))


def _with_marked_blobs(
    data: bytes, starts: Offsets, ends: Offsets, mark_blobs: Callable[[bytes], bytes]
) -> bytes:
    marked, header = bytearray(data), _HEADER.pack(0, 1)
    for start, end in zip(starts.tolist(), ends.tolist(), strict=True):
        marked[start:end] = mark_blobs(header + data[start:end])[BATCH_HEADER_SIZE:]
    return bytes(marked)
