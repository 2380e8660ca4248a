"""Read the records of a large MANIFEST or WAL file in chunks, with NumPy.

Only ordinary, valid records are read. The caller continues with `bkctl.codec.log.read_log` at the
first other one: a compressed or recycled file, padding, a very large record, or corruption.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from fastcrc.crc32 import iscsi
from msgspec import Struct
from numpy.typing import NDArray

from bkctl.codec.crc32c import MASK_DELTA
from bkctl.codec.log import BLOCK_SIZE, FIRST, FULL, HEADER_SIZE, LAST, MIDDLE
from bkctl.sst.format.file_reader import SstSource

PADDING = bytes(16)
"""Follows the data of a chunk, so that a number can be loaded at any offset."""

Offsets = NDArray[np.int64]


class RecordChunk(Struct, frozen=True):
    """Consecutive records of a MANIFEST or WAL file.

    Record `i` is `data[starts[i]:ends[i]]`, and ends at the offset `file_ends[i]` in the file.
    """

    data: bytes
    starts: Offsets
    ends: Offsets
    file_ends: Offsets


def ordinary_records(file: SstSource, offset: int, chunk_size: int) -> Iterator[RecordChunk]:
    """Yield chunks of checksum-verified records from a MANIFEST or WAL file, from `offset` on.

    Stop at the first corrupt or unusual record, which the caller must read with `read_log`.
    """
    while offset < file.size:
        base = offset - offset % BLOCK_SIZE
        chunk = _leading_records(file.read_at(base, chunk_size), base, offset - base)
        if chunk is None:
            return
        yield chunk
        offset = int(chunk.file_ends[-1])


def slices(data: bytes, starts: Offsets, ends: Offsets) -> Iterator[bytes]:
    """Yield `data[starts[i]:ends[i]]` for each `i`."""
    return map(data.__getitem__, map(slice, starts.tolist(), ends.tolist()))


def at_every_offset(data: bytes, kind: str) -> NDArray[np.int64]:
    """Return an array whose element `i` is the integer of NumPy type `kind` at `data[i:]`."""
    count = len(data) - np.dtype(kind).itemsize + 1
    numbers: NDArray[np.int64] = np.ndarray((count,), kind, data, strides=(1,))
    return numbers


def _leading_records(blocks: bytes, base: int, skipped: int) -> RecordChunk | None:
    """Parse and verify MANIFEST or WAL records, up to the first corrupt or unusual record.

    `blocks` are the file's bytes from the offset `base` on, and the first record starts at
    `blocks[skipped]`. Return None if not even that record can be parsed here.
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
    covered = slices(blocks, heads + HEADER_SIZE - 1, ends)
    checksums = np.fromiter(map(iscsi, covered), np.int64, len(heads))
    masked = ((checksums >> 15 | checksums << 17) + MASK_DELTA) & 0xFFFFFFFF
    is_valid &= masked == at_every_offset(blocks, "<u4")[heads]
    lasts = np.flatnonzero(finishes[: leading(is_valid)])
    firsts = np.flatnonzero(begins)[: len(lasts)]
    # Removing the headers inside the records makes each record contiguous.
    inner = heads[~begins].tolist()
    view = memoryview(blocks)
    pieces = zip([0, *(head + HEADER_SIZE for head in inner)], [*inner, len(blocks)], strict=True)
    data = b"".join([*(view[start:end] for start, end in pieces), PADDING])
    removed = HEADER_SIZE * np.cumsum(~begins)
    starts, stops = (heads + HEADER_SIZE - removed)[firsts], (ends - removed)[lasts]
    return RecordChunk(data, starts, stops, base + ends[lasts]) if len(lasts) else None


def leading(is_true: NDArray[np.bool_]) -> int:
    """Return the number of true values before the first false one."""
    return len(is_true) if is_true.all() else int(is_true.argmin())


def _fragment_heads(blocks: bytes, skipped: int) -> Offsets:
    """Return the sorted offsets of the record fragment headers in MANIFEST or WAL `blocks`.

    The first header is at the offset `skipped`. All 32 KiB blocks are walked at once.
    """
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
