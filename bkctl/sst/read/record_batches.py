"""All records of an SST file as columns, many blocks at a time."""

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
    """Yield keys and values, at least one at a time, in order; all records must be plain values.

    Raises CorruptionError where the file is damaged.
    """
    blocks = sst.blocks()
    while handles := list(islice(blocks, _BLOCKS_AT_A_TIME)):
        while handles:
            plain = sst.read_blocks(handles, _PLAIN_BYTES)
            try:
                columns = decode_blocks(plain)
            except CorruptionError:
                # Perhaps only unusual, as keys of many KiB are: one by one they can be read.
                for handle in handles[: len(plain)]:
                    keys, values = sst.read_entries(handle)
                    yield ByteStrings.of(keys), ByteStrings.of(values)
            else:
                yield columns.keys, columns.values
            handles = handles[len(plain) :]
