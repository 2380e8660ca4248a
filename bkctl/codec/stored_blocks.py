"""Blocks of a file as it has them, kept beside the records that were read out of them.

Whoever writes all records of such a block again, and nothing between them, can take it over. So
what is known here follows the records wherever they go: into slices, among others, or nowhere.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
from msgspec import Struct

_I64 = npt.NDArray[np.int64]


class StoredBlock(Struct, frozen=True, gc=False):
    """A data block with its compression type, and its crc32c, as files of format 2 to 5 have it.

    It lies at `[start, stop)` of a `buffer`, mostly with those around it. `codec` is the
    compression that its file was made with, by RocksDB's name for it. The block may be uncompressed
    for all that: where the codec was of no use.
    """

    codec: str
    buffer: memoryview
    start: int
    stop: int

    @property
    def view(self) -> memoryview:
        """Its bytes."""
        return self.buffer[self.start : self.stop]


class StoredBlocks(Struct, frozen=True):
    """Blocks in the order of their records, which are rows of a column.

    Block `i` has `counts[i]` records, from row `firsts[i]` on. The first block may begin before the
    column does (its row is below 0 then), the last one go on behind it: a column is cut anywhere.
    A block that lacks, or has others among, any of the rows that are inside is not here.
    """

    blocks: Sequence[StoredBlock]
    firsts: _I64
    counts: _I64

    def slice(self, start: int, stop: int) -> StoredBlocks | None:
        """Those with records in rows `[start, stop)`, as rows of a column of these."""
        first = int(np.searchsorted(self.firsts + self.counts, start, side="right"))
        last = int(np.searchsorted(self.firsts, stop))
        if first >= last:
            return None
        firsts = self.firsts[first:last] - start
        return StoredBlocks(self.blocks[first:last], firsts, self.counts[first:last])

    def thinned(self, index: _I64, total: int) -> StoredBlocks | None:
        """Those left whole where only the rows at ascending positions of `total` ones stay."""
        inside: _I64 = np.maximum(self.firsts, 0)
        ends = np.minimum(self.firsts + self.counts, total)
        firsts: _I64 = np.searchsorted(index, inside)
        is_whole = np.searchsorted(index, ends) - firsts == ends - inside
        return self._those(is_whole, firsts - (inside - self.firsts))

    def spread(self, places: _I64) -> StoredBlocks | None:
        """Those left whole where others come among the rows: row `i` gets to `places[i]`.

        Of one that is cut, nobody knows whether others come next to what is here: it is left out.
        Blocks may change places, too, where the rows were those of several runs.
        """
        ends = self.firsts + self.counts
        is_whole = (self.firsts >= 0) & (ends <= len(places))
        firsts = places[np.where(is_whole, self.firsts, 0)]
        lasts = places[np.where(is_whole, ends - 1, 0)]
        spread = self._those(is_whole & (lasts - firsts == self.counts - 1), firsts)
        return None if spread is None else _in_order(spread.blocks, spread.firsts, spread.counts)

    def _those(self, chosen: npt.NDArray[np.bool_], firsts: _I64) -> StoredBlocks | None:
        """The chosen ones, which begin at other rows now."""
        if chosen.all():
            return StoredBlocks(self.blocks, firsts, self.counts)
        index = np.flatnonzero(chosen)
        if not len(index):
            return None
        blocks = [self.blocks[i] for i in index.tolist()]
        return StoredBlocks(blocks, firsts[index], self.counts[index])


def together(parts: Sequence[StoredBlocks | None]) -> StoredBlocks | None:
    """The blocks of one column, given in parts, in their order."""
    there = [part for part in parts if part is not None]
    if len(there) < 2:
        return there[0] if there else None
    firsts = np.concatenate([part.firsts for part in there])
    counts = np.concatenate([part.counts for part in there])
    return _in_order([block for part in there for block in part.blocks], firsts, counts)


def _in_order(blocks: Sequence[StoredBlock], firsts: _I64, counts: _I64) -> StoredBlocks:
    """The blocks in the order of their records."""
    if (firsts[1:] > firsts[:-1]).all():
        return StoredBlocks(blocks, firsts, counts)
    order = np.argsort(firsts)
    return StoredBlocks([blocks[i] for i in order.tolist()], firsts[order], counts[order])
