"""Track the encoded SST data blocks from which a batch of records was read.

A writer that outputs all records of a block, with no others between them, can copy the block
without re-encoding it. The block positions are therefore updated whenever the records are sliced,
filtered or merged.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
from msgspec import Struct

_I64 = npt.NDArray[np.int64]


class StoredBlock(Struct, frozen=True, gc=False):
    """One data block of an SST file, exactly as it is stored on disk.

    A writer can copy these bytes to a new SST file without re-encoding them. They include the
    compression type and the CRC-32C, as in SST format versions 2 to 5.

      codec        RocksDB's name for the file's compression; the block itself may be uncompressed
                   if compression did not make it smaller
      buffer       bytes from the file, usually shared with adjacent blocks
      start, stop  the block's byte range in `buffer`
    """

    codec: str
    buffer: memoryview
    start: int
    stop: int

    @property
    def view(self) -> memoryview:
        """The block's bytes, without copying."""
        return self.buffer[self.start : self.stop]


class StoredBlocks(Struct, frozen=True):
    """The encoded SST data blocks from which a batch of key-value records was read.

    They are kept so that a writer can copy unchanged blocks instead of encoding their records
    again.

      blocks  the blocks, in record order
      firsts  for each block, the position of its first record in the batch
      counts  for each block, its number of records

    A batch can be cut anywhere, so the first block may start before the batch (at a negative
    position) and the last may end after it. A block is omitted if any of its records within the
    batch was removed, or if other records were inserted among them.
    """

    blocks: Sequence[StoredBlock]
    firsts: _I64
    counts: _I64

    def slice(self, start: int, stop: int) -> StoredBlocks | None:
        """Return the SST blocks that contain any of the batch's records `[start, stop)`.

        Record positions in the result are relative to `start`. Returns None if there is no such
        block.
        """
        first = int(np.searchsorted(self.firsts + self.counts, start, side="right"))
        last = int(np.searchsorted(self.firsts, stop))
        if first >= last:
            return None
        firsts = self.firsts[first:last] - start
        return StoredBlocks(self.blocks[first:last], firsts, self.counts[first:last])

    def thinned(self, index: _I64, total: int) -> StoredBlocks | None:
        """Return the SST blocks that lose no record when the record batch is filtered.

        `index` holds the ascending positions of the records that are kept, and `total` is the
        number of records before filtering. Returns None if every block loses a record.
        """
        inside: _I64 = np.maximum(self.firsts, 0)
        ends = np.minimum(self.firsts + self.counts, total)
        firsts: _I64 = np.searchsorted(index, inside)
        is_intact = np.searchsorted(index, ends) - firsts == ends - inside
        return self._select(is_intact, firsts - (inside - self.firsts))

    def spread(self, places: _I64) -> StoredBlocks | None:
        """Update the positions of the SST blocks after their records are merged with other records.

        `places[i]` is the position of record `i` after the merge. The result has only the blocks
        whose records are still adjacent, or is None if there are none. A block that is only partly
        in this batch is omitted too, because other records might be merged into the rest of it.
        """
        ends = self.firsts + self.counts
        is_inside = (self.firsts >= 0) & (ends <= len(places))
        firsts = places[np.where(is_inside, self.firsts, 0)]
        lasts = places[np.where(is_inside, ends - 1, 0)]
        spread = self._select(is_inside & (lasts - firsts == self.counts - 1), firsts)
        return None if spread is None else _in_order(spread.blocks, spread.firsts, spread.counts)

    def _select(self, chosen: npt.NDArray[np.bool_], firsts: _I64) -> StoredBlocks | None:
        """Return the blocks for which `chosen` is true, or None if there are none.

        `firsts` holds the new position of each block's first record.
        """
        if chosen.all():
            return StoredBlocks(self.blocks, firsts, self.counts)
        index = np.flatnonzero(chosen)
        if not len(index):
            return None
        blocks = [self.blocks[i] for i in index.tolist()]
        return StoredBlocks(blocks, firsts[index], self.counts[index])


def combine_blocks(parts: Sequence[StoredBlocks | None]) -> StoredBlocks | None:
    """Merge several lists of SST blocks of one record batch into one list, in record order.

    Returns None if every list is None.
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
