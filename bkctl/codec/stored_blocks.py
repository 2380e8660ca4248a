"""Track the encoded SST data blocks from which a batch of records was read.

A writer that outputs all records of a block, with no others between them, can copy the block
without re-encoding it, and compresses it again only if it needs another codec. The block positions
are therefore updated whenever the records are sliced, filtered or merged.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
from msgspec import Struct

_I64 = npt.NDArray[np.int64]

DECOMPRESSED = "decompressed"
"""The `codec` of a StoredBlock that holds a decompressed block without its trailer."""


class StoredBlock(Struct, frozen=True, gc=False):
    """One data block of an SST file, as it is stored on disk or decompressed.

    A writer can copy these bytes to a new SST file without re-encoding them. They include the
    compression type and the CRC-32C, as in SST format versions 2 to 5.

      codec        RocksDB's name for the file's compression; the block itself may be uncompressed
                   if compression did not make it smaller. With DECOMPRESSED, the writer must
                   compress the bytes and add the trailer.
      buffer       bytes from the file, usually shared with adjacent blocks
      start, stop  the block's byte range in `buffer`
    """

    codec: str
    buffer: memoryview
    start: int
    stop: int

    @property
    def view(self) -> memoryview:
        """Return the on-disk bytes of this SST block, without copying them."""
        return self.buffer[self.start : self.stop]


class StoredBlocks(Struct, frozen=True):
    """The on-disk SST data blocks from which a batch of key-value records was read.

    An SST writer can copy these blocks to its output instead of encoding their records again.
      blocks  the SST blocks, in the order of their records
      firsts  for each block, the index in the batch of the block's first record
      counts  for each block, its number of records

    A batch may begin or end in the middle of a block, so `firsts[0]` can be negative. A block is
    not listed if the batch has since lost one of the block's records, or gained a record between
    them.
    """

    blocks: Sequence[StoredBlock]
    firsts: _I64
    counts: _I64

    def slice(self, start: int, stop: int) -> StoredBlocks | None:
        """Return the SST blocks for the sub-batch `records[start:stop]`, or None if it has none.

        A block is included if any of its records is in the sub-batch. The result counts record
        indices from `start`.
        """
        first = int(np.searchsorted(self.firsts + self.counts, start, side="right"))
        last = int(np.searchsorted(self.firsts, stop))
        if first >= last:
            return None
        firsts = self.firsts[first:last] - start
        return StoredBlocks(self.blocks[first:last], firsts, self.counts[first:last])

    def thinned(self, index: _I64, total: int) -> StoredBlocks | None:
        """Return the SST blocks that can still be copied after records are dropped from the batch.

        These are the blocks that lose no record; the result is None if there are none. The batch
        had `total` records, and `index` lists the indices of the remaining ones in ascending order.
        """
        inside: _I64 = np.maximum(self.firsts, 0)
        ends = np.minimum(self.firsts + self.counts, total)
        firsts: _I64 = np.searchsorted(index, inside)
        is_intact = np.searchsorted(index, ends) - firsts == ends - inside
        return self._select(is_intact, firsts - (inside - self.firsts))

    def spread(self, places: _I64) -> StoredBlocks | None:
        """Return the SST blocks that can still be copied after this batch is merged with another.

        `places[i]` is the index of this batch's record `i` in the merged batch. A block can be
        copied if all its records are in this batch and no other record lands between them. Returns
        None if there is no such block.
        """
        # A block that is only partly in this batch is dropped, because other records might be
        # merged into the rest of it.
        ends = self.firsts + self.counts
        is_inside = (self.firsts >= 0) & (ends <= len(places))
        firsts = places[np.where(is_inside, self.firsts, 0)]
        lasts = places[np.where(is_inside, ends - 1, 0)]
        spread = self._select(is_inside & (lasts - firsts == self.counts - 1), firsts)
        return None if spread is None else _in_order(spread.blocks, spread.firsts, spread.counts)

    def compressed(self) -> StoredBlocks | None:
        """Return only the SST blocks that are still in their on-disk form, or None if none is."""
        chosen = np.array([block.codec != DECOMPRESSED for block in self.blocks])
        return self._select(chosen, self.firsts)

    def _select(self, chosen: npt.NDArray[np.bool_], firsts: _I64) -> StoredBlocks | None:
        """Keep each SST block `i` for which `chosen[i]` is true; return None if none is left.

        `firsts[i]` becomes the index of block `i`'s first record in the batch of records.
        """
        if chosen.all():
            return StoredBlocks(self.blocks, firsts, self.counts)
        index = np.flatnonzero(chosen)
        if not len(index):
            return None
        blocks = [self.blocks[i] for i in index.tolist()]
        return StoredBlocks(blocks, firsts[index], self.counts[index])


def combine_blocks(parts: Sequence[StoredBlocks | None]) -> StoredBlocks | None:
    """Combine several StoredBlocks that describe different records of the same batch into one.

    The SST blocks in the result are sorted by their first record. Entries of `parts` that are None
    are skipped, and the result is None if nothing remains.
    """
    present = [part for part in parts if part is not None]
    if len(present) < 2:
        return present[0] if present else None
    firsts = np.concatenate([part.firsts for part in present])
    counts = np.concatenate([part.counts for part in present])
    return _in_order([block for part in present for block in part.blocks], firsts, counts)


def _in_order(blocks: Sequence[StoredBlock], firsts: _I64, counts: _I64) -> StoredBlocks:
    if (firsts[1:] > firsts[:-1]).all():
        return StoredBlocks(blocks, firsts, counts)
    order = np.argsort(firsts)
    return StoredBlocks([blocks[i] for i in order.tolist()], firsts[order], counts[order])
