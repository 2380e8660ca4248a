"""Blocks that were read of a store's files, and their records, with their sequence numbers."""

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
    """Something that only RocksDB can read, or that it has to judge."""


class Stretch(Struct, frozen=True):
    """Blocks of one file; `sequence` is that of all their records, None where each has its own."""

    blocks: PackedBlocks
    sequence: int | None

    def __len__(self) -> int:
        return len(self.blocks)

    @property
    def size(self) -> int:
        """The plain bytes of all blocks."""
        return sum(self.blocks.sizes)

    def first(self, count: int) -> Stretch:
        """So many of its blocks."""
        return Stretch(self.blocks.first(count), self.sequence)


def sizes_of(stretches: Sequence[Stretch]) -> list[int]:
    """The plain sizes of all their blocks."""
    return [size for stretch in stretches for size in stretch.blocks.sizes]


def records(
    stretches: Sequence[Stretch],
    wanted: Suffixes | None = None,
    room: PlainBlocks | None = None,
    most: int | None = None,
) -> Columns:
    """The records of stretches, in their order; their values lie in `room`, if that is given.

    `wanted` and `most` are those of `decode_blocks`. Raises as that does, and UnreadableError.
    """
    blocks = room or PlainBlocks.empty(sizes_of(stretches))
    unpack([stretch.blocks for stretch in stretches], blocks)
    columns = decode_blocks(blocks, wanted, most)
    if wanted is None:
        # Before they get the sequence numbers that files do not have in them.
        columns.values.blocks = _stored_blocks(columns, stretches, blocks)
    if any(stretch.sequence is not None for stretch in stretches):
        counts = list(map(len, stretches))
        ingested = np.repeat([stretch.sequence is not None for stretch in stretches], counts)
        sequences = np.array([stretch.sequence or 0 for stretch in stretches], np.uint64)
        rows = row_counts(columns, blocks)
        if (columns.trailers[np.repeat(ingested, rows)] > _KIND_MASK).any():
            raise UnreadableError("an ingested file's records have sequence numbers")
        trailers = np.repeat(sequences << np.uint64(KIND_BITS), counts)
        columns.trailers |= np.repeat(trailers, rows)
    return columns


def _stored_blocks(
    columns: Columns, stretches: Sequence[Stretch], blocks: PlainBlocks
) -> StoredBlocks | None:
    """The blocks that a file made to be ingested may have: of values with sequence number 0."""
    if not any(stretch.blocks.stored[0].codec for stretch in stretches):
        return None
    stored = [block for stretch in stretches for block in stretch.blocks.stored]
    counts = row_counts(columns, blocks)
    firsts = np.cumsum(counts) - counts
    serves = np.logical_and.reduceat(columns.trailers == _PLAIN_TRAILER, firsts)
    # The last byte has marks of what not every reader knows, as a hash index.
    serves &= blocks.data[np.cumsum(blocks.sizes) + (blocks.start - 1)] == 0
    index = [number for number in np.flatnonzero(serves).tolist() if stored[number].codec]
    kept = [stored[number] for number in index]
    return StoredBlocks(kept, firsts[index], counts[index]) if kept else None
