"""Plain blocks in one buffer, in which their records are found all at once.

    | zeros | block | block | ... | block | zeros |

Blocks are decompressed to their places in it. With the zeros, a key's width can be read at once
anywhere in a block.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import U8

PADDING = 4096


class PlainBlocks(Struct, frozen=True):
    """The buffer, and the size of each block in it."""

    data: U8
    sizes: list[int]

    @classmethod
    def empty(cls, sizes: list[int]) -> PlainBlocks:
        """Room for blocks of these sizes, which are yet to be written."""
        data = np.empty(sum(sizes) + 2 * PADDING, np.uint8)
        data[:PADDING] = data[-PADDING:] = 0
        return cls(data, sizes)

    @classmethod
    def of(cls, blocks: Sequence[bytes]) -> PlainBlocks:
        """Blocks that were objects of their own."""
        return cls(_padded(blocks), list(map(len, blocks)))

    @classmethod
    def joined(cls, pieces: Sequence[PlainBlocks]) -> PlainBlocks:
        """The blocks of all pieces, one behind the other."""
        if len(pieces) == 1:
            return pieces[0]
        data = _padded([piece.data.data[PADDING:-PADDING] for piece in pieces])
        return cls(data, [size for piece in pieces for size in piece.sizes])

    @property
    def size(self) -> int:
        """The bytes of all blocks."""
        return len(self.data) - 2 * PADDING

    def __len__(self) -> int:
        return len(self.sizes)

    def __iter__(self) -> Iterator[memoryview]:
        """Each block, where it is in the buffer."""
        data = self.data.data
        bounds = accumulate(self.sizes, initial=PADDING)
        return (data[start:stop] for start, stop in pairwise(bounds))


def _padded(pieces: Sequence[bytes | memoryview]) -> U8:
    zeros = bytes(PADDING)
    return np.frombuffer(b"".join((zeros, *pieces, zeros)), np.uint8)
