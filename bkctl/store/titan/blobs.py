"""Fetch values from a store snapshot's blob files by blob index, a few MiB at a time.

    titandb/        in the snapshot directory
      000002.blob   link to an open blob file that titandb's MANIFEST lists

Records are read in file order, with nearby reads combined. They are decoded one by one, as each has
its own checksum, compression and key.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from itertools import groupby
from pathlib import Path

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.process.files.reads import exists, is_dir
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.titan.blob_file import MAX_RECORD_SIZE, BlobFile, plain_size
from bkctl.store.titan.blob_index import BlobIndexes
from bkctl.store.titan.manifest import blob_name
from bkctl.store.titan.merge_rewrite import DELETION_MARKER, merge_rewrite_error
from bkctl.store.titan.stored import StoredValues
from bkctl.user_data import private_key

_OPEN_FILES = 64
_FETCH_BYTES = 2 << 20
_FETCH_ROWS = 1 << 12

_Read = tuple[BlobFile, int, bytes]
"""A blob file, an offset in it, and the raw record at that offset."""


class Blobs:
    """Reads values from the Titan blob files in `folder`, opening each file when it is needed.

    `folder` is in a temporary snapshot, so error messages show `display_dir`, the corresponding
    directory of the original store.
    """

    def __init__(
        self, folder: Path, display_dir: Path, opened: Callable[[Path], FileReader] = FileReader
    ) -> None:
        """Prepare to read the Titan blob files in `folder`.

        `display_dir` is the directory that error messages show. `opened` is the function that opens
        a file, decrypting it if necessary.
        """
        self._folder, self._display_dir = folder, display_dir
        self._open_file = opened
        self._open: OrderedDict[int, tuple[FileReader, BlobFile]] = OrderedDict()
        # The most recently observed compression ratio of blob records.
        self._growth = 1.0

    @property
    def has_titandb(self) -> bool:
        """Whether the store has a titandb directory."""
        return is_dir(self._folder)

    def close(self) -> None:
        """Close all files."""
        for reader, _ in self._open.values():
            reader.close()
        self._open.clear()

    def resolve(
        self, keys: ByteStrings, stored: StoredValues, limit: int = _FETCH_BYTES
    ) -> ByteStrings:
        """Return the actual values of `keys`, reading those that Titan keeps in blob files.

        `stored` holds the values as found in SST files, where some are blob indexes (references to
        blob files). At most about `limit` bytes are returned, so there may be values for only the
        first few keys, but always for at least one.

        Raise CorruptionError if a blob index does not point to a valid record of its key, and
        StorageError on I/O errors.
        """
        if stored.is_blob is None:
            return stored.strings
        if len(stored) > _FETCH_ROWS:
            keys, stored = keys.slice(0, _FETCH_ROWS), stored.slice(0, _FETCH_ROWS)
        count, is_blob = len(stored), stored.is_blob
        if is_blob is None:  # The first blob index comes after these rows.
            return stored.strings
        inline_rows, blob_rows = np.flatnonzero(~is_blob), np.flatnonzero(is_blob)
        # Inline values have a known size; the size of a blob is found only while fetching it.
        room = np.full(len(blob_rows), limit, np.int64)
        if len(inline_rows):
            inline_bytes = np.cumsum(np.where(is_blob, 0, stored.strings.lengths))
            count = max(1, int(np.searchsorted(inline_bytes, limit, side="right")))
            room -= inline_bytes[blob_rows]
            inline_rows = inline_rows[inline_rows < count]
            blob_rows = blob_rows[blob_rows < count]
        if not len(blob_rows):
            return stored.strings.slice(0, count)
        fetched = self._fetch(keys.take(blob_rows), stored.strings.take(blob_rows), room.tolist())
        if len(fetched) < len(blob_rows):
            count = int(blob_rows[len(fetched)])
            inline_rows = inline_rows[inline_rows < count]
        values = ByteStrings.of(fetched)
        if not len(inline_rows):
            return values
        joined = ByteStrings.joined([stored.strings.take(inline_rows), values])
        places = np.empty(count, np.int64)
        places[inline_rows] = np.arange(len(inline_rows))
        places[blob_rows[: len(fetched)]] = np.arange(len(inline_rows), count)
        return joined.take(places)

    def _fetch(self, keys: ByteStrings, indexes: ByteStrings, room: list[int]) -> list[bytes]:
        """Read the values of `keys` from Titan blob files; return as many as fit in a size limit.

        `indexes` holds each key's blob index (its reference to a blob file). Value `i` is returned
        only if it and all earlier values total at most `room[i]` bytes. The first value is always
        returned.
        """
        places = self._parse(keys, indexes)
        limit = int(max(room[0], 1) / self._growth)
        # Read only as many as are likely to fit: any excess must be read again later.
        sizes = np.minimum(places.sizes, MAX_RECORD_SIZE)  # so that no sum overflows
        count = max(1, int(np.searchsorted(np.cumsum(sizes), limit, side="right")))
        listed = keys.slice(0, count).tolist()
        records = self._read(places.take(np.arange(count)), listed)
        values: list[bytes] = []
        plain_bytes = read_bytes = 0
        for row, (file, offset, record) in enumerate(records):
            if row and plain_bytes + plain_size(record) > room[row]:
                break
            value = file.value(offset, record, listed[row])
            values.append(value)
            plain_bytes += len(value)
            read_bytes += len(record)
        self._growth = max(1.0, plain_bytes / max(1, read_bytes))
        return values

    def _read(self, places: BlobIndexes, keys: list[bytes]) -> list[_Read]:
        """Return the raw blob records at `places`, in the same order."""
        order = np.lexsort((places.offsets, places.files)).tolist()
        files, offsets, sizes = (
            column.tolist() for column in (places.files, places.offsets, places.sizes)
        )
        read: dict[int, _Read] = {}
        for number, group in groupby(order, key=files.__getitem__):
            rows = list(group)
            file = self._file(number, keys[rows[0]])
            records = file.read([offsets[row] for row in rows], [sizes[row] for row in rows])
            for row, record in zip(rows, records, strict=True):
                read[row] = file, offsets[row], record
        return [read[row] for row in range(len(order))]

    def _parse(self, keys: ByteStrings, indexes: ByteStrings) -> BlobIndexes:
        try:
            return BlobIndexes.parse(indexes)
        except CorruptionError as invalid_blob_index:
            raise CorruptionError(
                f"{self._display_dir.parent}: {invalid_blob_index}, at or after key "
                f"{private_key(keys[0])}"
            ) from None

    def _file(self, number: int, key: bytes) -> BlobFile:
        """Return the open blob file `number`; errors mention `key`, whose value is being read."""
        opened = self._open.get(number)
        if opened is None:
            opened = self._opened(number, key)
            self._open[number] = opened
            if len(self._open) > _OPEN_FILES:
                self._open.popitem(last=False)[1][0].close()
        self._open.move_to_end(number)
        return opened[1]

    def _opened(self, number: int, key: bytes) -> tuple[FileReader, BlobFile]:
        if number == DELETION_MARKER:
            raise merge_rewrite_error(self._display_dir.parent)
        name = blob_name(number)
        if not exists(self._folder / name):
            raise CorruptionError(f"{self._display_dir / name}: {self._why_missing(key)}")
        reader = self._open_file(self._folder / name)
        try:
            return reader, BlobFile(reader, str(self._display_dir / name))
        except BaseException:
            reader.close()
            raise

    def _why_missing(self, key: bytes) -> str:
        of_key = f"the value of {private_key(key)} should be stored in it"
        if self.has_titandb:
            return f"titandb's MANIFEST does not list this blob file, but {of_key}"
        return (
            f"the blob file is missing, but {of_key}; if TiKV's rocksdb.titan.dirname is set to "
            "another directory, make titandb a link to that directory"
        )
