"""Read the records of an SST file in batches of many blocks."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import islice

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.sst.format.footer import BlockHandle
from bkctl.sst.read.batch_decoder import decode_blocks
from bkctl.sst.read.reader import SstReader
from bkctl.sst.read.uncompressed_blocks import PlainBlocks

PLAIN_BYTES = 1 << 20
_MOST_BLOCKS = 256
_KIND_MASK, _VALUE = np.uint64(0xFF), 1

KeysAndValues = tuple[ByteStrings, ByteStrings]


def record_columns(
    sst: SstReader,
    start: bytes | None = None,
    plain_bytes: int = PLAIN_BYTES,
    end: bytes | None = None,
) -> Iterator[KeysAndValues]:
    """Yield non-empty batches of keys and values in key order, from the key `start` on.

    A batch has about `plain_bytes` uncompressed bytes. With `start`, the first batch is one block
    and later ones grow, so that a short scan reads little. The last block is the one in which the
    key `end` would be. Raise CorruptionError if the file is corrupt or has a record that is not a
    value.
    """
    sst.check_values_only()
    blocks, count = sst.blocks(start, end), _MOST_BLOCKS if start is None else 1
    handles: list[BlockHandle] = []
    while handles := handles + list(islice(blocks, max(0, count - len(handles)))):
        plain = sst.read_blocks(handles[:count], plain_bytes)
        read, handles = handles[: len(plain)], handles[len(plain) :]
        # Blocks beyond the size limit would be read twice.
        fitting = len(read) * plain_bytes // max(1, plain.stop - plain.start)
        count = max(1, min(2 * count, fitting, _MOST_BLOCKS))
        for keys, values in _decoded(sst, read, plain):
            first = 0 if start is None else bisect_left(keys, start)
            if first < len(keys):
                start = None
                yield keys.slice(first, len(keys)), values.slice(first, len(keys))


def _decoded(
    sst: SstReader, handles: Sequence[BlockHandle], plain: PlainBlocks
) -> Iterator[KeysAndValues]:
    try:
        columns = decode_blocks(plain)
    except CorruptionError:
        columns = None
    if columns is not None and (columns.trailers & _KIND_MASK == _VALUE).all():
        yield from ((part.keys, part.values) for part in columns.paddable())
        return
    # The blocks may only have an unusual layout. Otherwise this names the fault.
    for handle in handles:
        keys, values = sst.read_entries(handle)
        yield ByteStrings.of(keys), ByteStrings.of(values)
