"""Plain blocks in one buffer, in which their records are found all at once.

    | zeros | block | block | ... | block | spare | zeros |

Blocks are decompressed to their places in it. With the zeros, a key's width can be read at once
anywhere in a block. Several groups of blocks may share a buffer: their values are merged in place.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import U8

PADDING = 4096


class PlainBlocks(Struct, frozen=True):
    """The buffer, the size of each block in it, and where the first one begins."""

    data: U8
    sizes: list[int]
    start: int = PADDING

    @classmethod
    def empty(cls, sizes: list[int]) -> PlainBlocks:
        """Room for blocks of these sizes, which are yet to be written."""
        return cls.sharing([sizes])[0]

    @classmethod
    def sharing(cls, groups: Sequence[list[int]], spare: int = 0) -> list[PlainBlocks]:
        """Room for several groups in one buffer, and `spare` bytes behind the last one."""
        starts = list(accumulate(map(sum, groups), initial=PADDING))
        data = np.empty(starts[-1] + spare + PADDING, np.uint8)
        data[:PADDING] = data[-PADDING:] = 0
        return [cls(data, sizes, start) for sizes, start in zip(groups, starts, strict=False)]

    @classmethod
    def of(cls, blocks: Sequence[bytes]) -> PlainBlocks:
        """Blocks that were objects of their own."""
        zeros = bytes(PADDING)
        data = np.frombuffer(b"".join((zeros, *blocks, zeros)), np.uint8)
        return cls(data, list(map(len, blocks)))

    @property
    def stop(self) -> int:
        """Where the last block ends."""
        return self.start + sum(self.sizes)

    def __len__(self) -> int:
        return len(self.sizes)

    def __iter__(self) -> Iterator[memoryview]:
        """Each block, where it is in the buffer."""
        bounds = list(accumulate(self.sizes, initial=self.start))
        return map(self.data.data.__getitem__, map(slice, bounds, bounds[1:]))
