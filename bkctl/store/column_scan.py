"""A forward scan of one column family that gives columns, by the fastest way that is exact.

The view's SST files are read block by block (`merge`). Whatever that way does not know, or takes
for damage, is left to RocksDB from the record on where it stands: RocksDB has the last word on
what a store holds, and on what is broken in it. Where a store has values in blob files, which
plain RocksDB cannot follow, a second reader of our own (`rows`) is asked before.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections.abc import Callable, Iterator

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import ByteStrings
from bkctl.errors import BkctlError, CorruptionError, StorageError
from bkctl.sst.blocks import data_entries, kind_name
from bkctl.sst.damage import located
from bkctl.sst.unfold import Suffixes
from bkctl.store.families import BLOB_FAMILY
from bkctl.store.hidden import HiddenKeys
from bkctl.store.lookup import Lookup
from bkctl.store.merge import SCAN_CHUNK, SEEK_CHUNK, MergedScan
from bkctl.store.scan import RecordScan
from bkctl.store.tables import KIND_BITS, Run, Tables, UnreadableError
from bkctl.store.titan import blob_index
from bkctl.store.titan.blobs import Blobs
from bkctl.store.titan.stored import StoredValues

_PLAIN_RECORDS = 4096
_PLAIN_BYTES = 1 << 20
_LEFT_TO_ROCKSDB = (UnreadableError, CorruptionError, StorageError, OSError)

Stored = tuple[ByteStrings, StoredValues]


class Ways(Struct, frozen=True):
    """The ways to read a family, up to the upper bound of the scan.

    `tables` raises UnreadableError where not all of the family is in known files; `plain` begins
    RocksDB's own scan at a key, told why; `blobs` has the values that lie outside of the family's
    files. Blocks compressed with `reused_codec` are kept as stored, for who writes their records.
    """

    tables: Callable[[], Tables]
    plain: Callable[[bytes, BkctlError | OSError], RecordScan]
    blobs: Blobs
    reused_codec: str = ""


class ColumnScan:
    """Reads `[lower, upper)` of a family, in key order; take from it until it gives None."""

    def __init__(
        self,
        family: str,
        lower: bytes,
        upper: bytes,
        ways: Ways,
        suffixes: Suffixes | None = None,
        hidden: HiddenKeys | None = None,
    ) -> None:
        """Records without any of `suffixes` may be left out; those of `hidden` keys are."""
        self._hidden = hidden
        self._family, self._ways, self._suffixes = family, ways, suffixes
        self._lower, self._upper = lower, upper
        self._may_have_blobs = family == BLOB_FAMILY and ways.blobs.are_there
        self._ours: MergedScan | RowScan | None = None
        self._plain: RecordScan | None = None
        self._lookup: Lookup | None = None
        self._unresolved: Stored | None = None
        # Why the rows were left to RocksDB: what it cannot read either, is this.
        self._why: BkctlError | None = None
        self._open(lower, SCAN_CHUNK)

    @property
    def is_merged(self) -> bool:
        """Whether all was read as columns so far."""
        return self._ours is not None and not isinstance(self._ours, RowScan)

    @property
    def is_plain(self) -> bool:
        """Whether RocksDB's own scan reads by now."""
        return self._plain is not None

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        """The next keys and values, some MiB at most or one record; None only at the true end.

        Raises CorruptionError when the data could not be read to its end.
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
        """As `take`, which must not be used beside it, but blob indexes stay what they are."""
        while (read := self._take_checked()) is not None and self._hidden is not None:
            rows = self._hidden.shown(read[0])
            if rows is None:
                break
            if len(rows):
                return read[0].thinned(rows), read[1].thinned(rows)
        return read

    def _take_checked(self) -> Stored | None:
        read = self._take_stored()
        if read is not None and read[1].is_blob is not None and self._family != BLOB_FAMILY:
            key = read[0][int(read[1].is_blob.argmax())]
            raise CorruptionError(
                f"{self._family} has a blob index at key {key.hex().upper()}, and Titan keeps "
                f"values of {BLOB_FAMILY} only; the store is damaged"
            )
        return read

    def _take_stored(self) -> Stored | None:
        while self._ours is not None:
            try:
                return self._ours.take()
            except _LEFT_TO_ROCKSDB as e:
                last = self._ours.last_key
                self._fall_back(self._lower if last is None else last + b"\0", e)
        return self._take_plain()

    def resolve(self, keys: ByteStrings, stored: StoredValues) -> ByteStrings:
        """The values of `keys`, or of the first of them, at least one; see Blobs."""
        return self._ways.blobs.resolve(keys, stored)

    def seek(self, key: bytes) -> None:
        """Go on at `key` (or behind it), which must lie behind all that was taken."""
        self._unresolved = None
        # Often few records are wanted there.
        self._open(key, SEEK_CHUNK)

    def lookup(self, keys: ByteStrings, plain_bytes: int) -> StoredValues | None:
        """The values of some of `keys`, see Lookup; None where they are to be scanned for.

        The scan stays where it is.
        """
        try:
            if self._lookup is None:
                self._lookup = Lookup(self._ways.tables(), self._family, self._lower, self._upper)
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
                    self._ways.tables(),
                    self._family,
                    key,
                    self._upper,
                    first_chunk,
                    self._suffixes,
                    self._ways.reused_codec,
                )
            except _LEFT_TO_ROCKSDB as e:
                self._fall_back(key, e)

    def _fall_back(self, key: bytes, why: BkctlError | OSError) -> None:
        """Read the next way from `key` on."""
        was_rows = isinstance(self._ours, RowScan)
        self._ours, self._lower = None, key
        if self._may_have_blobs and not was_rows:
            self._open_rows(key)
        else:
            self._open_plain(key, why)

    def _open_rows(self, key: bytes) -> None:
        try:
            self._ours = RowScan(self._ways.tables(), self._family, key, self._upper)
        except _LEFT_TO_ROCKSDB as e:
            self._ours = None
            self._open_plain(key, e)

    def _open_plain(self, key: bytes, why: BkctlError | OSError) -> None:
        self._plain = self._ways.plain(key, why)
        if self._may_have_blobs and isinstance(why, BkctlError):
            self._why = why

    def _take_plain(self) -> Stored | None:
        assert self._plain is not None
        try:
            records = self._plain.take_bounded(_PLAIN_RECORDS, _PLAIN_BYTES)
        except CorruptionError as e:
            if self._why is not None and "blob index" in str(e):
                raise CorruptionError(f"{self._why}; beside values in blob files") from None
            raise
        if not records:
            return None
        keys, values = zip(*records, strict=True)
        return ByteStrings.of(keys), StoredValues(ByteStrings.of(values))


# A second reader of SST files, record by record: where a store has values in blob files.
#
# RocksDB has the last word on what a store holds, but plain RocksDB has none on blob indexes: its
# iterators end at the first one with an error. So for stores with Titan this reader comes between
# the columns (`merge`) and RocksDB. It shares no code with the columns but that which finds and
# reads blocks: blocks are decoded by `sst.blocks`, runs merged by a heap.

_MAX_TRAILER = (1 << 64) - 1
_KIND_MASK = (1 << KIND_BITS) - 1
_DELETION, _VALUE, _SINGLE_DELETION = 0, 1, 7
_KINDS = {_DELETION, _VALUE, _SINGLE_DELETION, blob_index.KIND}
_READ_BYTES = 256 << 10
_TAKEN_RECORDS = 4096
_TAKEN_BYTES = 1 << 20

_Record = tuple[bytes, int, bytes]
"""(user key, inverted trailer, value): they ascend in the order of internal keys."""


class RowScan:
    """The records of `[lower, upper)` that a reader of the newest state sees, in key order."""

    def __init__(self, tables: Tables, family: str, lower: bytes, upper: bytes) -> None:
        """Raises UnreadableError where files cannot be read this way, CorruptionError."""
        runs = tables.runs(family, lower, upper)
        self._records = heapq.merge(*(_records(tables, run, lower, upper) for run in runs))
        self.last_key: bytes | None = None
        """All records up to this key were taken; None where none were."""
        self._seen: bytes | None = None

    def take(self) -> tuple[ByteStrings, StoredValues] | None:
        """The next keys and values, some thousand or about a MiB; None at the end.

        Raises UnreadableError for a record only RocksDB can read, CorruptionError, StorageError;
        `last_key` then tells how far the scan came.
        """
        keys: list[bytes] = []
        values: list[bytes] = []
        kinds: list[int] = []
        size = 0
        for key, inverted, value in self._records:
            if key == self._seen:
                continue
            self._seen = key
            kind = (_MAX_TRAILER - inverted) & _KIND_MASK
            if kind in (_VALUE, blob_index.KIND):
                keys.append(key)
                values.append(value)
                kinds.append(kind)
                size += len(value)
                if len(keys) >= _TAKEN_RECORDS or size >= _TAKEN_BYTES:
                    break
        if not keys:
            return None
        self.last_key = keys[-1]
        is_blob = np.array(kinds) == blob_index.KIND
        return ByteStrings.of(keys), StoredValues(ByteStrings.of(values), is_blob)


def _records(tables: Tables, run: Run, lower: bytes, upper: bytes) -> Iterator[_Record]:
    """A run's records in `[lower, upper)`, in the order of internal keys, which is checked."""
    last: tuple[bytes, int] | None = None
    for file in run.files:
        block, stop = tables.open(file).blocks(lower, upper)
        while block < stop:
            table = tables.open(file)  # a file that was not used for long is closed
            content = table.read(block, stop, _READ_BYTES)
            for number, plain in enumerate(content, block):
                with located(file.name, table.offset_of(number)):
                    records = _decoded(plain, table.sequence)
                    last = _check_order(records, last)
                yield from records[_place(records, lower) : _place(records, upper)]
            block += len(content)
        tables.open(file).forget()


def _place(records: list[_Record], key: bytes) -> int:
    return bisect_left(records, key, key=lambda record: record[0])


def _check_order(
    records: list[_Record], last: tuple[bytes, int] | None
) -> tuple[bytes, int] | None:
    """Check that records ascend, from `last` on; returns the last position."""
    for key, inverted, _ in records:
        if last is not None and (key, inverted) <= last:
            raise CorruptionError(f"keys are out of order at {key.hex().upper()}")
        last = key, inverted
    return last


def _decoded(block: bytes, sequence: int | None) -> list[_Record]:
    """A block's records; those of an ingested file all have the number `sequence`."""
    trailers: list[int] = []
    keys, values = data_entries(block, trailers)
    if sequence is not None:
        if any(trailer > _KIND_MASK for trailer in trailers):
            raise UnreadableError("an ingested file's records have sequence numbers")
        trailers = [sequence << KIND_BITS | trailer for trailer in trailers]
    unknown = [t & _KIND_MASK for t in trailers if t & _KIND_MASK not in _KINDS]
    if unknown:
        raise UnreadableError(f"a record is {kind_name(unknown[0])}")
    inverted = (_MAX_TRAILER - trailer for trailer in trailers)
    return list(zip(keys, inverted, values, strict=True))
