"""Hold checksum-verified data blocks between reading and decompression.

Their uncompressed sizes are known, so the blocks of many files can share one output buffer.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from bkctl.codec.stored_blocks import StoredBlock
from bkctl.sst.format.compression import Body, Decompressor
from bkctl.sst.format.corruption import located
from bkctl.sst.format.footer import BLOCK_TRAILER_SIZE, MAX_BLOCK_SIZE, BlockHandle
from bkctl.sst.read.uncompressed_blocks import PlainBlocks


class PackedBlocks(Struct, frozen=True):
    """Data blocks of the SST file `name` that are read and verified but not yet decompressed.

    Block `i` is located at `handles[i]`; any further handles were not read. `bodies` holds the
    compressed streams, and `sizes` holds their uncompressed sizes.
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
    """Decompress the blocks of all `pieces` into `room`; raise CorruptionError on failure."""
    places = iter(room)
    for piece in pieces:
        put = piece.codec.put
        for number, ((kind, body), place) in enumerate(zip(piece.bodies, places, strict=False)):
            if not put(kind, body, place):
                with located(piece.name, piece.handles[number].offset):
                    payload = piece.stored[number].view[:-BLOCK_TRAILER_SIZE]
                    place[:] = piece.codec.decompress(kind, payload, MAX_BLOCK_SIZE)
