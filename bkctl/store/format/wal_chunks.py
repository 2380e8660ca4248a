"""Read the write batches of a large WAL file in chunks, with NumPy.

The result and the errors are those of `wal_reader.located_batches`, which takes over at the first
record that is not an ordinary, valid one: a compressed or recycled file, padding, or corruption.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from msgspec import Struct

from bkctl.codec.log import BLOCK_SIZE, BrokenLogError
from bkctl.sst.format.file_reader import SstSource
from bkctl.store.format.record_chunks import (
    PADDING,
    Offsets,
    at_every_offset,
    leading,
    ordinary_records,
)
from bkctl.store.format.wal_reader import (
    BATCH_HEADER_SIZE,
    MAX_SEQUENCE,
    WalProgress,
    located_batches,
)

CHUNK_SIZE = 480 * BLOCK_SIZE
"""Large enough that many batches share the steps of `wal_writes`, but reused by the allocator."""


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


def read_chunks(file: SstSource, number: int) -> Iterator[WalChunk]:
    """Yield the write batches of the WAL file `number`, with their checksums verified.

    Raise BrokenLogError at a corrupt or truncated record, after all batches before it. The last
    chunk may have no batches.
    """
    offset = 0
    for records in ordinary_records(file, 0, CHUNK_SIZE):
        starts, ends = records.starts, records.ends
        sequences = at_every_offset(records.data, "<u8")[starts]
        count = leading((ends - starts >= BATCH_HEADER_SIZE) & (sequences <= MAX_SEQUENCE))
        if count:
            offset = int(records.file_ends[count - 1])
            yield WalChunk(records.data, starts[:count], ends[:count], offset)
        if count < len(starts):
            break
    yield from _remaining_batches(file, number, offset)


def summarized_chunks(file: SstSource, number: int, progress: WalProgress) -> Iterator[WalChunk]:
    """Yield the chunks of a WAL file that have batches, up to any corruption.

    The file's sequence numbers and any corruption are recorded in `progress`.
    """
    try:
        for chunk in read_chunks(file, number):
            progress.reach(chunk.file_end)
            if len(chunk.starts):
                sequences = chunk.sequences
                ends = sequences + chunk.counts
                progress.note(int(sequences[0]), int(ends[-1]), int(ends.max()) - 1)
                yield chunk
    except BrokenLogError as e:
        progress.stop(e, file, number)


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
