"""Tells which records, about to be laid out in blocks, make up blocks that can be taken over.

Records come in pieces, which are cut anywhere; a block may have its records in several of them.

    pieces   |......|..............|...|..........|
    blocks       |xxxxx|xxxxx|   |xxxxx|     |xxxx     whose rest may come with the next piece
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from bkctl.codec.stored_blocks import StoredBlock
from bkctl.codec.strings import ByteStrings


class BlockRows(Struct):
    """Records to be written: keys and values."""

    keys: ByteStrings
    values: ByteStrings

    def __len__(self) -> int:
        return len(self.keys)

    def slice(self, start: int, stop: int) -> BlockRows:
        """Records `[start, stop)`."""
        return BlockRows(self.keys.slice(start, stop), self.values.slice(start, stop))


Whole = tuple[int, int, bytes, StoredBlock]
"""A block with all its records, `[first, stop)` of those of all pieces, and the last one's key."""


def whole_blocks(pieces: Sequence[BlockRows], codec: str) -> tuple[list[Whole], int]:
    """The blocks made with `codec` that are whole, and where the one begins that may become so.

    Without such a one that is behind the last record.
    """
    found: list[Whole] = []
    start, begun = 0, None
    for piece in pieces:
        end, going_on = start + len(piece), None
        ended: list[tuple[int, int, StoredBlock]] = []
        stored = piece.values.blocks
        if stored is not None:
            firsts = stored.firsts + start
            places = firsts.tolist(), (firsts + stored.counts).tolist()
            for block, first, stop in zip(stored.blocks, *places, strict=True):
                # Where its first records came at the right distance, nothing came in between.
                if block.codec != codec or (first < start and (block, first) != begun):
                    continue
                if stop > end:
                    going_on = block, first
                else:
                    ended.append((first, stop, block))
        if ended:
            last_rows = np.array([stop for _, stop, _ in ended]) - (start + 1)
            last_keys = piece.keys.take(last_rows).tolist()
            for (first, stop, block), key in zip(ended, last_keys, strict=True):
                found.append((first, stop, key, block))
        start, begun = end, going_on
    return found, start if begun is None else begun[1]


def from_row(pieces: Sequence[BlockRows], row: int) -> list[BlockRows]:
    """The records from `row` of all pieces on."""
    kept: list[BlockRows] = []
    start = sum(map(len, pieces))
    for piece in reversed(pieces):
        if start <= row:
            break
        start -= len(piece)
        kept.append(piece.slice(row - start, len(piece)) if start < row else piece)
    return kept[::-1]
