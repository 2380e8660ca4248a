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
        counts = list(map(len, file_blocks))
        ingested = np.repeat([group.sequence is not None for group in file_blocks], counts)
        sequences = np.array([group.sequence or 0 for group in file_blocks], np.uint64)
        rows = row_counts(columns, blocks)
        if (columns.trailers[np.repeat(ingested, rows)] > _KIND_MASK).any():
            raise UnreadableError(
                "cannot read the SST file directly: the records of an ingested SST file have "
                "their own sequence numbers instead of one for the entire file, which bkctl's "
                "built-in reader does not support"
            )
        trailers = np.repeat(sequences << np.uint64(KIND_BITS), counts)
        columns.trailers |= np.repeat(trailers, rows)
    return columns


def _stored_blocks(
    columns: Columns, file_blocks: Sequence[FileBlocks], blocks: PlainBlocks
) -> StoredBlocks | None:
    """Return the compressed blocks that can be copied unchanged into a backup's SST file, or None.

    A block can be copied if it holds only Put records with sequence number 0. The arguments are the
    same data in three forms: decoded (`columns`), compressed (`file_blocks`) and decompressed
    (`blocks`).
    """
    if not any(group.blocks.stored[0].codec for group in file_blocks):
        return None
    stored = [block for group in file_blocks for block in group.blocks.stored]
    counts = row_counts(columns, blocks)
    firsts = np.cumsum(counts) - counts
    is_reusable = np.logical_and.reduceat(columns.trailers == _PLAIN_TRAILER, firsts)
    # The last byte has flags for features that not every reader supports, such as a hash index.
    is_reusable &= blocks.data[np.cumsum(blocks.sizes) + (blocks.start - 1)] == 0
    index = [number for number in np.flatnonzero(is_reusable).tolist() if stored[number].codec]
    kept = [stored[number] for number in index]
    return StoredBlocks(kept, firsts[index], counts[index]) if kept else None
