"""Look up the newest values of individual keys in SST files, without scanning between them.

Sorted runs are searched from newest to oldest, like RocksDB's Get: once a key is found, it is not
searched for in lower levels or in level 0 files that have nothing newer. Only blocks that can
contain the keys are read.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

import numpy as np

from bkctl.codec.sorted_strings import search
from bkctl.codec.strings import I64, ByteStrings
from bkctl.store.scan.decoded_blocks import KIND_BITS, FileBlocks, records
from bkctl.store.scan.table_cache import SortedRun, Tables
from bkctl.store.titan import blob_index
from bkctl.store.titan.stored import StoredValues

_KIND_MASK = np.uint64((1 << KIND_BITS) - 1)
_VALUE = 1


class Lookup:
    """Looks up values by key in the SST files of one column family."""

    def __init__(self, tables: Tables, family: str, lower: bytes, upper: bytes) -> None:
        """Prepare to look up keys in the range `[lower, upper)` of a column family.

        Raise CorruptionError or OSError if the MANIFEST cannot be read.
        """
        self._tables = tables
        runs = tables.runs(family, lower, upper)
        self._runs = sorted(runs, key=lambda run: (run.files[0].level, -_newest(run)))
        self._largest = [[file.largest_key for file in run.files] for run in self._runs]
        self._sharing = len(runs)
        """The number of runs that the last lookup read, among which the byte budget is divided."""

    def find(self, keys: ByteStrings, plain_bytes: int) -> StoredValues | None:
        """Look up the sorted `keys` in the SST files and return the newest value of each.

        To limit memory, reading stops after about `plain_bytes` uncompressed bytes (at most twice
        that, plus one block per sorted run of SST files). The result may then hold values for only
        the first few keys, but always for at least one.

        Return None if a key that was looked up does not exist. Raise UnreadableError,
        CorruptionError or StorageError if the SST files cannot be read.
        """
        listed, count = keys.tolist(), len(keys)
        newest = np.zeros(count, np.uint64)
        source = np.full(count, -1)
        row = np.zeros(count, np.int64)
        found: list[ByteStrings] = []
        share, least = plain_bytes // max(1, self._sharing), plain_bytes // max(1, len(self._runs))
        left = plain_bytes
        for run, largest in zip(self._runs, self._largest, strict=True):
            is_wanted = source[:count] < 0
            if not run.files[0].level:
                # Level 0 files overlap, so each may have a newer version.
                is_wanted |= newest[:count] >> np.uint64(KIND_BITS) <= _newest(run)
            wanted = np.flatnonzero(is_wanted)
            if not len(wanted):
                continue
            room = max(1, least, min(share, left))
            file_blocks, count = self._read(run, largest, listed[:count], wanted, room)
            if not file_blocks:
                continue
            left -= sum(group.size for group in file_blocks)
            columns = records(file_blocks)
            wanted = wanted[wanted < count]
            rows, is_found = search(columns.keys, keys.take(wanted))
            rows, wanted = rows[is_found], wanted[is_found]
            is_newer = columns.trailers[rows] >= newest[wanted]
            rows, wanted = rows[is_newer], wanted[is_newer]
            newest[wanted] = columns.trailers[rows]
            source[wanted], row[wanted] = len(found), rows
            found.append(columns.values)
        self._sharing = len(found)
        source, row, kinds = source[:count], row[:count], newest[:count] & _KIND_MASK
        is_blob = kinds == blob_index.KIND
        if (source < 0).any() or not (is_blob | (kinds == _VALUE)).all():
            return None
        return StoredValues(_gathered(found, source, row), is_blob)

    def has_record(self, key: bytes) -> bool:
        """Return whether any SST file has a record of `key`, even a deletion; raise like `find`."""
        for run, largest in zip(self._runs, self._largest, strict=True):
            blocks, _ = self._read(run, largest, [key], np.zeros(1, np.int64), 1)
            if blocks and search(records(blocks).keys, ByteStrings.of([key]))[1][0]:
                return True
        return False

    def _read(
        self,
        run: SortedRun,
        largest: Sequence[bytes],
        keys: Sequence[bytes],
        wanted: I64,
        plain_bytes: int,
    ) -> tuple[list[FileBlocks], int]:
        """Read the data blocks that may contain certain keys from non-overlapping SST files.

        - `run`: the SST files, in key order.
        - `largest`: the largest key of each of those files.
        - `keys`, `wanted`: the sorted keys, and the positions of those to search for.
        - `plain_bytes`: the number of uncompressed bytes after which reading stops.

        Return the blocks and a count: the blocks cover `keys[:count]`. The count is less than
        `len(keys)` if reading stopped at the limit.
        """
        file_blocks: list[FileBlocks] = []
        left, file_number = plain_bytes, 0
        numbers = iter(wanted.tolist())
        number = next(numbers, None)
        while number is not None:
            file_number = bisect_left(largest, keys[number], file_number)
            if file_number == len(largest):
                break
            file = run.files[file_number]
            if keys[number] < file.smallest_key:
                number = next(numbers, None)
                continue
            if left <= 0:
                return file_blocks, number
            table = self._tables.open(file)
            # The blocks to read, the first key of each, and their compressed size.
            blocks: list[int] = []
            firsts: list[int] = []
            stored, reached = 0, b""
            while number is not None and (key := keys[number]) <= file.largest_key:
                if key > reached and (block := table.block_of(key)) is not None:
                    if stored >= left:
                        break
                    blocks.append(block)
                    firsts.append(number)
                    stored += table.stored_size(block)
                    reached = table.separator(block)
                number = next(numbers, None)
            if not blocks:
                continue
            content = table.read_single(blocks, left)
            file_blocks.append(content)
            if len(content) < len(blocks):
                return file_blocks, firsts[len(content)]
            left -= content.size
        return file_blocks, len(keys)


def _newest(run: SortedRun) -> int:
    """Return the highest RocksDB sequence number in the SST files of `run`."""
    return max(file.largest_sequence for file in run.files)


def _gathered(found: Sequence[ByteStrings], source: I64, row: I64) -> ByteStrings:
    """Combine byte strings from several batches into one batch.

    Item `i` of the result is row `row[i]` of the batch `found[source[i]]`.
    """
    if len(found) == 1:
        return found[0].take(row)
    parts = [np.flatnonzero(source == number) for number in range(len(found))]
    pieces = [strings.take(row[part]) for strings, part in zip(found, parts, strict=True)]
    joined = ByteStrings.joined([piece for piece in pieces if len(piece)])
    places = np.empty(len(row), np.int64)
    places[np.concatenate(parts)] = np.arange(len(row))
    return joined.take(places)
