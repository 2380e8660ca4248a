"""Read sorted runs of SST files incrementally, and decode the blocks of many runs at once."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from bkctl.codec.strings import I64
from bkctl.errors import CorruptionError
from bkctl.sst.read.batch_decoder import Columns, TooManyError, row_counts
from bkctl.sst.read.key_expansion import Suffixes
from bkctl.sst.read.uncompressed_blocks import PlainBlocks
from bkctl.store.scan.decoded_blocks import FileBlocks, records, uncompressed_block_sizes
from bkctl.store.scan.table_cache import SortedRun, SstTable, Tables
from bkctl.user_data import private_key

MAX_TRAILER = (1 << 64) - 1
# Runs with fewer pending bytes than this are decoded together.
_SMALL = 1 << 20
# The assumed compression ratio before any block has been read.
_USUAL_RATIO = 2.0
# A read stops at this multiple of the expected uncompressed size.
_SURPRISE = 1.5
# Safety factor for the share of blocks to keep, as records are not spread evenly.
_SAFELY = 0.75

Position = tuple[bytes, int]
"""A record's position in internal key order: (user key, inverted trailer)."""


def position(columns: Columns, index: int) -> Position:
    """Return a sort key for record `index` of a batch: user key ascending, then newest first."""
    return columns.keys[index], MAX_TRAILER - int(columns.trailers[index])


class Cursor:
    """A read position in one sorted run, which is a sequence of non-overlapping SST files.

    The cursor reads the data blocks for the keys `[lower, upper)`. Call `plan` to choose the next
    blocks, and then `read` to fetch them.

    - `reached`: all records up to this key and version have been read, once `read` has returned.
    - `stretches`: the blocks that have been read but not yet decoded, one item per read.
    - `size`: the uncompressed size of those blocks.
    - `taken`: the number of bytes decoded so far.

    If `reused_codec` is set, the blocks are kept for an SST writer that uses this codec.
    """

    def __init__(
        self, tables: Tables, run: SortedRun, lower: bytes, upper: bytes, reused_codec: str
    ) -> None:
        self._tables, self._files = tables, run.files
        self._lower, self._upper, self._reused_codec = lower, upper, reused_codec
        # The current file, and its block numbers: next to read, next to plan, and the end.
        self._file = 0
        self._table: SstTable | None = None
        self._block = self._planned = self._stop = 0
        self._stored_bytes, self._ratio = 0, _USUAL_RATIO
        self._last: Position | None = None
        self.reached: Position = b"", -1
        self.stretches: list[FileBlocks] = []
        self.size = self.taken = 0
        # The values of `_file`, `_block` and `_stop` at the start of each entry in `stretches`.
        self._read_starts: list[tuple[int, int, int]] = []

    @property
    def goes_on(self) -> bool:
        """Whether this cursor's SST files may have more records to read."""
        return self._file < len(self._files)

    def plan(self, beyond: bytes | None, least: int, most: int) -> int:
        """Choose the next data blocks for `read`; return their estimated uncompressed size.

        Blocks of the current SST file are chosen until they pass the key `beyond` and total about
        `least` uncompressed bytes. The total is limited to about `most` bytes, but at least one
        block is chosen. If `beyond` is None, only `most` applies.
        """
        table = self._table
        if table is None:
            table = self._table = self._tables.open(self._files[self._file])
            if self._stop == 0:
                self._block, self._stop = table.blocks(self._lower, self._upper)
                self._planned = self._block
        stored_bytes = 0
        if self._planned < self._stop:
            first, least, most = self._planned, int(least / self._ratio), int(most / self._ratio)
            self._planned = table.stop(first, self._stop, least, most, beyond)
            stored_bytes = table.stored_bytes(first, self._planned)
            self._stored_bytes += stored_bytes
        expected = int(stored_bytes * self._ratio)
        if self._planned < self._stop:
            self.reached = table.separator(self._planned - 1), -1
        else:
            self.read()
        return expected

    def read(self) -> None:
        """Read the data blocks that `plan` chose, or fewer if their size was underestimated."""
        if self._table is None:
            return
        file = self._files[self._file]
        if self._block < self._planned:
            self._read_blocks(self._tables.open(file), file.level)
        if self._block < self._stop:
            self.reached = self._table.separator(self._block - 1), -1
        else:
            self._tables.open(file).forget()
            self._file += 1
            self._stop = 0
            # The last index separator may be greater than the first key of the next file.
            self.reached = file.largest_key, -1
        # The table cache decides whether the file stays open.
        self._table = None

    def _read_blocks(self, table: SstTable, level: int) -> None:
        # Flushed records have sequence numbers, so their blocks cannot be reused unchanged.
        is_flushed = level == 0 and table.sequence is None
        most = int(_SURPRISE * self._stored_bytes * self._ratio)
        stretch = table.read(
            self._block, self._planned, most, "" if is_flushed else self._reused_codec
        )
        self._read_starts.append((self._file, self._block, self._stop))
        size, stop = stretch.size, self._block + len(stretch)
        self._ratio = size / table.stored_bytes(self._block, stop)
        self._block = self._planned = stop
        self._stored_bytes = 0
        self.size += size
        self.stretches.append(stretch)

    def put_back(self, share: float) -> bool:
        """Shrink the next batch by discarding its last data blocks, which are read again later.

        `share` is the fraction of the read but undecoded blocks to keep. At least one block is
        kept. Return whether any block was discarded.
        """
        total = sum(map(len, self.stretches))
        count = max(1, int(share * total))
        if count == total:
            return False
        number = 0
        while count > len(self.stretches[number]):
            count -= len(self.stretches[number])
            number += 1
        self.stretches[number:] = [self.stretches[number].first(count)]
        self.size = sum(stretch.size for stretch in self.stretches)
        self._file, first, self._stop = self._read_starts[number]
        self._block = self._planned = first + count
        self._table = self._tables.open(self._files[self._file])
        self.read()
        return True

    def release_decoded(self) -> None:
        """Free the SST blocks that this cursor has read; call this after decoding their records."""
        self.stretches, self._read_starts = [], []
        self.taken, self.size = self.taken + self.size, 0

    def note_decoded_range(self, first: Position, last: Position) -> None:
        """Advance the cursor past a newly decoded batch, whose records span `first` to `last`.

        Raise CorruptionError if the batch does not sort after the previous batch.
        """
        if self._last is not None and first <= self._last:
            raise CorruptionError(
                f"the SST files are corrupt: keys are out of order at {private_key(first[0])}"
            )
        self._last = last
        self.reached = max(self.reached, last)


def decoded(
    cursors: Sequence[Cursor], suffixes: Suffixes | None, held_back: Columns | None, most: int
) -> tuple[list[Columns], list[Columns]]:
    """Decode the SST data blocks that the `cursors` have read into record batches.

    - `cursors`: one reader per sorted run (sequence of non-overlapping SST files).
    - `suffixes`: a filter on MVCC timestamps. Records that do not match may be omitted.
    - `held_back`: records decoded earlier that the scan has not returned yet. Their values are
      moved into the same buffer as the new values, so that both can be merged.
    - `most`: the maximum number of records to decode. Excess blocks are left for a later call.

    Return two lists: the batches that are in key order, and the batches that still need sorting.
    Raise UnreadableError or CorruptionError if a block cannot be decoded.
    """
    read = [cursor for cursor in cursors if cursor.stretches]
    if not read:
        return [], []
    groups = [[cursor] for cursor in read if cursor.size >= _SMALL]
    if small := [cursor for cursor in read if cursor.size < _SMALL]:
        groups.append(small)
    sizes = [uncompressed_block_sizes(_stretches(group)) for group in groups]
    rooms = PlainBlocks.sharing(sizes, 0 if held_back is None else len(held_back.values.data))
    if held_back is not None:
        held_back.values = held_back.values.moved(rooms[-1].data, rooms[-1].stop)
    in_order: list[Columns] = []
    mixed: list[Columns] = []
    left = most
    for group, room in zip(groups, rooms, strict=True):
        if (columns := _decode(group, suffixes, room, max(left, most // len(groups)))) is not None:
            left -= len(columns)
            (in_order if len(group) == 1 or columns.is_distinct else mixed).append(columns)
    return in_order, mixed


def _stretches(cursors: Sequence[Cursor]) -> list[FileBlocks]:
    return [stretch for cursor in cursors for stretch in cursor.stretches]


def _decode(
    cursors: Sequence[Cursor], suffixes: Suffixes | None, room: PlainBlocks, most: int
) -> Columns | None:
    """Decode the SST data blocks that `cursors` have read into one record batch.

    Each cursor's records follow those of the previous cursor, without merging. `room` is the buffer
    to decompress into, and `most` limits the number of records. Return None if no record matches
    the MVCC timestamp filter `suffixes`.
    """
    columns, room = _at_most(cursors, suffixes, room, most)
    blocks = [sum(map(len, cursor.stretches)) for cursor in cursors]
    for cursor in cursors:
        cursor.release_decoded()
    if not len(columns):
        return None
    stops = np.array([len(columns)])
    if len(cursors) > 1:
        stops = np.cumsum(row_counts(columns, room))[np.cumsum(blocks) - 1]
    starts = np.concatenate(([0], stops[:-1]))
    _check_order(columns, starts)
    nonempty = np.flatnonzero(starts < stops)
    ends = _positions(columns, starts[nonempty]), _positions(columns, stops[nonempty] - 1)
    for number, first, last in zip(nonempty.tolist(), *ends, strict=True):
        cursors[number].note_decoded_range(first, last)
    return columns


def _at_most(
    cursors: Sequence[Cursor], suffixes: Suffixes | None, room: PlainBlocks, most: int | None
) -> tuple[Columns, PlainBlocks]:
    """Decode up to `most` records from the SST blocks that the `cursors` have read.

    Excess blocks are left for a later call. At least one block per cursor is decoded, even if that
    exceeds `most`. Return the records, and the blocks as decompressed into the buffer `room`.
    """
    while True:
        try:
            return records(_stretches(cursors), suffixes, room, most), room
        except TooManyError as e:
            are_fewer = [cursor.put_back(_SAFELY * e.share) for cursor in cursors]
        room = PlainBlocks(room.data, uncompressed_block_sizes(_stretches(cursors)), room.start)
        most = most if any(are_fewer) else None


def _positions(columns: Columns, index: I64) -> list[Position]:
    keys, trailers = columns.keys.take(index).tolist(), columns.trailers[index].tolist()
    return [(key, MAX_TRAILER - trailer) for key, trailer in zip(keys, trailers, strict=True)]


def _check_order(columns: Columns, starts: I64) -> None:
    """Raise CorruptionError if the records that were read from any one sorted run are out of order.

    `columns` holds the records of several sorted runs (sequences of non-overlapping SST files), one
    run after another. `starts` holds the position of each run's first record. As a side effect, set
    `columns.is_distinct` if all keys ascend even across the runs.
    """
    if columns.is_distinct:
        return
    ascends = columns.keys.ascends()
    columns.is_distinct = bool(ascends.all())
    if columns.is_distinct:
        return
    ascends[starts[(starts > 0) & (starts < len(columns))] - 1] = True
    if ascends.all():
        return
    newer_first = ~columns.keys.differs() & (columns.trailers[1:] < columns.trailers[:-1])
    out_of_order = np.flatnonzero(~(ascends | newer_first))
    if len(out_of_order):
        key = columns.keys[int(out_of_order[0]) + 1]
        raise CorruptionError(
            f"the SST files are corrupt: keys are out of order at {private_key(key)}"
        )
