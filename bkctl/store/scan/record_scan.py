"""Read SST files one record at a time, as a fallback for stores with Titan blob files.

RocksDB normally makes the final decision on a store's contents, but its standard iterators fail at
the first blob index. For Titan stores, this reader is therefore tried after the vectorized reader
(`merging_scan`) and before RocksDB. The two readers share only the code that locates and reads
blocks: here, `bkctl.sst.format.blocks` decodes blocks and a heap merges the runs.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections.abc import Iterator

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.sst.format.blocks import data_entries, kind_name
from bkctl.sst.format.corruption import located
from bkctl.store.scan.decoded_blocks import KIND_BITS, UnreadableError
from bkctl.store.scan.table_cache import SortedRun, Tables
from bkctl.store.titan import blob_index
from bkctl.store.titan.stored import StoredValues
from bkctl.user_data import private_key

_MAX_TRAILER = (1 << 64) - 1
_KIND_MASK = (1 << KIND_BITS) - 1
_DELETION, _VALUE, _SINGLE_DELETION = 0, 1, 7
_KINDS = {_DELETION, _VALUE, _SINGLE_DELETION, blob_index.KIND}
_READ_BYTES = 256 << 10
_TAKEN_RECORDS = 4096
_TAKEN_BYTES = 1 << 20

_Record = tuple[bytes, int, bytes]
"""(user key, inverted trailer, value), which sorts in internal key order."""


class RowScan:
    """A scan that merges SST files one record at a time and returns each key's newest value.

    It covers the key range `[lower, upper)` in key order and omits deleted keys.
    """

    def __init__(self, tables: Tables, family: str, lower: bytes, upper: bytes) -> None:
        """Start a scan of the keys `[lower, upper)` of a column family in the SST files `tables`.

        Raise UnreadableError for files that only RocksDB can read, and CorruptionError for corrupt
        files.
        """
        runs = tables.runs(family, lower, upper)
        self._records = heapq.merge(*(_records(tables, run, lower, upper) for run in runs))
        self.last_key: bytes | None = None
        """The key up to which all records have been returned, or None at the start."""
        self._seen: bytes | None = None

    def take(self) -> tuple[ByteStrings, StoredValues] | None:
        """Return the next keys and values (up to 4,096 or about 1 MiB), or None at the end.

        Raise UnreadableError for a record that only RocksDB can read, CorruptionError or
        StorageError. After an error, `last_key` shows how far the scan got.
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


def _records(tables: Tables, run: SortedRun, lower: bytes, upper: bytes) -> Iterator[_Record]:
    """Yield a sorted run's records in `[lower, upper)`, checking that they are in order."""
    last: tuple[bytes, int] | None = None
    for file in run.files:
        block, stop = tables.open(file).blocks(lower, upper)
        while block < stop:
            table = tables.open(file)  # the cache may have closed the file
            content = table.read(block, stop, _READ_BYTES).blocks.plain()
            for number, plain in enumerate(content, block):
                with located(file.name, table.offset_of(number)):
                    records = _decoded(bytes(plain), table.sequence)
                    last = _check_order(records, last)
                yield from records[_place(records, lower) : _place(records, upper)]
            block += len(content)
        tables.open(file).forget()


def _place(records: list[_Record], key: bytes) -> int:
    return bisect_left(records, key, key=lambda record: record[0])


def _check_order(
    records: list[_Record], last: tuple[bytes, int] | None
) -> tuple[bytes, int] | None:
    """Raise CorruptionError unless the `records` of an SST block are in RocksDB's key order.

    Return the position of the final record in that order. Pass the result as `last` when checking
    the next block, so that the order between blocks is checked too.
    """
    for key, inverted, _ in records:
        if last is not None and (key, inverted) <= last:
            raise CorruptionError(
                f"the SST file is corrupt: keys are out of order at {private_key(key)}"
            )
        last = key, inverted
    return last


def _decoded(block: bytes, sequence: int | None) -> list[_Record]:
    """Decode a block's records, applying an ingested file's global `sequence` number if given."""
    trailers: list[int] = []
    keys, values = data_entries(block, trailers)
    if sequence is not None:
        if any(trailer > _KIND_MASK for trailer in trailers):
            raise UnreadableError(
                "cannot read the SST file directly: the records of an ingested SST file have "
                "their own sequence numbers instead of one for the entire file, which bkctl's "
                "built-in reader does not support"
            )
        trailers = [sequence << KIND_BITS | trailer for trailer in trailers]
    unknown_types = [t & _KIND_MASK for t in trailers if t & _KIND_MASK not in _KINDS]
    if unknown_types:
        raise UnreadableError(
            f"unsupported record type in an SST file: a record is {kind_name(unknown_types[0])}"
        )
    inverted = (_MAX_TRAILER - trailer for trailer in trailers)
    return list(zip(keys, inverted, values, strict=True))
