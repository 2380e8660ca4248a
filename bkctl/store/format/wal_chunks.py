"""Read the write batches of a large WAL file in chunks, with NumPy.

The result and the errors are those of `wal_reader.located_batches`, which takes over at the first
record that is not an ordinary, valid one: a compressed or recycled file, padding, or corruption.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from fastcrc.crc32 import iscsi
from msgspec import Struct
from numpy.typing import NDArray

from bkctl.codec.crc32c import MASK_DELTA
from bkctl.codec.log import BLOCK_SIZE, FIRST, FULL, HEADER_SIZE, LAST, MIDDLE, BrokenLogError
from bkctl.sst.format.file_reader import SstSource
from bkctl.store.format.wal_reader import BATCH_HEADER_SIZE, MAX_SEQUENCE, located_batches

CHUNK_SIZE = 256 * BLOCK_SIZE
PADDING = bytes(16)
"""Follows the data of a chunk, so that a number can be loaded at any offset."""

Offsets = NDArray[np.int64]


class WalChunk(Struct, frozen=True):
    """Consecutive write batches, each at `data[starts[i]:ends[i]]`.

    `file_end` is the offset in the WAL file at which the last of them ends.
    """

    data: bytes
    starts: Offsets
    ends: Offsets
    file_end: int

    @property
    def sequences(self) -> Offsets:
        """The first sequence number of each batch."""
        return np.asarray(at_every_offset(self.data, "<i8")[self.starts], np.int64)

    @property
    def counts(self) -> Offsets:
        """The number of writes in each batch, according to its header."""
        return np.asarray(at_every_offset(self.data, "<u4")[self.starts + 8], np.int64)


def at_every_offset(data: bytes, kind: str) -> NDArray[np.int64]:
    """Return an array whose element `i` is the integer of NumPy type `kind` at `data[i:]`."""
    count = len(data) - np.dtype(kind).itemsize + 1
    return np.ndarray((count,), kind, data, strides=(1,))


def read_chunks(file: SstSource, number: int) -> Iterator[WalChunk]:
    """Yield the write batches of the WAL file `number`, with their checksums verified.

    Raise BrokenLogError at a corrupt or truncated record, after all batches before it. The last
    chunk may have no batches.
    """
    offset = 0
    while offset < file.size:
        base = offset - offset % BLOCK_SIZE
        chunk = _ordinary_batches(file.read_at(base, CHUNK_SIZE), base, offset - base)
        if chunk is None:
            break
        yield chunk
        offset = chunk.file_end
    yield from _remaining_batches(file, number, offset)


def _remaining_batches(file: SstSource, number: int, offset: int) -> Iterator[WalChunk]:
    batches: list[bytes] = []
    size = 0
    try:
        for batch, end in located_batches(file, number, offset):
            offset = end
            if batch is not None:
                batches.append(batch)
                size += len(batch)
            if size >= CHUNK_SIZE:
                yield _joined(batches, offset)
                batches, size = [], 0
    except BrokenLogError:
        yield _joined(batches, offset)
        raise
    yield _joined(batches, offset)


def _joined(batches: list[bytes], file_end: int) -> WalChunk:
    lengths = np.fromiter(map(len, batches), np.int64, len(batches))
    ends = np.cumsum(lengths)
    return WalChunk(b"".join((*batches, PADDING)), ends - lengths, ends, file_end)


def _ordinary_batches(blocks: bytes, base: int, skipped: int) -> WalChunk | None:
    """Return the leading ordinary records of `blocks`, which are at offset `base` of the file.

    The first record starts at offset `skipped` of `blocks`. Return None if it is not ordinary.
    """
    if len(blocks) < skipped + HEADER_SIZE:
        return None
    heads = _fragment_heads(blocks, skipped)
    ends = heads + HEADER_SIZE + at_every_offset(blocks, "<u2")[heads + 4]
    kinds = np.frombuffer(blocks, np.uint8)[heads + HEADER_SIZE - 1]
    begins, finishes = (kinds == FULL) | (kinds == FIRST), (kinds == FULL) | (kinds == LAST)
    block_ends = heads - heads % BLOCK_SIZE + BLOCK_SIZE
    is_valid = (begins | finishes | (kinds == MIDDLE)) & (begins == np.r_[True, finishes[:-1]])
    is_valid &= (ends <= np.minimum(block_ends, len(blocks))) & (finishes | (ends == block_ends))
    covered = map(blocks.__getitem__, map(slice, (heads + HEADER_SIZE - 1).tolist(), ends.tolist()))
    checksums = np.fromiter(map(iscsi, covered), np.int64, len(heads))
    masked = ((checksums >> 15 | checksums << 17) + MASK_DELTA) & 0xFFFFFFFF
    is_valid &= masked == at_every_offset(blocks, "<u4")[heads]
    lasts = np.flatnonzero(finishes[: _leading(is_valid)])
    firsts = np.flatnonzero(begins)[: len(lasts)]
    # Removing the headers inside the records makes each batch contiguous.
    inner = heads[~begins].tolist()
    view = memoryview(blocks)
    pieces = zip([0, *(head + HEADER_SIZE for head in inner)], [*inner, len(blocks)], strict=True)
    data = b"".join([*(view[start:end] for start, end in pieces), PADDING])
    removed = HEADER_SIZE * np.cumsum(~begins)
    starts, stops = (heads + HEADER_SIZE - removed)[firsts], (ends - removed)[lasts]
    sequences = at_every_offset(data, "<i8")[starts]
    is_batch = (
        (stops - starts >= BATCH_HEADER_SIZE) & (sequences >= 0) & (sequences <= MAX_SEQUENCE)
    )
    count = _leading(is_batch)
    if not count:
        return None
    return WalChunk(data, starts[:count], stops[:count], base + int(ends[lasts[count - 1]]))


def _leading(is_true: NDArray[np.bool_]) -> int:
    """Return the number of true values before the first false one."""
    return len(is_true) if is_true.all() else int(is_true.argmin())


def _fragment_heads(blocks: bytes, skipped: int) -> Offsets:
    """Return the sorted offsets of the fragment headers, by walking through all blocks at once."""
    lengths = at_every_offset(blocks, "<u2")
    heads = np.arange(0, len(blocks), BLOCK_SIZE)
    limits = np.minimum(heads + BLOCK_SIZE, len(blocks)) - HEADER_SIZE
    heads[0] = skipped
    found = []
    while len(heads):
        has_room = heads <= limits
        heads, limits = heads[has_room], limits[has_room]
        found.append(heads)
        heads = heads + HEADER_SIZE + lengths[heads + 4]
    return np.sort(np.concatenate(found))
