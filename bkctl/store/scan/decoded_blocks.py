"""Decode blocks read from a store's SST files into records with their sequence numbers."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, chain

import numpy as np
from msgspec import Struct

from bkctl.codec.stored_blocks import DECOMPRESSED, StoredBlock, StoredBlocks
from bkctl.errors import BkctlError
from bkctl.sst.read.batch_decoder import Columns, decode_blocks, row_counts
from bkctl.sst.read.compressed_blocks import PackedBlocks, unpack
from bkctl.sst.read.key_expansion import Suffixes
from bkctl.sst.read.uncompressed_blocks import PlainBlocks

KIND_BITS = 8
_KIND_MASK = 0xFF
# Sequence number 0, a value.
_PLAIN_TRAILER = 1
# Smaller blocks would compress worse than the blocks that a writer encodes itself.
_MIN_REUSED_BLOCK_SIZE = 24 << 10


class UnreadableError(BkctlError):
    """Raised when bkctl cannot read SST files directly, so that the caller uses RocksDB instead."""


class FileBlocks(Struct, frozen=True):
    """Data blocks read from one SST file.

    `sequence` is the sequence number of all their records, or None if each record has its own.
    `for_reuse` says that an SST writer should get the blocks with their records.
    """

    blocks: PackedBlocks
    sequence: int | None
    for_reuse: bool = False

    def __len__(self) -> int:
        return len(self.blocks)

    @property
    def size(self) -> int:
        """The total uncompressed size of the blocks in bytes."""
        return sum(self.blocks.sizes)

    def first(self, count: int) -> FileBlocks:
        """Return the first `count` blocks."""
        return FileBlocks(self.blocks.first(count), self.sequence, self.for_reuse)


def uncompressed_block_sizes(file_blocks: Sequence[FileBlocks]) -> list[int]:
    """Return the uncompressed size of each data block in a list of blocks read from SST files."""
    return [size for group in file_blocks for size in group.blocks.sizes]


def records(
    file_blocks: Sequence[FileBlocks],
    wanted: Suffixes | None = None,
    room: PlainBlocks | None = None,
    most: int | None = None,
) -> Columns:
    """Decompress and decode data blocks from one or more SST files into one record batch.

    - `file_blocks`: the compressed blocks, grouped by file.
    - `wanted`: a filter on MVCC timestamps. Records that do not match may be omitted.
    - `room`: the buffer to decompress into. By default a new one is allocated.
    - `most`: the maximum number of records. TooManyError is raised if there are more.

    Raise CorruptionError for an invalid block, and UnreadableError for data that only RocksDB can
    read.
    """
    blocks = room or PlainBlocks.empty(uncompressed_block_sizes(file_blocks))
    unpack([group.blocks for group in file_blocks], blocks)
    columns = decode_blocks(blocks, wanted, most)
    if wanted is None:
        # Do this before adding the sequence numbers of ingested files, which the blocks do not
        # contain.
        columns.values.blocks = _stored_blocks(columns, file_blocks, blocks)
    if any(group.sequence is not None for group in file_blocks):
        _add_sequences(columns, file_blocks, blocks)
    return columns


def _add_sequences(
    columns: Columns, file_blocks: Sequence[FileBlocks], blocks: PlainBlocks
) -> None:
    """Give the records of ingested files the sequence number of their file."""
    ends = list(accumulate((group.size for group in file_blocks), initial=blocks.start))[1:]
    stops = columns.values.starts.searchsorted(ends).tolist()
    for group, start, stop in zip(file_blocks, [0, *stops], stops, strict=False):
        if group.sequence is None:
            continue
        trailers = columns.trailers[start:stop]
        if int(trailers.max(initial=0)) > _KIND_MASK:
            raise UnreadableError(
                "cannot read the SST file directly: the records of an ingested SST file have "
                "their own sequence numbers instead of one for the entire file, which bkctl's "
                "built-in reader does not support"
            )
        trailers |= np.uint64(group.sequence) << np.uint64(KIND_BITS)


def _stored_blocks(
    columns: Columns, file_blocks: Sequence[FileBlocks], blocks: PlainBlocks
) -> StoredBlocks | None:
    """Return the blocks that a backup's SST file can include without re-encoding them, or None.

    A block qualifies if it holds only Put records with sequence number 0. It is returned as stored
    if the reader has tagged it with its codec, and otherwise decompressed. The arguments are the
    same data in three forms: decoded (`columns`), compressed (`file_blocks`) and decompressed
    (`blocks`).
    """
    if not any(group.for_reuse for group in file_blocks):
        return None
    is_plain = columns.trailers == _PLAIN_TRAILER
    if not is_plain.any():
        return None
    counts = row_counts(columns, blocks)
    firsts = np.cumsum(counts) - counts
    sizes = np.array(blocks.sizes)
    ends = sizes.cumsum() + blocks.start
    is_reusable = np.logical_and.reduceat(is_plain, firsts)
    # The last byte has flags for features that not every reader supports, such as a hash index.
    is_reusable &= blocks.data[ends - 1] == 0
    is_reusable &= np.repeat(
        [group.for_reuse for group in file_blocks], list(map(len, file_blocks))
    )
    stored = list(chain.from_iterable(group.blocks.stored for group in file_blocks))
    is_copied = np.array([bool(block.codec) for block in stored])
    index = np.flatnonzero(is_reusable & (is_copied | (sizes >= _MIN_REUSED_BLOCK_SIZE)))
    buffer = blocks.data.data
    bounds = zip(index.tolist(), (ends - sizes)[index].tolist(), ends[index].tolist(), strict=True)
    kept = [
        stored[number] if stored[number].codec else StoredBlock(DECOMPRESSED, buffer, start, stop)
        for number, start, stop in bounds
    ]
    return StoredBlocks(kept, firsts[index], counts[index]) if kept else None
