"""Many byte strings in one buffer, looked at all at once: a column of keys or of values.

Nothing here runs once per string in Python. A string of known length is read as an element of a
view in which elements overlap (one begins at every byte), so that gathering strings is one
indexing operation.
"""

from __future__ import annotations

import builtins
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import groupby
from typing import Any, TypeVar

import numpy as np
import numpy.typing as npt

from bkctl.codec.stored_blocks import StoredBlocks

U8 = npt.NDArray[np.uint8]
U32 = npt.NDArray[np.uint32]
U64 = npt.NDArray[np.uint64]
I64 = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]
_Number = TypeVar("_Number", bound=np.generic)

_FEW = 1 << 16
_FEW_ROWS = 64
_NARROW = 256
# So many bytes between two strings are copied with them.
_GAP = 64
# Who reads some bytes past a string's end need not copy all strings to make room for that.
SLACK = np.zeros(64, np.uint8)
# To copy so many bytes takes as long as to handle a string by itself.
_FAR = 4096
_CACHED = 256 << 10
# Strings of about one length are handled together: from one of these lengths up to the next.
_STEPS = (0, 1, 2, 4, 8, 16, 32, 64, 96, 128, 192, 256, 384, 512, 768, 1024, 1280, 1536)
_STEP_OF = np.repeat(np.arange(len(_STEPS), dtype=np.uint8), np.diff((*_STEPS, _STEPS[-1] + 1)))
# So few are done one by one in less time than that takes.
_HANDFUL = 16


def gather(data: U8, offsets: I64, size: int) -> U8:
    """The `size` bytes at each offset, as the rows of a new matrix.

    Offsets must not be negative; IndexError where bytes would lie past the end of `data`.
    """
    if size == 0 or not len(offsets):
        return np.empty((len(offsets), size), np.uint8)
    if len(data) < size:
        raise IndexError(f"{size} bytes asked of a buffer of {len(data)}")
    every = np.ndarray((len(data) - size + 1,), f"V{size}", data, 0, (1,))
    return np.asarray(every[offsets].view(np.uint8)).reshape(len(offsets), size)


@lru_cache(16)
def prefix_masks(width: int) -> Callable[[npt.NDArray[Any]], U8]:
    """What gives, for some counts, rows of `width` bytes: so many with all bits set, then zeros."""
    keep = np.repeat(np.array([0xFF, 0], np.uint8), width)
    if width > _NARROW:
        return lambda counts: gather(keep, width - counts, width)
    table = gather(keep, np.arange(width, -1, -1), width)
    return lambda counts: table.take(counts, axis=0)


def distinct(numbers: npt.NDArray[np.integer[Any]]) -> tuple[npt.NDArray[np.integer[Any]], I64]:
    """The different numbers, none below zero, in order, and how often each is there."""
    if int(numbers.max(initial=0)) < _FEW:
        # Faster than `unique` by far, but takes memory for each number that there could be.
        counts = np.bincount(numbers)
        found = counts.nonzero()[0]
        return found, counts[found]
    return np.unique(numbers, return_counts=True)


def folded(operation: np.ufunc, rows: U8) -> U8:
    """All rows, at least one, as one: byte for byte by XOR, OR or AND.

    Many rows are taken for one long one: numpy is quick along a row, and slow from one to the next.
    """
    count, width = rows.shape
    whole = count - count % _FEW_ROWS
    if whole > _FEW_ROWS and width:
        few = operation.reduce(rows[:whole].reshape(-1, _FEW_ROWS * width), axis=0)
        rows = np.concatenate((few.reshape(_FEW_ROWS, width), rows[whole:]))
    one: U8 = operation.reduce(rows, axis=0)
    return one


def transposed(matrix: npt.NDArray[_Number]) -> npt.NDArray[_Number]:
    """The columns of a matrix as rows of a new one; each line of the cache is fetched once."""
    columns = np.empty(matrix.shape[::-1], matrix.dtype)
    step = _CACHED // max(1, matrix.strides[0]) + 1
    for first in range(0, len(matrix), step):
        columns[:, first : first + step] = matrix[first : first + step].T
    return columns


class ByteStrings:
    """Byte strings; string `i` is `data[starts[i] : starts[i] + lengths[i]]`.

    `width` is the length that all of them have, or None. They may lie in any order in `data`,
    and overlap. `common`, where it is known, tells how many bytes each has in common with the one
    before it, at their beginnings (or more, where that is all of the shorter one); that of the
    first means nothing. `stride` is how far apart they begin, where that is known to be the same
    for all of them. `blocks` are set where they are the values of records that go with the very
    keys they were read with: the stored blocks that these records make up.
    """

    __slots__ = ("blocks", "common", "data", "lengths", "starts", "stride", "width")

    def __init__(
        self,
        data: U8,
        starts: I64,
        lengths: I64,
        width: int | None = None,
        common: I64 | None = None,
        stride: int | None = None,
    ) -> None:
        """`width` saves looking whether all lengths are equal."""
        self.data, self.starts, self.lengths, self.common = data, starts, lengths, common
        self.stride = stride
        self.blocks: StoredBlocks | None = None
        self.width = _width_of(lengths) if width is None else width

    @classmethod
    def of(cls, strings: Sequence[bytes]) -> ByteStrings:
        """The same strings as objects of their own."""
        lengths = np.fromiter(map(len, strings), np.int64, len(strings))
        ends = np.cumsum(lengths)
        return cls(np.frombuffer(b"".join(strings), np.uint8), ends - lengths, lengths)

    @classmethod
    def of_rows(cls, rows: U8, lengths: I64) -> ByteStrings:
        """The first bytes of each row of a matrix, which is in one piece."""
        count, stride = rows.shape
        return cls(rows.reshape(-1), np.arange(count) * stride, lengths, stride=stride)

    @classmethod
    def joined(cls, pieces: Sequence[ByteStrings]) -> ByteStrings:
        """All strings of all pieces (each not empty), over one buffer.

        Where they are in several, it has the stretches that they span. What they have in common
        with those before them stays known.
        """
        if len(pieces) == 1:
            return pieces[0]
        data, starts = pieces[0].data, [piece.starts for piece in pieces]
        if any(piece.data is not data for piece in pieces):
            data, starts = _spanned(pieces)
        lengths = np.concatenate([piece.lengths for piece in pieces])
        joined = cls(data, np.concatenate(starts), lengths)
        commons = [piece.common for piece in pieces if piece.common is not None]
        if len(commons) == len(pieces):
            joined.common = np.concatenate(commons)
            for first in np.cumsum([len(piece) for piece in pieces[:-1]]).tolist():
                joined.common[first] = shared_bytes(joined[first - 1], joined[first])
        return joined

    def __len__(self) -> int:
        return len(self.starts)

    def __getitem__(self, index: int) -> bytes:
        start = int(self.starts[index])
        return self.data[start : start + int(self.lengths[index])].tobytes()

    def slice(self, start: int, stop: int) -> ByteStrings:
        """Strings `[start, stop)`, in the same buffer."""
        common = None if self.common is None else self.common[start:stop]
        starts, lengths = self.starts[start:stop], self.lengths[start:stop]
        sliced = ByteStrings(self.data, starts, lengths, self.width, common, self.stride)
        if self.blocks is not None:
            sliced.blocks = self.blocks.slice(start, stop)
        return sliced

    def take(self, index: I64 | Mask | builtins.slice) -> ByteStrings:
        """Those at the given positions, in the same buffer."""
        return ByteStrings(self.data, self.starts[index], self.lengths[index], self.width)

    def thinned(self, index: I64) -> ByteStrings:
        """Those at the given ascending positions.

        What they have in common with those before them stays known, for which strings must be in
        the order of their bytes; and so do `blocks`.
        """
        taken = self.take(index)
        if self.blocks is not None:
            taken.blocks = self.blocks.thinned(index, len(self))
        if self.common is not None and len(index):
            # In that order, two strings have in common what all between them have, too.
            firsts = np.concatenate(([0], index[:-1] + 1))
            taken.common = np.minimum.reduceat(self.common[: index[-1] + 1], firsts)
        return taken

    def trimmed(self, head: int, tail: int) -> ByteStrings:
        """Each without its first `head` and its last `tail` bytes; all must be that long."""
        width = None if self.width is None else self.width - head - tail
        # Strings that differ in their first bytes may go on with common ones.
        common = self.common if head == 0 else None
        starts, lengths = self.starts + head if head else self.starts, self.lengths - (head + tail)
        return ByteStrings(self.data, starts, lengths, width, common, self.stride)

    def rows(self) -> U8:
        """The strings as rows of a matrix, not to be changed; they must have one width."""
        if self.width is None:
            if len(self):
                raise ValueError("strings of several lengths are no matrix")
            return np.empty((0, 0), np.uint8)
        if self.stride is None or not len(self):
            return gather(self.data, self.starts, self.width)
        return self._part(self.stride, 0, self.width)

    def padded(self) -> U8:
        """The strings as rows of a matrix as wide as the longest, with zeros behind the others.

        It is not to be changed.
        """
        if self.width is not None:
            return self.rows()
        width = int(self.lengths.max(initial=0))
        data = self.data
        if len(self) and int(self.starts.max()) + width > len(data):
            data = np.concatenate((data, np.zeros(width, np.uint8)))
        rows = gather(data, self.starts, width)
        masks, step = prefix_masks(width), _CACHED // (width + 1) + 1
        for first in range(0, len(rows), step):
            rows[first : first + step] &= masks(self.lengths[first : first + step])
        return rows

    def last(self, size: int) -> U8:
        """The last `size` bytes of each, as rows not to be changed; all must be that long."""
        if self.stride is not None and self.width is not None and len(self):
            return self._part(self.stride, self.width - size, size)
        return gather(self.data, self.starts + self.lengths - size, size)

    def words(self, skipped: int, order: str = "<") -> U64:
        """The 8 bytes behind those skipped as numbers; below 0 that counts from the end."""
        if self.stride is not None and self.width is not None and len(self):
            rows = self._part(self.stride, skipped % self.width, 8)
        else:
            places = self.starts + self.lengths if skipped < 0 else self.starts
            rows = gather(self.data, places + skipped, 8)
        return rows.view(f"{order}u8")[:, 0].astype(np.uint64)

    def _part(self, stride: int, skipped: int, size: int) -> U8:
        """So many bytes of each behind those skipped, as rows where they are."""
        first, shape = int(self.starts[0]) + skipped, (len(self), size)
        rows: U8 = np.ndarray(shape, np.uint8, self.data, first, (stride, 1))
        rows.flags.writeable = False
        return rows

    def packed(self) -> ByteStrings:
        """The same strings; those of one width side by side, if they are not `stride` apart."""
        width = self.width
        if self.stride is not None or not width or not len(self):
            return self
        starts = np.arange(0, len(self) * width, width)
        return ByteStrings(self.side_by_side(), starts, self.lengths, width, self.common, width)

    def compact(self) -> ByteStrings:
        """The same strings over a buffer of their own: the stretches in which they lie."""
        if not len(self):
            return ByteStrings.of([])
        stride, longest = self.stride, self.width or int(self.lengths.max())
        if stride is not None and stride - longest <= _GAP:
            first = int(self.starts[0])
            data, starts = self.data[first : first + len(self) * stride].copy(), self.starts - first
        else:
            (data, starts), stride = _stretches_of(self), None
        common = None if self.common is None else self.common.copy()
        compact = ByteStrings(data, starts, self.lengths.copy(), self.width, common, stride)
        compact.blocks = self.blocks
        return compact

    def moved(self, data: U8, start: int) -> ByteStrings:
        """The same strings, their buffer copied into another one from `start` on."""
        data[start : start + len(self.data)] = self.data
        starts = self.starts + start
        moved = ByteStrings(data, starts, self.lengths, self.width, self.common, self.stride)
        moved.blocks = self.blocks
        return moved

    def side_by_side(self) -> U8:
        """All their bytes, one string's behind the other's."""
        if not len(self) or self.width == 0:
            return np.empty(0, np.uint8)
        if self.width is not None:
            # Copied as wholes: byte by byte takes twice as long, and more for short ones.
            return np.ascontiguousarray(as_scalars(self.rows(), "V")).view(np.uint8)
        ends = np.cumsum(self.lengths)
        data = np.empty(int(ends[-1]), np.uint8)
        put(data, ends - self.lengths, self)
        return data

    def tolist(self) -> list[bytes]:
        """The strings as objects of their own."""
        if not len(self):
            return []
        if self.width:
            strings: list[bytes] = as_scalars(self.rows(), "V").tolist()
            return strings
        first = int(self.starts.min())
        starts = self.starts - first
        ends = starts + self.lengths
        spanned = self.data[first : first + int(ends.max())]
        pairs = zip(starts.tolist(), ends.tolist(), strict=True)
        if len(spanned) > _FAR * len(self):
            return [spanned[start:end].tobytes() for start, end in pairs]
        data = spanned.tobytes()
        return [data[start:end] for start, end in pairs]

    def views(self) -> Iterator[memoryview]:
        """The strings where they lie."""
        bounds = map(builtins.slice, self.starts.tolist(), (self.starts + self.lengths).tolist())
        return map(np.ascontiguousarray(self.data).data.__getitem__, bounds)

    def equals(self, others: ByteStrings) -> bool:
        """Whether they are the same strings as others, one for one."""
        return np.array_equal(self.lengths, others.lengths) and np.array_equal(
            self.padded(), others.padded()
        )

    def shorter(self) -> I64 | int:
        """Of each string but the first: its length or that of the one before, whichever is less."""
        return np.minimum(self.lengths[1:], self.lengths[:-1]) if self.width is None else self.width

    def ascends(self) -> Mask:
        """Whether each string but the first is above the one before it."""
        if self.width == 0 or len(self) < 2:
            return np.zeros(max(len(self) - 1, 0), np.bool_)
        ascends: Mask
        if self.common is not None:
            data, starts, common = self.data, self.starts, self.common[1:]
            here = data.take(starts[1:] + common, mode="clip")
            ascends = here > data.take(starts[:-1] + common, mode="clip")
            ended = np.flatnonzero(common >= self.shorter())
            ascends[ended] = self.lengths[ended + 1] > self.lengths[ended]
            return ascends
        rows = self.scalars()
        ascends = rows[1:] > rows[:-1]
        if self.width is None:
            # Zeros behind a string do not count in a comparison; lengths tell what is longer.
            ascends |= (rows[1:] == rows[:-1]) & (self.lengths[1:] > self.lengths[:-1])
        return ascends

    def differs_from_previous(self, previous: bytes | None) -> Mask:
        """Whether each string is another than the one before it; `previous` precedes the first."""
        differs = np.empty(len(self), np.bool_)
        if len(self):
            differs[0] = self[0] != previous
            differs[1:] = self.differs()
        return differs

    def differs(self) -> Mask:
        """Whether each string but the first is another than the one before it."""
        if self.width == 0 or len(self) < 2:
            return np.zeros(max(len(self) - 1, 0), np.bool_)
        differs: Mask
        if self.common is not None:
            differs = self.common[1:] < (self.width or self.lengths[1:])
        else:
            rows = self.scalars()
            differs = rows[1:] != rows[:-1]
        if self.width is None:
            differs |= self.lengths[1:] != self.lengths[:-1]
        return differs

    def scalars(self) -> npt.NDArray[np.bytes_]:
        """The strings, not all empty, as scalars to compare: with zeros behind the shorter ones."""
        if self.stride is None or self.width is None:
            return as_scalars(self.padded(), "S")
        start, kind = int(self.starts[0]), f"S{self.width}"
        scalars: npt.NDArray[np.bytes_]
        scalars = np.ndarray((len(self),), kind, self.data, start, (self.stride,))
        return scalars


def _width_of(lengths: I64) -> int | None:
    """The one length that all are of, if there are any."""
    if not len(lengths):
        return None
    width: int = lengths.item(0)
    # A look at two of them mostly tells.
    if lengths.item(-1) != width or lengths.item(len(lengths) // 2) != width:
        return None
    return None if (lengths != width).any() else width


def _stretches_of(strings: ByteStrings) -> tuple[U8, I64]:
    """One buffer of the stretches in which strings lie, and where each begins in it."""
    order = np.argsort(strings.starts, kind="stable")
    starts = strings.starts[order]
    ends = np.maximum.accumulate(starts + strings.lengths[order])
    firsts = np.concatenate(([0], np.flatnonzero(starts[1:] - ends[:-1] > _GAP) + 1))
    lows, highs = starts[firsts], ends[np.append(firsts[1:], len(starts)) - 1]
    sizes = highs - lows
    places = np.cumsum(sizes) - sizes
    data = np.empty(int(sizes.sum()), np.uint8)
    put(data, places, ByteStrings(strings.data, lows, sizes))
    # Each stretch moves so far, and all strings in it.
    moved = np.empty_like(starts)
    moved[order] = starts + np.repeat(places - lows, np.diff(firsts, append=len(order)))
    return data, moved


def _spanned(pieces: Sequence[ByteStrings]) -> tuple[U8, list[I64]]:
    """One buffer of the stretches that pieces span, and where the strings of each begin in it."""
    buffers: list[U8] = []
    starts: list[I64] = []
    offset = 0
    # Pieces of one buffer may each span nearly all of it.
    for _, group in groupby(pieces, key=lambda piece: id(piece.data)):
        of_one = list(group)
        low = min(int(piece.starts.min()) for piece in of_one)
        high = max(int((piece.starts + piece.lengths).max()) for piece in of_one)
        buffers.append(of_one[0].data[low:high])
        starts += [piece.starts - low + offset for piece in of_one]
        offset += high - low
    return np.concatenate((*buffers, SLACK)), starts


def shared_bytes(left: bytes, right: bytes) -> int:
    """How many bytes two strings have in common at their beginnings."""
    pairs = zip(left, right, strict=False)
    return next((i for i, (a, b) in enumerate(pairs) if a != b), min(len(left), len(right)))


def as_scalars(rows: U8, kind: str) -> npt.NDArray[np.bytes_]:
    """Rows of a matrix as scalars: `S` to compare them (zeros at their ends do not count), or `V`.

    Rows must not be empty, and each one's bytes side by side.
    """
    scalars: npt.NDArray[np.bytes_] = rows.view(f"{kind}{rows.shape[1]}")[:, 0]
    return scalars


def every(data: U8, size: int) -> npt.NDArray[np.void]:
    """All stretches of `size` bytes, by where they begin."""
    found: npt.NDArray[np.void] = np.ndarray((len(data) - size + 1,), f"V{size}", data, 0, (1,))
    return found


def by_length(strings: ByteStrings) -> Iterator[tuple[I64 | builtins.slice, int, int | None]]:
    """The positions of strings of about one length, with the least and the most that may be.

    The most is less than twice the least. It is None for strings that are best handled one by one,
    as they are long or few. Empty ones are left out.
    """
    if strings.width is not None:
        if strings.width and len(strings):
            yield slice(None), strings.width, strings.width if strings.width <= _FAR else None
        return
    steps = _STEP_OF.take(strings.lengths, mode="clip")
    order = np.argsort(steps, kind="stable")
    stops = np.searchsorted(steps.take(order), _STEP_OF.take(_STEPS), side="right").tolist()
    behind = (*_STEPS[2:], None)
    for least, limit, start, stop in zip(_STEPS[1:], behind, stops, stops[1:], strict=False):
        if start < stop:
            yield order[start:stop], least, limit - 1 if limit and stop - start > _HANDFUL else None


def put(data: U8, at: I64, strings: ByteStrings) -> None:
    """Write strings to their places, which do not overlap."""
    for index, least, most in by_length(strings):
        some, places = strings.take(index), at[index]
        if most is None:
            _put_singly(data, places, some)
        elif some.width is not None:
            _put_alike(data, places, some.data, some.starts, some.width)
        else:
            # The first bytes of each, then the last ones: these overlap.
            _put_alike(data, places, some.data, some.starts, least)
            skipped = some.lengths - (most - least)
            _put_alike(data, places + skipped, some.data, some.starts + skipped, most - least)


def _put_alike(data: U8, at: I64, source: U8, starts: I64, length: int) -> None:
    """Copy strings of one length; so many at a time as stay in the processor's cache between."""
    places, strings, step = every(data, length), every(source, length), _CACHED // length + 1
    for first in range(0, len(at), step):
        places[at[first : first + step]] = strings[starts[first : first + step]]


def _put_singly(data: U8, at: I64, strings: ByteStrings) -> None:
    target, source = data.data, np.ascontiguousarray(strings.data).data
    places = zip(at.tolist(), strings.starts.tolist(), strings.lengths.tolist(), strict=True)
    for place, start, length in places:
        target[place : place + length] = source[start : start + length]
