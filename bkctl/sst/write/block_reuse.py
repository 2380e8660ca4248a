"""Find blocks of a source SST file that a new file can include without re-encoding them.

A block qualifies if all its records are written consecutively. Records arrive in batches that are
split anywhere, so a block's records may span several batches.

    batches  |......|..............|...|..........|
    blocks       |xxxxx|xxxxx|   |xxxxx|     |xxxx     the rest may come with the next batch
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from bkctl.codec.stored_blocks import DECOMPRESSED, StoredBlock
from bkctl.codec.strings import ByteStrings


class BlockRows(Struct):
    """A batch of keys and values that is waiting to be written to an SST file."""

    keys: ByteStrings
    values: ByteStrings

    def __len__(self) -> int:
        return len(self.keys)

    def slice(self, start: int, stop: int) -> BlockRows:
        """Return the records at positions `[start, stop)`."""
        return BlockRows(self.keys.slice(start, stop), self.values.slice(start, stop))


ReusableBlock = tuple[int, int, bytes, StoredBlock]
"""A reusable block: its record range `[first, stop)` across all batches, last key, and bytes."""


def find_reusable_blocks(
    pieces: Sequence[BlockRows], codec: str
) -> tuple[list[ReusableBlock], int]:
    """Find the blocks that can be copied from the source SST files into a new SST file.

    `pieces` are the batches of records to write. A source block can be copied if it is compressed
    with `codec` or decompressed, and all its records appear consecutively in `pieces`. None can if
    `codec` is empty.

    Return those blocks and the number of records that can be written now. The remaining records are
    the beginning of a source block whose end has not arrived yet.
    """
    found: list[ReusableBlock] = []
    start, incomplete = 0, None
    codecs = (codec, DECOMPRESSED) if codec else ()
    for piece in pieces:
        end, continuing = start + len(piece), None
        ended: list[tuple[int, int, StoredBlock]] = []
        stored = piece.values.blocks
        if stored is not None:
            firsts = stored.firsts + start
            places = firsts.tolist(), (firsts + stored.counts).tolist()
            for block, first, stop in zip(stored.blocks, *places, strict=True):
                # If its first records are at the expected distance, no other record came in
                # between.
                if block.codec not in codecs or (first < start and (block, first) != incomplete):
                    continue
                if stop > end:
                    continuing = block, first
                else:
                    ended.append((first, stop, block))
        if ended:
            last_rows = np.array([stop for _, stop, _ in ended]) - (start + 1)
            last_keys = piece.keys.take(last_rows).tolist()
            for (first, stop, block), key in zip(ended, last_keys, strict=True):
                found.append((first, stop, key, block))
        start, incomplete = end, continuing
    return found, start if incomplete is None else incomplete[1]


def from_row(pieces: Sequence[BlockRows], row: int) -> list[BlockRows]:
    """Return the record batches `pieces` without their first `row` records in total."""
    kept: list[BlockRows] = []
    start = sum(map(len, pieces))
    for piece in reversed(pieces):
        if start <= row:
            break
        start -= len(piece)
        kept.append(piece.slice(row - start, len(piece)) if start < row else piece)
    return kept[::-1]
