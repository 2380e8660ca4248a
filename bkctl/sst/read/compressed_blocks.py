"""Hold checksum-verified data blocks between reading and decompression.

Their uncompressed sizes are known, so the blocks of many files can share one output buffer.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from msgspec import Struct

from bkctl.codec.stored_blocks import StoredBlock
from bkctl.sst.format.compression import Body, Decompressor
from bkctl.sst.format.corruption import located
from bkctl.sst.format.footer import BLOCK_TRAILER_SIZE, MAX_BLOCK_SIZE, BlockHandle
from bkctl.sst.read.uncompressed_blocks import PlainBlocks


class PackedBlocks(Struct, frozen=True):
    """Data blocks of one SST file that are read and verified but not yet decompressed.

    - `name`: the file's name, for error messages.
    - `handles`: the location of each block in the file. Any further handles were not read.
    - `stored`: each block's bytes as stored, with its trailer.
    - `codec`: the file's decompressor.
    - `bodies`: each block's compression type and compressed data.
    - `sizes`: each block's uncompressed size.
    """

    name: str
    handles: Sequence[BlockHandle]
    stored: list[StoredBlock]
    codec: Decompressor
    bodies: list[Body]
    sizes: list[int]

    def __len__(self) -> int:
        return len(self.sizes)

    def first(self, count: int) -> PackedBlocks:
        """Return the first `count` blocks."""
        stored, bodies, sizes = self.stored[:count], self.bodies[:count], self.sizes[:count]
        return PackedBlocks(self.name, self.handles, stored, self.codec, bodies, sizes)

    def plain(self) -> PlainBlocks:
        """Decompress the blocks into a new buffer; raise CorruptionError on failure."""
        plain = PlainBlocks.empty(self.sizes)
        unpack([self], plain)
        return plain


def unpack(pieces: Sequence[PackedBlocks], room: PlainBlocks) -> None:
    """Decompress all groups of SST blocks in `pieces`, in order, into the buffer `room`.

    Raise CorruptionError if a block cannot be decompressed.
    """
    left = iter(room)
    for piece in filter(len, pieces):
        places = list(islice(left, len(piece)))
        if piece.codec.put_all(piece.bodies, places):
            continue
        for number, ((kind, body), place) in enumerate(zip(piece.bodies, places, strict=True)):
            if not piece.codec.put(kind, body, place):
                with located(piece.name, piece.handles[number].offset):
                    payload = piece.stored[number].view[:-BLOCK_TRAILER_SIZE]
                    place[:] = piece.codec.decompress(kind, payload, MAX_BLOCK_SIZE)
