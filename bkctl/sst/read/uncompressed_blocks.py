"""Hold uncompressed blocks in one buffer, so that their records can be decoded together.

    | zeros | block | block | ... | block | spare | zeros |

Blocks are decompressed directly into the buffer. The zero padding allows reading a full key width
at any offset in a block. Several groups of blocks may share a buffer, so that their values can be
merged without copying.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import U8

PADDING = 32 << 10  # TiDB's longest index key and row ID, of 12 KiB each, fit in their encodings.


class PlainBlocks(Struct, frozen=True):
    """Uncompressed SST blocks that are stored one after another in the buffer `data`.

    The first block begins at offset `start`, and `sizes` holds the size of each block.
    """

    data: U8
    sizes: list[int]
    start: int = PADDING

    @classmethod
    def empty(cls, sizes: list[int]) -> PlainBlocks:
        """Allocate an uninitialized buffer for blocks of these sizes."""
        return cls.sharing([sizes])[0]

    @classmethod
    def sharing(cls, groups: Sequence[list[int]], spare: int = 0) -> list[PlainBlocks]:
        """Allocate one buffer into which several groups of SST blocks can be decompressed.

        `groups` lists the uncompressed block sizes of each group. Return one PlainBlocks per group,
        each for its own section of the buffer. The buffer has `spare` unused bytes after the last
        section.
        """
        starts = list(accumulate(map(sum, groups), initial=PADDING))
        data = np.empty(starts[-1] + spare + PADDING, np.uint8)
        data[:PADDING] = data[-PADDING:] = 0
        return [cls(data, sizes, start) for sizes, start in zip(groups, starts, strict=False)]

    @classmethod
    def of(cls, blocks: Sequence[bytes]) -> PlainBlocks:
        """Copy separate blocks into one padded buffer."""
        zeros = bytes(PADDING)
        data = np.frombuffer(b"".join((zeros, *blocks, zeros)), np.uint8)
        return cls(data, list(map(len, blocks)))

    @property
    def stop(self) -> int:
        """The buffer offset at which the last block ends."""
        return self.start + sum(self.sizes)

    def __len__(self) -> int:
        return len(self.sizes)

    def __iter__(self) -> Iterator[memoryview]:
        """Iterate over the blocks as views into the buffer."""
        bounds = list(accumulate(self.sizes, initial=self.start))
        return map(self.data.data.__getitem__, map(slice, bounds, bounds[1:]))
