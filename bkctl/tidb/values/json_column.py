"""Converts a column of TiDB's binary JSON to text, with NumPy and one nesting level at a time.

This is a fast path for `json_text`, which describes the format. It never raises an error: whatever
is corrupt or unusual is left to that module, so the text and the errors are always the same.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from msgspec import Struct

from bkctl.codec.string_assembly import replaced
from bkctl.codec.strings import I64, SLACK, U8, ByteStrings, Mask, gather, put
from bkctl.tidb.values import json_text as single
from bkctl.tidb.values.float_text import plain_texts
from bkctl.tidb.values.int_text import integer_texts
from bkctl.tidb.values.json_text import ARRAY, INT, LITERAL, OBJECT, REAL, TEXT, UINT

_PIECE_BYTES = 512 << 10
_FEW_BYTES = 64 << 10
"""Less is converted faster document by document. Each document adds `_DOCUMENT_COST` bytes."""
_DOCUMENT_COST = 1 << 10
_LARGEST = 2 << 20
"""The size of the largest document, because the arrays can take 40 times as much memory."""
_DEEPEST = 100
_HEAD, _NAME, _MEMBER = 8, 6, 5
_LITERALS = ByteStrings.of([each.encode() for each in single.LITERALS])
_ESCAPES = ByteStrings.of([single.escaped(bytes([each])).encode() for each in range(128)])
_NOTHING = np.empty(0, np.int64)
_UNKNOWN = 1 << 40
# The least size of a value of each type.
_SIZES = np.full(256, _UNKNOWN)
_SIZES[[OBJECT, ARRAY, INT, UINT, REAL, *single.TIMES]], _SIZES[[LITERAL, TEXT]] = 8, 1


class JsonTexts(Struct, frozen=True):
    """The texts of a column's documents.

    - `left`: the rows that the caller must convert with `json_text`, in ascending order. Their
      texts are empty, as are those of empty cells.
    - `has_whole_real`: whether a converted document has a DOUBLE such as 10.0.
    """

    texts: ByteStrings
    left: I64
    has_whole_real: bool

    def completed(self, texts: list[bytes]) -> ByteStrings:
        """Return the texts of all rows, given those of the rows that were `left`."""
        return replaced(self.texts, [(self.left, ByteStrings.of(texts))])


def json_texts(
    values: ByteStrings, *, is_untyped: bool = False, has_points: bool = False
) -> JsonTexts:
    """Convert the ordinary documents among `values` to text as TiDB displays it.

    With `is_untyped`, documents that have a `TypedValue` are left to the caller. With `has_points`,
    a whole DOUBLE keeps its decimal point, as in `json_for_loading`.
    """
    is_left, has_whole_real = values.lengths > 0, False
    converted: list[tuple[I64, ByteStrings]] = []
    for piece in _pieces(values.lengths):
        rows, tree = piece, _Tree(values.take(piece), is_untyped)
        if tree.is_odd.any():
            rows = rows[~tree.is_odd]
            if not len(rows):
                continue
            tree = _Tree(values.take(rows), is_untyped)
        texts = tree.texts(has_points)
        if not _is_ordinary(texts.data.tobytes()):
            is_kept = np.array([_is_ordinary(each) for each in texts.tolist()])
            rows, texts = rows[is_kept], texts.take(is_kept)
        converted.append((rows, texts))
        is_left[rows] = False
        has_whole_real |= tree.has_whole_real
    empty = ByteStrings(SLACK, *np.zeros((2, len(values)), np.int64))
    return JsonTexts(replaced(empty, converted), np.flatnonzero(is_left), has_whole_real)


def _pieces(lengths: I64) -> Iterator[I64]:
    """Yield the rows that are worth converting together, in groups that fit the CPU's cache."""
    rows = np.flatnonzero((lengths > 0) & (lengths <= _LARGEST))
    ends = np.cumsum(lengths[rows])
    if len(rows) and ends[-1] + _DOCUMENT_COST * len(rows) >= _FEW_BYTES:
        size = ends[-1] // (ends[-1] // _PIECE_BYTES + 1) + 1
        yield from np.split(rows, np.flatnonzero(np.diff(ends // size)) + 1)


def _is_ordinary(text: bytes) -> bool:
    """Return whether `text` is UTF-8, and has no character beyond ASCII that needs an escape."""
    try:
        characters = text.decode()
    except UnicodeDecodeError:
        return False
    return "\u2028" not in characters and "\u2029" not in characters


class _Level(Struct, frozen=True):
    """The objects and arrays of one nesting level, as indexes among all values of a `_Tree`.

    Their members are the values `[start, stop)`; each has `counts` of them, from `start + firsts`.
    """

    parents: I64
    counts: I64
    firsts: I64
    start: int
    stop: int


class _Tree:
    """All values in some documents: first the documents, then their members, and so on.

    `is_odd` marks the documents that `json_text` may reject or read differently. Like that
    function, the walk counts the bytes that it reads and stops at a document's size, so cycles and
    overlapping members cannot multiply the work.
    """

    def __init__(self, documents: ByteStrings, is_untyped: bool) -> None:
        self._data = np.concatenate((documents.side_by_side(), SLACK))
        self._ends, self._unread = np.cumsum(documents.lengths), documents.lengths.astype(float)
        self.is_odd: Mask = np.zeros(len(documents), np.bool_)
        self.has_whole_real = False
        self._levels: list[_Level] = []
        # For the members of objects: their indexes, and the offsets and lengths of their names.
        self._names: list[tuple[I64, I64, I64]] = [(_NOTHING, _NOTHING, _NOTHING)]
        starts = self._ends - documents.lengths
        found: list[tuple[U8, I64, I64]] = [
            (self._data[starts], starts + 1, np.arange(len(starts)))
        ]
        start = 0
        while True:
            kinds, at, owners = found[-1]
            is_outside = at + _SIZES.take(kinds) > self._ends.take(owners)
            if is_outside.any():
                self.is_odd[owners[is_outside]] = True
                at[is_outside] = 0
            nested = np.flatnonzero((kinds <= ARRAY) & ~is_outside)
            if not len(nested):
                break
            if len(self._levels) == _DEEPEST:
                self.is_odd[owners[nested]] = True
                break
            is_object, stop = kinds[nested] == OBJECT, start + len(at)
            found.append(self._members(start + nested, is_object, at[nested], owners[nested], stop))
            start = stop
        self._kinds: U8 = np.concatenate([each[0] for each in found])
        self._at: I64 = np.concatenate([each[1] for each in found])
        owners = np.concatenate([each[2] for each in found])
        self._strings = self._find_strings(owners)
        self._check_scalars(owners, is_untyped)

    def _numbers(self, at: I64, kind: str) -> I64:
        """Read an integer of the NumPy type `kind` at each offset."""
        return gather(self._data, at, int(kind[2:])).view(kind).ravel().astype(np.int64)

    def _of_kind(self, kind: int) -> I64:
        return np.flatnonzero(self._kinds == kind)

    def _count(self, owners: I64, at: I64, sizes: I64) -> None:
        """Count `sizes` bytes at `at` as read, and mark the documents that lack so many."""
        self._unread -= np.bincount(owners, sizes, len(self._unread))
        self.is_odd |= self._unread < 0
        self.is_odd[owners[at + sizes > self._ends.take(owners)]] = True

    def _members(
        self, parents: I64, is_object: Mask, at: I64, owners: I64, start: int
    ) -> tuple[U8, I64, I64]:
        """Add a level, and return the type, offset and document of each member of `parents`."""
        counts = self._numbers(at, "<u4")
        self._count(owners, at + _HEAD, counts * (_MEMBER + _NAME * is_object))
        counts[self.is_odd[owners]] = 0
        firsts = np.cumsum(counts) - counts
        order = np.arange(int(counts.sum()))
        self._levels.append(_Level(parents, counts, firsts, start, start + len(order)))
        if len(objects := np.flatnonzero(is_object & (counts > 0))):
            self._add_names(at[objects], owners[objects], counts[objects], start + firsts[objects])
        tables = at + _HEAD + _NAME * counts * is_object
        entries = np.repeat(tables - _MEMBER * firsts, counts) + _MEMBER * order
        kinds = self._data.take(entries)
        entries += 1
        places = np.repeat(at, counts) + self._numbers(entries, "<u4")
        return kinds, np.where(kinds == LITERAL, entries, places), np.repeat(owners, counts)

    def _add_names(self, at: I64, owners: I64, counts: I64, members: I64) -> None:
        """Record the names in non-empty objects, whose first members have the indexes `members`."""
        stops = np.cumsum(counts)
        firsts, order = stops - counts, np.arange(stops[-1])
        entries = np.repeat(at + _HEAD - _NAME * firsts, counts) + _NAME * order
        starts = np.repeat(at, counts) + self._numbers(entries, "<u4")
        lengths = self._numbers(entries + 4, "<u2")
        ends = starts + lengths
        # TiDB stores an object's names one after another.
        is_apart = ends[:-1] != starts[1:]
        is_apart[firsts[1:] - 1] = False
        self.is_odd[owners[stops.searchsorted(np.flatnonzero(is_apart), "right")]] = True
        self._count(owners, starts[firsts], np.add.reduceat(lengths, firsts))
        self._names.append((np.repeat(members - firsts, counts) + order, starts, lengths))

    def _find_strings(self, owners: I64) -> tuple[I64, ByteStrings]:
        """Return the indexes and the bytes of the strings."""
        own = self._of_kind(TEXT)
        at = self._at[own]
        lengths, starts = self._data.take(at).astype(np.int64), at + 1
        longer = np.flatnonzero(lengths >= 0x80)
        for shift in (7, 14):
            byte = self._data.take(starts[longer]).astype(np.int64)
            lengths[longer] += (byte - 1) << shift
            starts[longer] += 1
            longer = longer[byte >= 0x80]
        lengths[longer] = _UNKNOWN
        self._count(owners[own], starts, lengths)
        return own, ByteStrings(self._data, starts, lengths)

    def _check_scalars(self, owners: I64, is_untyped: bool) -> None:
        own = self._of_kind(LITERAL)
        literals = self._data[self._at[own]]
        unknown = own[literals >= len(_LITERALS)]
        self.is_odd[owners[unknown]] = True
        own = self._of_kind(REAL)
        is_finite = np.isfinite(self._numbers(self._at[own], "<i8").view(np.float64))
        infinite = own[~is_finite]
        self.is_odd[owners[infinite]] = True
        if is_untyped:
            self.is_odd[owners[(self._kinds > TEXT) | (self._kinds == UINT)]] = True

    def _scalars(self, has_points: bool) -> Iterator[tuple[I64, ByteStrings]]:
        """Yield the indexes and the texts of the values that are no strings, objects or arrays."""
        for kind in np.flatnonzero(np.bincount(self._kinds)).tolist():
            if kind in (OBJECT, ARRAY, TEXT):
                continue
            own = self._of_kind(kind)
            if kind == LITERAL:
                yield own, _LITERALS.take(self._data[self._at[own]].astype(np.int64))
                continue
            numbers = self._numbers(self._at[own], "<i8")
            if kind in (INT, UINT):
                yield own, integer_texts(numbers if kind == INT else numbers.view(np.uint64))
                continue
            if kind == REAL:
                reals = numbers.view(np.float64)
                sizes = np.abs(reals)
                is_plain = (sizes >= single.LEAST_PLAIN) & (sizes < single.MOST_PLAIN)
                is_plain |= sizes == 0
                is_whole = is_plain & (reals == np.rint(reals))
                self.has_whole_real = bool(is_whole.any())
                if has_points:
                    is_plain &= ~is_whole
                yield own[is_plain], plain_texts(reals[is_plain])
                own, numbers = own[~is_plain], numbers[~is_plain]
            text_of = (single.FIXED_FOR_LOADING if has_points else single.FIXED)[kind]
            stored = numbers.astype("<i8").tobytes()
            texts = [text_of(stored, at).encode() for at in range(0, len(stored), 8)]
            yield own, ByteStrings.of(texts)

    def texts(self, has_points: bool) -> ByteStrings:
        """Return the text of each document. None may be odd."""
        scalars, (quoted, strings) = list(self._scalars(has_points)), self._strings
        # A value's size includes its name and the two bytes before it, which are ", " or an
        # opening bracket and the room for the closing one.
        sizes = np.full(len(self._kinds), 2)
        sizes[quoted] += strings.lengths + 2
        for own, texts in scalars:
            sizes[own] += texts.lengths
        heads = np.zeros(len(sizes), np.int64)
        named, starts, lengths = (np.concatenate(each) for each in zip(*self._names, strict=True))
        heads[named] = lengths + len('"": ')
        sizes += heads
        at = self._lay_out(sizes, heads)
        count = len(self._ends)
        bounds = np.append(at[:count], at[count - 1] + sizes[count - 1] - 2)
        text = np.full(bounds[-1] + len(SLACK), ord(" "), np.uint8)
        bodies = at + heads
        put(text, at[named] + 1, ByteStrings(self._data, starts, lengths))
        put(text, bodies[quoted] + 1, strings)
        special = np.flatnonzero((text < ord(" ")) | (text == ord('"')) | (text == ord("\\")))
        for own, texts in scalars:
            put(text, bodies[own], texts)
        ends, colons = at + sizes - 2, bodies[named] - 2
        text[ends[count:]], text[colons] = ord(","), ord(":")
        for quotes in (at[named], colons - 1, bodies[quoted], ends[quoted] - 1):
            text[quotes] = ord('"')
        # A closing bracket replaces the comma after the last member.
        for kind, brackets in ((OBJECT, b"{}"), (ARRAY, b"[]")):
            own = self._of_kind(kind)
            text[bodies[own]], text[ends[own] - 1] = brackets
        return _with_escapes(text, bounds, special)

    def _lay_out(self, sizes: I64, heads: I64) -> I64:
        """Add the members' `sizes` to their parents', and return each value's offset as text."""
        offsets = []
        for level in reversed(self._levels):
            sums = np.concatenate(([0], np.cumsum(sizes[level.start : level.stop])))
            before = sums[level.firsts]
            sizes[level.parents] += np.maximum(sums[level.firsts + level.counts] - before, 2)
            offsets.append((level, sums[:-1], before))
        at, whole = np.empty(len(sizes), np.int64), sizes[: len(self._ends)] - 2
        at[: len(whole)] = np.cumsum(whole) - whole
        for level, own, before in reversed(offsets):
            inside = at[level.parents] + heads[level.parents] + 1
            at[level.start : level.stop] = own + np.repeat(inside - before, level.counts)
        return at


def _with_escapes(text: U8, bounds: I64, special: I64) -> ByteStrings:
    """Return the strings between `bounds`, with the bytes at the offsets `special` escaped."""
    if len(special):
        escapes = _ESCAPES.take(text[special].astype(np.int64))
        added = np.concatenate(([0], np.cumsum(escapes.lengths - 1)))
        text = np.insert(text, np.repeat(special, escapes.lengths - 1), 0)
        put(text, special + added[:-1], escapes)
        bounds = bounds + added[special.searchsorted(bounds)]
    return ByteStrings(text, bounds[:-1], np.diff(bounds))
