"""Decode blocks read from a store's SST files into records with their sequence numbers."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from bkctl.codec.stored_blocks import StoredBlocks
from bkctl.errors import BkctlError
from bkctl.sst.read.batch_decoder import Columns, decode_blocks, row_counts
from bkctl.sst.read.compressed_blocks import PackedBlocks, unpack
from bkctl.sst.read.key_expansion import Suffixes
from bkctl.sst.read.uncompressed_blocks import PlainBlocks

KIND_BITS = 8
_KIND_MASK = 0xFF
# Sequence number 0, a value.
_PLAIN_TRAILER = 1


class UnreadableError(BkctlError):
    """Raised when bkctl cannot read SST files directly, so that the caller uses RocksDB instead."""


class FileBlocks(Struct, frozen=True):
    """Data blocks read from one SST file.

    `sequence` is the sequence number of all their records, or None if each record has its own.
    """

    blocks: PackedBlocks
    sequence: int | None

    def __len__(self) -> int:
        return len(self.blocks)

    @property
    def size(self) -> int:
        """The total uncompressed size of the blocks in bytes."""
        return sum(self.blocks.sizes)

    def first(self, count: int) -> FileBlocks:
        """Return the first `count` blocks."""
        return FileBlocks(self.blocks.first(count), self.sequence)


def uncompressed_block_sizes(stretches: Sequence[FileBlocks]) -> list[int]:
    """Return the uncompressed size of each data block in a list of blocks read from SST files."""
    return [size for stretch in stretches for size in stretch.blocks.sizes]


def records(
    stretches: Sequence[FileBlocks],
    wanted: Suffixes | None = None,
    room: PlainBlocks | None = None,
    most: int | None = None,
) -> Columns:
    """Decompress and decode data blocks from one or more SST files into one record batch.

    The blocks are decompressed into `room`, if given. Records whose key does not match the filter
    `wanted` may be omitted. Raise TooManyError if there are more than `most` records,
    CorruptionError for an invalid block, and UnreadableError for data that only RocksDB can read.
    """
    blocks = room or PlainBlocks.empty(uncompressed_block_sizes(stretches))
    unpack([stretch.blocks for stretch in stretches], blocks)
    columns = decode_blocks(blocks, wanted, most)
    if wanted is None:
        # Do this before adding the sequence numbers of ingested files, which the blocks do not
        # contain.
        columns.values.blocks = _stored_blocks(columns, stretches, blocks)
    if any(stretch.sequence is not None for stretch in stretches):
        counts = list(map(len, stretches))
        ingested = np.repeat([stretch.sequence is not None for stretch in stretches], counts)
        sequences = np.array([stretch.sequence or 0 for stretch in stretches], np.uint64)
        rows = row_counts(columns, blocks)
        if (columns.trailers[np.repeat(ingested, rows)] > _KIND_MASK).any():
            raise UnreadableError(
                "cannot read the SST file directly: the records of an ingested SST file have "
                "their own sequence numbers"
            )
        trailers = np.repeat(sequences << np.uint64(KIND_BITS), counts)
        columns.trailers |= np.repeat(trailers, rows)
    return columns


def _stored_blocks(
    columns: Columns, stretches: Sequence[FileBlocks], blocks: PlainBlocks
) -> StoredBlocks | None:
    """Return the compressed blocks that can be copied unchanged into a backup's SST file.

    A block qualifies if all its records are values with sequence number 0. Return None if no block
    does.
    """
    if not any(stretch.blocks.stored[0].codec for stretch in stretches):
        return None
    stored = [block for stretch in stretches for block in stretch.blocks.stored]
    counts = row_counts(columns, blocks)
    firsts = np.cumsum(counts) - counts
    is_reusable = np.logical_and.reduceat(columns.trailers == _PLAIN_TRAILER, firsts)
    # The last byte has flags for features that not every reader supports, such as a hash index.
    is_reusable &= blocks.data[np.cumsum(blocks.sizes) + (blocks.start - 1)] == 0
    index = [number for number in np.flatnonzero(is_reusable).tolist() if stored[number].codec]
    kept = [stored[number] for number in index]
    return StoredBlocks(kept, firsts[index], counts[index]) if kept else None
