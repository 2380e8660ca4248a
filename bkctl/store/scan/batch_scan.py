"""Scan one column family in record batches, using the fastest reader that gives exact results.

The snapshot's SST files are read block by block (`merging_scan`). On unsupported or apparently
corrupt data, RocksDB continues from the current record and makes the final decision. Standard
RocksDB cannot follow Titan's blob indexes, so for a store with blob files bkctl's second reader
(`record_scan`) is tried before RocksDB.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from msgspec import Struct

from bkctl.codec.strings import ByteStrings
from bkctl.errors import BkctlError, CorruptionError, ReadError, StorageError, UnsupportedStoreError
from bkctl.process.host.host_errors import read_failure
from bkctl.sst.read.key_expansion import Suffixes
from bkctl.store.datadir.column_families import BLOB_FAMILY
from bkctl.store.scan.decoded_blocks import UnreadableError
from bkctl.store.scan.excluded_keys import HiddenKeys
from bkctl.store.scan.merging_scan import SCAN_CHUNK, SEEK_CHUNK, MergedScan
from bkctl.store.scan.point_lookup import Lookup
from bkctl.store.scan.record_scan import RowScan
from bkctl.store.scan.rocksdb_scan import RecordScan
from bkctl.store.scan.table_cache import Tables
from bkctl.store.titan.blobs import Blobs
from bkctl.store.titan.stored import StoredValues
from bkctl.user_data import private_key

_PLAIN_RECORDS = 4096
_PLAIN_BYTES = 1 << 20
_LEFT_TO_ROCKSDB = (UnreadableError, CorruptionError, StorageError, OSError)

Stored = tuple[ByteStrings, StoredValues]


class ScanReaders(Struct, frozen=True):
    """The readers with which a scan can read one column family of a store.

    - `tables`: a function that returns the SST files for bkctl's own reader. The function raises
      UnreadableError if some records of the column family are not in those files.
    - `plain`: a function that starts a slower scan through RocksDB if bkctl's own reader fails.
      Its arguments are the key to start at and the reader's error.
    - `blobs`: the reader for values in Titan's blob files.
    - `reused_codec`: the compression codec of the backup being written. If it is set, records
      come with their blocks, so that these can be reused in the backup.
    """

    tables: Callable[[], Tables]
    plain: Callable[[bytes, BkctlError | OSError], RecordScan]
    blobs: Blobs
    reused_codec: str = ""


class ColumnScan:
    """Scans `[lower, upper)` of a column family in key order; call `take` until it returns None."""

    def __init__(
        self,
        family: str,
        lower: bytes,
        upper: bytes,
        readers: ScanReaders,
        suffixes: Suffixes | None = None,
        hidden: HiddenKeys | None = None,
    ) -> None:
        """Start a scan of the key range `[lower, upper)` in a column family.

        - `readers`: the SST files, blob files and RocksDB fallback to read from.
        - `suffixes`: a filter on MVCC timestamps. Keys that do not match may be skipped.
        - `hidden`: key ranges that are always skipped, because corrupt files affect them.
        """
        self._hidden = hidden
        self._family, self._readers, self._suffixes = family, readers, suffixes
        self._lower, self._upper = lower, upper
        self._may_have_blobs = family == BLOB_FAMILY and readers.blobs.has_titandb
        self._ours: MergedScan | RowScan | None = None
        self._plain: RecordScan | None = None
        self._lookup: Lookup | None = None
        self._unresolved: Stored | None = None
        self._parts: deque[Stored] = deque()
        # The error that caused the fallback to RocksDB; reported if RocksDB cannot read on either.
        self._why: BkctlError | OSError | None = None
        self._open(lower, SCAN_CHUNK)

    @property
    def is_merged(self) -> bool:
        """Whether the scan still uses its fastest reader, which merges SST files in batches."""
        return self._ours is not None and not isinstance(self._ours, RowScan)

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        """Return the next keys and values (a few MiB, or one large record), or None at the end.

        Raise CorruptionError if the data cannot be read to its end.
        """
        read = self._unresolved or self.take_stored()
        if read is None:
            return None
        keys, stored = read
        values = self.resolve(keys, stored)
        count, self._unresolved = len(values), None
        if count == len(keys):
            return keys, values
        self._unresolved = keys.slice(count, len(keys)), stored.slice(count, len(keys))
        return keys.slice(0, count), values

    def take_stored(self) -> Stored | None:
        """Return the next batch of keys and values without reading Titan blob files.

        A value that is in a blob file is returned as its blob index. Return None at the end of the
        scan. Do not mix calls of this method with calls of `take`.
        """
        while (read := self._take_checked()) is not None and self._hidden is not None:
            rows = self._hidden.shown(read[0])
            if rows is None:
                break
            if len(rows):
                return read[0].thinned(rows), read[1].thinned(rows)
        return read

    def _take_checked(self) -> Stored | None:
        read = self._take_paddable()
        if read is not None and read[1].is_blob is not None and self._family != BLOB_FAMILY:
            key = read[0][int(read[1].is_blob.argmax())]
            raise CorruptionError(
                f"column family {self._family} has a blob index at key {private_key(key)}, but "
                f"Titan stores only values of column family {BLOB_FAMILY}; the store is corrupt"
            )
        return read

    def _take_paddable(self) -> Stored | None:
        """Return the next records, in a batch whose keys the caller can pad in little memory."""
        if self._parts:
            return self._parts.popleft()
        read = self._take_stored()
        if read is None or len(spans := read[0].paddable_spans()) == 1:
            return read
        self._parts.extend((read[0].slice(*span), read[1].slice(*span)) for span in spans)
        return self._parts.popleft()

    def _take_stored(self) -> Stored | None:
        while self._ours is not None:
            try:
                return self._ours.take()
            except _LEFT_TO_ROCKSDB as e:
                last = self._ours.last_key
                self._fall_back(self._lower if last is None else last + b"\0", e)
        return self._take_plain()

    def resolve(self, keys: ByteStrings, stored: StoredValues) -> ByteStrings:
        """Return the values of `keys`, replacing Titan blob indexes in `stored` with the data.

        To bound memory, the result may cover only the first few keys, but always at least one.
        """
        return self._readers.blobs.resolve(keys, stored)

    def seek(self, key: bytes) -> None:
        """Continue at the first key at or after `key`, which must follow all keys already taken."""
        self._unresolved = None
        self._parts.clear()
        # Often only a few records are needed after a seek.
        self._open(key, SEEK_CHUNK)

    def lookup(self, keys: ByteStrings, plain_bytes: int) -> StoredValues | None:
        """Look up the values of the sorted `keys` directly, without moving the scan position.

        Reading stops after about `plain_bytes` uncompressed bytes, so values may be returned for
        only the first few keys. Return None if a direct lookup fails, for example because a key is
        missing or only RocksDB can read the files. The caller must then scan for the keys.
        """
        try:
            if self._lookup is None:
                self._lookup = Lookup(
                    self._readers.tables(), self._family, self._lower, self._upper
                )
            return self._lookup.find(keys, plain_bytes)
        except _LEFT_TO_ROCKSDB:
            return None

    def _open(self, key: bytes, first_chunk: int) -> None:
        self._lower = key
        if self._plain is not None:
            self._plain.seek(key)
        elif isinstance(self._ours, RowScan):
            self._open_rows(key)
        else:
            try:
                self._ours = MergedScan(
                    self._readers.tables(),
                    self._family,
                    key,
                    self._upper,
                    first_chunk,
                    self._suffixes,
                    self._readers.reused_codec,
                )
            except _LEFT_TO_ROCKSDB as e:
                self._fall_back(key, e)

    def _fall_back(self, key: bytes, why: BkctlError | OSError) -> None:
        """Continue the scan at `key` with a slower reader, because the current reader failed."""
        was_rows = isinstance(self._ours, RowScan)
        self._ours, self._lower = None, key
        if self._may_have_blobs and not was_rows:
            self._open_rows(key)
        else:
            self._open_plain(key, why)

    def _open_rows(self, key: bytes) -> None:
        try:
            self._ours = RowScan(self._readers.tables(), self._family, key, self._upper)
        except _LEFT_TO_ROCKSDB as e:
            self._ours = None
            self._open_plain(key, e)

    def _open_plain(self, key: bytes, why: BkctlError | OSError) -> None:
        self._plain = self._readers.plain(key, why)
        if self._may_have_blobs:
            self._why = why

    def _take_plain(self) -> Stored | None:
        assert self._plain is not None
        try:
            records = self._plain.take_bounded(_PLAIN_RECORDS, _PLAIN_BYTES)
        except CorruptionError as e:
            if self._why is None or "blob index" not in str(e):
                raise
            # RocksDB rejects every blob index of Titan, so its error is no evidence of corruption.
            if isinstance(self._why, OSError):
                raise read_failure("the store", self._why, StorageError) from None
            if isinstance(self._why, ReadError):
                raise self._why from None
            message = (
                f"{self._why}; RocksDB cannot read this range either, because it has "
                "values in Titan blob files"
            )
            if isinstance(self._why, UnreadableError):
                raise UnsupportedStoreError(f"{message}; back up the cluster with br") from None
            raise CorruptionError(message) from None
        if not records:
            return None
        keys, values = zip(*records, strict=True)
        return ByteStrings.of(keys), StoredValues(ByteStrings.of(values))
