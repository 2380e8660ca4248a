"""Find compressed blocks of a source SST file that can be copied unchanged to a new file.

A block qualifies if all its records are written consecutively. Records arrive in batches that are
split anywhere, so a block's records may span several batches.

    batches  |......|..............|...|..........|
    blocks       |xxxxx|xxxxx|   |xxxxx|     |xxxx     the rest may come with the next batch
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from bkctl.codec.stored_blocks import StoredBlock
from bkctl.codec.strings import ByteStrings


class BlockRows(Struct):
    """A batch of keys and values to be written."""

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
    """Find the compressed blocks of source SST files that can be copied into a new file unchanged.

    A block qualifies if it uses `codec` and all its records are in the record batches `pieces`.

    Return the blocks, and the index of the first record that must wait for the next batch because
    its block is still incomplete. If no record must wait, the index is the total number of records.
    """
    found: list[ReusableBlock] = []
    start, incomplete = 0, None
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
                if block.codec != codec or (first < start and (block, first) != incomplete):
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
