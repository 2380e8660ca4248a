"""Parse blob indexes, which an SST file stores in place of values that are in Titan blob files.

The value of a record of type 0x11 is:

    | type (1) | varint file number | varint offset | varint size |

It locates the blob record: `size` bytes at `offset` in the file `NUMBER.blob`. The type is 1, or 0
in SST files that a snapshot creates from the WAL (see `bkctl.store.titan.log_entries`). Source:
Titan's src/blob_format.h; 0x11 is kTypeTitanBlobIndex in TiKV's RocksDB.
"""

from __future__ import annotations

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import I64, ByteStrings, Mask
from bkctl.errors import CorruptionError
from bkctl.sst.read.entry_offsets import varints
from bkctl.store.titan.log_entries import IN_FILES
from bkctl.user_data import private

KIND = 0x11
_MAX_VARINT = 8
# Parsing may read this many bytes past the end of an index before the end is checked.
_SLACK = 1 + 3 * _MAX_VARINT + 1


class BlobIndexes(Struct, frozen=True):
    """The locations of blob records, as arrays of file numbers, byte offsets and sizes."""

    files: I64
    offsets: I64
    sizes: I64

    @classmethod
    def parse(cls, values: ByteStrings) -> BlobIndexes:
        """Parse `values` as blob indexes; raise CorruptionError if one is invalid."""
        data, starts = values.data, values.starts
        if len(values) and int(starts.max()) + _SLACK > len(data):
            data = np.concatenate((data, np.zeros(_SLACK, np.uint8)))
        is_known = values.lengths > 0
        is_known &= data[starts] <= IN_FILES  # or IN_LOGS
        files, pos = varints(data, starts + 1, _MAX_VARINT)
        offsets, pos = varints(data, pos, _MAX_VARINT)
        sizes, pos = varints(data, pos, _MAX_VARINT)
        is_known &= pos == starts + values.lengths
        if not is_known.all():
            damaged = values[int(is_known.argmin())]
            raise CorruptionError(
                f"a Titan blob index cannot be read: {private(damaged[:40].hex())} (hex) is not a "
                "valid reference to a blob file, so the store is corrupt"
            )
        return cls(files, offsets, sizes)

    def __len__(self) -> int:
        return len(self.files)

    def take(self, index: I64 | Mask) -> BlobIndexes:
        """Return the blob indexes at the given positions."""
        return BlobIndexes(self.files[index], self.offsets[index], self.sizes[index])
