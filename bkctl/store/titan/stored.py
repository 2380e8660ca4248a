"""Represent values as stored in SST files, where some may be blob indexes instead of the data."""

from __future__ import annotations

from msgspec import Struct

from bkctl.codec.strings import I64, ByteStrings, Mask


class StoredValues(Struct):
    """A batch of values as stored in SST files, where some may be Titan blob indexes.

    A blob index is a reference to a value in a blob file. `is_blob` marks those entries, and is
    None if the batch has none.
    """

    strings: ByteStrings
    is_blob: Mask | None = None

    def __post_init__(self) -> None:
        if self.is_blob is not None and not self.is_blob.any():
            self.is_blob = None

    def __len__(self) -> int:
        return len(self.strings)

    def slice(self, start: int, stop: int) -> StoredValues:
        """Return the values at positions `[start, stop)`."""
        is_blob = None if self.is_blob is None else self.is_blob[start:stop]
        return StoredValues(self.strings.slice(start, stop), is_blob)

    def thinned(self, index: I64) -> StoredValues:
        """Return a batch with only the values at the ascending positions `index`."""
        is_blob = None if self.is_blob is None else self.is_blob[index]
        return StoredValues(self.strings.thinned(index), is_blob)
