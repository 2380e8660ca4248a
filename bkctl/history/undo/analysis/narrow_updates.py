"""Compares the stored rows of updates, so that only their changed columns become SQL literals.

A narrow row has the literals of some columns, and last its place. That is enough for an update that
is its row's only write, unless it changes a pinned column: one on which the row's key, other rows
or the statement's checks depend. A narrow row has the pinned columns, and then the changed ones.

The other columns are still checked for corruption, and enter the hash of the row's content.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from contextlib import contextmanager
from itertools import repeat

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import I64, SLACK, U64, ByteStrings, Mask, gather
from bkctl.export.formats.value_literals import literals
from bkctl.history.undo.decide import Row
from bkctl.history.undo.statements import TableStatements
from bkctl.tidb.row.decode import DamagedRowError
from bkctl.tidb.schema.table_info import UNSIGNED, Column
from bkctl.tidb.values import decode_column as kinds
from bkctl.tidb.values.table_decoder import ColumnCells

Narrow = tuple[tuple[int, ...], Row, Row]
"""The positions of some columns, and the narrow rows before and after an update."""

_WORD = 8
_FRACTION_BITS, _TIME_BITS = 24, 41
_MASKS = np.array([(1 << 8 * size) - 1 for size in range(_WORD + 1)], np.uint64)
_MIXER, _NULL = np.uint64(0x9E3779B97F4A7C15), np.uint64(0x5851F42D4C957F2D)
_NAMED = kinds.ENUM, kinds.SET
_LEAST_SPARED = 4
_CELLS_AT_ONCE = 1 << 15


class Comparison(Struct, frozen=True):
    """What some updates have changed.

    - `narrow`: for each update, its narrow rows, or None if it needs all columns.
    - `lost` and `gained`: hashes of the old and the new contents. Equal literals give equal hashes.
    """

    narrow: list[Narrow | None]
    lost: list[int]
    gained: list[int]


class NarrowUpdates:
    """Makes the narrow rows of a table, in which the columns at the positions `pinned` are kept."""

    def __init__(self, sql: TableStatements, pinned: Set[int]) -> None:
        self._sql, self._pinned = sql, sorted(pinned)
        self._columns = [sql.column_history.shown(each) for each in sql.stored]
        alike: dict[object, list[int]] = {}
        for n, column in enumerate(self._columns):
            # A key's column is rarely in the row, which would slow its group down.
            alike.setdefault(n if n in pinned else _likeness(column), []).append(n)
        self._groups = [np.array(each) for each in alike.values()]
        self._members = [[sql.stored[n] for n in each] for each in alike.values()]
        self._is_pinned = np.isin(np.arange(len(sql.stored)), self._pinned)
        self._weights = np.zeros(len(sql.stored), np.uint64)
        self._weights[sql.content] = np.cumprod(np.full(len(sql.content), _MIXER))

    @classmethod
    def of(cls, sql: TableStatements, pinned: Set[int]) -> NarrowUpdates | None:
        """Return None if the table's statements need all columns, or if few could be spared."""
        every = {*pinned, *sql.pinned}
        return cls(sql, every) if len(sql.stored) - len(every) > _LEAST_SPARED else None

    def compare(self, updates: Sequence[tuple[bytes, bytes, bytes]], is_sole: Mask) -> Comparison:
        """Compare updates, each given as its key, old value and new value.

        Only those that `is_sole` marks get narrow rows. Raise CorruptionError if any is corrupt.
        """
        found, step = Comparison([], [], []), _CELLS_AT_ONCE // len(self._columns) + 1
        for first in range(0, len(updates), step):
            self._compare(updates[first : first + step], is_sole[first : first + step], found)
        return found

    def _compare(
        self, updates: Sequence[tuple[bytes, bytes, bytes]], is_sole: Mask, found: Comparison
    ) -> None:
        sql, count = self._sql, len(updates)
        hashes, groups = np.zeros(2 * count, np.uint64), list[tuple[I64, ColumnCells]]()
        is_changed = np.empty((count, len(self._columns)), np.bool_)
        # For each update: the position, old literal and new literal of each changed column.
        changes: list[list[tuple[int, str, str]]] = [[] for _ in updates]
        with sql.stored_rows([(e[0], e[side]) for side in (1, 2) for e in updates]) as rows:
            kept = {sql.stored[n].id: sql.literals(sql.stored[n], rows) for n in self._pinned}
            places = sql.places_of([each[0] for each in updates] * 2, rows, kept)
            for own, cells in zip(self._groups, rows.side_by_side(self._members), strict=True):
                with _by_row(len(own), count):
                    differs, marks = _compared(self._columns[own[0]], cells)
                is_changed[:, own] = differs.reshape(count, -1)
                marks *= _MIXER
                marks ^= marks >> np.uint64(32)
                hashes += marks.reshape(2 * count, -1) @ self._weights[own]
                groups.append((own, cells))
            is_changed[~is_sole | is_changed[:, self._is_pinned].any(axis=1)] = False
            for own, cells in groups:
                for slot in np.flatnonzero(is_changed[:, own].any(axis=0)).tolist():
                    n = int(own[slot])
                    changed = np.flatnonzero(is_changed[:, n])
                    index = np.concatenate((changed, changed + count)) * len(own) + slot
                    texts = literals(self._columns[n], _taken(cells, index))
                    for at, old, new in zip(
                        changed.tolist(), texts, texts[len(changed) :], strict=False
                    ):
                        if old != new:
                            changes[at].append((n, old, new))
        starts = zip(*kept.values(), strict=True) if kept else repeat(())
        for change, start, place in zip(changes, starts, places, strict=False):
            if change:
                columns, olds, news = zip(*sorted(change), strict=True)
                before, after = (*start, *olds, place), (*start, *news, place)
                found.narrow.append(((*self._pinned, *columns), before, after))
            else:
                found.narrow.append(None)
        found.lost.extend(hashes[:count].tolist())
        found.gained.extend(hashes[count:].tolist())


def _likeness(column: Column) -> object:
    """Return what the columns that `_compared` treats alike have in common."""
    kind = column.type
    if kind.kind in kinds.TEXTS:
        return "text"
    return kind.kind, column.has(UNSIGNED), kind.decimals, tuple(kind.elements or ())


@contextmanager
def _by_row(width: int, count: int) -> Iterator[None]:
    """Make a DamagedRowError name an update, instead of one of its `width` old or new values."""
    try:
        yield
    except DamagedRowError as e:
        raise DamagedRowError(e.row // width % count, str(e)) from None


def _taken(cells: ColumnCells, index: I64) -> ColumnCells:
    return ColumnCells(cells.values.take(index), cells.is_null[index])


def _compared(column: Column, cells: ColumnCells) -> tuple[Mask, U64]:
    """Compare a column's old values, which are the first half of `cells`, with its new ones.

    Return which may have another literal, and a number for each cell that only its literal
    determines. Raise DamagedRowError for any value that has no literal.
    """
    values, kind, count = cells.values, column.type.kind, len(cells.values) // 2
    if kind in kinds.INTEGER_TYPES:
        marks = kinds.decode_integers(column, values).view(np.uint64)
        is_changed = marks[:count] != marks[count:]
    elif kind in kinds.REALS:
        numbers = kinds.reals(values)
        is_changed = numbers[:count].view(np.uint64) != numbers[count:].view(np.uint64)
        with np.errstate(over="ignore", invalid="ignore"):
            exact = numbers.astype(np.float32) if kind == kinds.FLOAT else numbers
            marks = np.where(np.isnan(exact), 0, exact).astype(np.float64).view(np.uint64)
    elif kind == kinds.BIT or (kind in _NAMED and "" in (column.type.elements or ())):
        marks = kinds.unsigned(values)
        is_changed = marks[:count] != marks[count:]
    elif kind in kinds.MOMENTS:
        marks = kinds.unsigned(values)
        is_changed = marks[:count] != marks[count:]
        marks >>= np.uint64(_TIME_BITS if kind == kinds.DATE else _FRACTION_BITS)
    elif kind in kinds.TEXTS:
        is_changed, marks = _differs(values), _marks(values)
    else:
        is_changed = _differs(values)
        own = np.flatnonzero(is_changed)
        texts = kinds.texts(column, values.take(np.concatenate((np.arange(count), own + count))))
        found = _marks(
            ByteStrings(np.concatenate((texts.data, SLACK)), texts.starts, texts.lengths)
        )
        marks = np.tile(found[:count], 2)
        marks[own + count] = found[count:]
    if cells.is_null.any():
        is_changed |= cells.is_null[:count] != cells.is_null[count:]
        marks[cells.is_null] = _NULL
    return is_changed, marks


def _differs(values: ByteStrings) -> Mask:
    """Return which strings of the first half differ from their counterparts in the second."""
    count = len(values) // 2
    olds, news = values.slice(0, count), values.slice(count, 2 * count)
    is_changed: Mask = olds.lengths != news.lengths
    own = np.flatnonzero(~is_changed)
    olds, news = olds.take(own), news.take(own)
    if olds.lengths.max(initial=0) <= _WORD:
        is_changed[own] = _first_words(olds) != _first_words(news)
    elif (is_other := olds.side_by_side() != news.side_by_side()).any():
        own, starts = own[olds.lengths > 0], (np.cumsum(olds.lengths) - olds.lengths)
        is_changed[own] = np.logical_or.reduceat(is_other, starts[olds.lengths > 0])
    return is_changed


def _first_words(values: ByteStrings) -> U64:
    words: U64 = gather(values.data, values.starts, _WORD).view(np.uint64).ravel()
    return words & _MASKS.take(values.lengths, mode="clip")


def _marks(values: ByteStrings) -> U64:
    """Return a number for each string, made of its length and its first, middle and last bytes."""
    marks = _first_words(values) + values.lengths.astype(np.uint64)
    if values.lengths.max(initial=0) > _WORD:
        rest = np.maximum(values.lengths - _WORD, 0)
        for skipped in rest >> 1, rest:
            marks *= _MIXER
            marks += _first_words(ByteStrings(values.data, values.starts + skipped, values.lengths))
    return marks
