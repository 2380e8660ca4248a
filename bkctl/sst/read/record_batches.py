"""Read all records of an SST file in batches of many blocks."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.sst.read.batch_decoder import decode_blocks
from bkctl.sst.read.reader import SstReader

_PLAIN_BYTES = 1 << 20
_BLOCKS_AT_A_TIME = 256

KeysAndValues = tuple[ByteStrings, ByteStrings]


def record_columns(sst: SstReader) -> Iterator[KeysAndValues]:
    """Yield non-empty batches of keys and values in key order; all records must be values.

    Raise CorruptionError if the file is corrupt.
    """
    blocks = sst.blocks()
    while handles := list(islice(blocks, _BLOCKS_AT_A_TIME)):
        while handles:
            plain = sst.read_blocks(handles, _PLAIN_BYTES)
            try:
                columns = decode_blocks(plain)
            except CorruptionError:
                # The blocks may only be unusual (such as keys of many KiB): read them one by one.
                for handle in handles[: len(plain)]:
                    keys, values = sst.read_entries(handle)
                    yield ByteStrings.of(keys), ByteStrings.of(values)
            else:
                yield columns.keys, columns.values
            handles = handles[len(plain) :]
