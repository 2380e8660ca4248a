"""Reads one run of files on, and decodes what was read of many runs at once."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from bkctl.codec.strings import I64
from bkctl.errors import CorruptionError
from bkctl.sst.read.batch_decoder import Columns, TooManyError, row_counts
from bkctl.sst.read.key_expansion import Suffixes
from bkctl.sst.read.uncompressed_blocks import PlainBlocks
from bkctl.store.scan.decoded_blocks import Stretch, records, sizes_of
from bkctl.store.scan.table_cache import SortedRun, SstTable, Tables

MAX_TRAILER = (1 << 64) - 1
# Of runs of which less was read, all is decoded together.
_SMALL = 1 << 20
# How many plain bytes a stored one comes to, before anything was read.
_USUAL_RATIO = 2.0
# So many times as many bytes as expected are taken.
_SURPRISE = 1.5
# Of the share of blocks that would just do, so much is kept: records are not spread evenly.
_SAFELY = 0.75

Position = tuple[bytes, int]
"""Where a record stands in the order of internal keys: (user key, inverted trailer)."""


def position(columns: Columns, index: int) -> Position:
    """Where a record stands."""
    return columns.keys[index], MAX_TRAILER - int(columns.trailers[index])


class Cursor:
    """How far one run is read, of its blocks that can hold keys of `[lower, upper)`.

    What is wanted of it is told by the indexes of its files first, so that a file is asked once for
    many blocks. `stretches` are those read and not decoded yet, of `size` bytes; those compressed
    with `reused_codec` as they are stored, too. `taken` bytes were decoded. All records up to
    `reached` are in what was read, once `read` was called.
    """

    def __init__(
        self, tables: Tables, run: SortedRun, lower: bytes, upper: bytes, reused_codec: str
    ) -> None:
        self._tables, self._files = tables, run.files
        self._lower, self._upper, self._reused_codec = lower, upper, reused_codec
        # The file at hand, and its blocks: the next to read, to plan, and behind the last.
        self._file = 0
        self._table: SstTable | None = None
        self._block = self._planned = self._stop = 0
        self._stored_bytes, self._ratio = 0, _USUAL_RATIO
        self._last: Position | None = None
        self.reached: Position = b"", -1
        self.stretches: list[Stretch] = []
        self.size = self.taken = 0
        # Where each stretch began: `_file`, `_block` and `_stop` then.
        self._beginnings: list[tuple[int, int, int]] = []

    @property
    def goes_on(self) -> bool:
        """Whether there may be records behind those that were read."""
        return self._file < len(self._files)

    def plan(self, beyond: bytes | None, least: int, most: int) -> int:
        """Have more of one file read, until behind a key; returns about how many plain bytes.

        They are from about `least` to `most`, but one block in any case. Without a key to get
        behind, they are as many as there may be.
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
        """Read what was planned, or less where that is more by far than was expected."""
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
            # The last separator may lie behind the first key of the next file.
            self.reached = file.largest_key, -1
        # Whether it stays open is for `tables` to say.
        self._table = None

    def _read_blocks(self, table: SstTable, level: int) -> None:
        # Records that were flushed have sequence numbers: no block of them serves as it is.
        is_flushed = level == 0 and table.sequence is None
        is_reused = self._reused_codec == table.codec and not is_flushed
        most = int(_SURPRISE * self._stored_bytes * self._ratio)
        stretch = table.read(self._block, self._planned, most, for_reuse=is_reused)
        self._beginnings.append((self._file, self._block, self._stop))
        size, stop = stretch.size, self._block + len(stretch)
        self._ratio = size / table.stored_bytes(self._block, stop)
        self._block = self._planned = stop
        self._stored_bytes = 0
        self.size += size
        self.stretches.append(stretch)

    def put_back(self, share: float) -> bool:
        """Keep only a share of the blocks that were read, one at least; whether any go back."""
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
        self._file, first, self._stop = self._beginnings[number]
        self._block = self._planned = first + count
        self._table = self._tables.open(self._files[self._file])
        self.read()
        return True

    def let_go(self) -> None:
        """Forget the stretches, which are decoded."""
        self.stretches, self._beginnings = [], []
        self.taken, self.size = self.taken + self.size, 0

    def decode_to(self, first: Position, last: Position) -> None:
        """Take note of the first and the last record that were decoded; see `decoded`."""
        if self._last is not None and first <= self._last:
            raise CorruptionError(f"keys are out of order at {first[0].hex().upper()}")
        self._last = last
        self.reached = max(self.reached, last)


def decoded(
    cursors: Sequence[Cursor], suffixes: Suffixes | None, rest: Columns | None, most: int
) -> tuple[list[Columns], list[Columns]]:
    """The records that were read and not decoded yet: pieces in order, and such that are in none.

    The values of all lie in one buffer, and those of `rest` are moved there. Where records turn out
    to be more than `most`, blocks are put back. Raises UnreadableError, CorruptionError.
    """
    read = [cursor for cursor in cursors if cursor.stretches]
    if not read:
        return [], []
    groups = [[cursor] for cursor in read if cursor.size >= _SMALL]
    if small := [cursor for cursor in read if cursor.size < _SMALL]:
        groups.append(small)
    sizes = [sizes_of(_stretches(group)) for group in groups]
    rooms = PlainBlocks.sharing(sizes, 0 if rest is None else len(rest.values.data))
    if rest is not None:
        rest.values = rest.values.moved(rooms[-1].data, rooms[-1].stop)
    in_order: list[Columns] = []
    mixed: list[Columns] = []
    left = most
    for group, room in zip(groups, rooms, strict=True):
        if (columns := _decode(group, suffixes, room, max(left, most // len(groups)))) is not None:
            left -= len(columns)
            (in_order if len(group) == 1 or columns.is_distinct else mixed).append(columns)
    return in_order, mixed


def _stretches(cursors: Sequence[Cursor]) -> list[Stretch]:
    return [stretch for cursor in cursors for stretch in cursor.stretches]


def _decode(
    cursors: Sequence[Cursor], suffixes: Suffixes | None, room: PlainBlocks, most: int
) -> Columns | None:
    """What was read of some runs, one run behind the other; None if no record is wanted."""
    columns, room = _at_most(cursors, suffixes, room, most)
    blocks = [sum(map(len, cursor.stretches)) for cursor in cursors]
    for cursor in cursors:
        cursor.let_go()
    if not len(columns):
        return None
    stops = np.array([len(columns)])
    if len(cursors) > 1:
        stops = np.cumsum(row_counts(columns, room))[np.cumsum(blocks) - 1]
    starts = np.concatenate(([0], stops[:-1]))
    _check_order(columns, starts)
    there = np.flatnonzero(starts < stops)
    ends = _positions(columns, starts[there]), _positions(columns, stops[there] - 1)
    for number, first, last in zip(there.tolist(), *ends, strict=True):
        cursors[number].decode_to(first, last)
    return columns


def _at_most(
    cursors: Sequence[Cursor], suffixes: Suffixes | None, room: PlainBlocks, most: int | None
) -> tuple[Columns, PlainBlocks]:
    """`most` records, or those of a block of each run, and the blocks that they are of."""
    while True:
        try:
            return records(_stretches(cursors), suffixes, room, most), room
        except TooManyError as e:
            are_fewer = [cursor.put_back(_SAFELY * e.share) for cursor in cursors]
        room = PlainBlocks(room.data, sizes_of(_stretches(cursors)), room.start)
        most = most if any(are_fewer) else None


def _positions(columns: Columns, index: I64) -> list[Position]:
    keys, trailers = columns.keys.take(index).tolist(), columns.trailers[index].tolist()
    return [(key, MAX_TRAILER - trailer) for key, trailer in zip(keys, trailers, strict=True)]


def _check_order(columns: Columns, starts: I64) -> None:
    """See that the records of each run are in the order of internal keys; runs begin at `starts`.

    Notes whether all keys are distinct and ascend.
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
        raise CorruptionError(f"keys are out of order at {key.hex().upper()}")
