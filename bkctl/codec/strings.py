"""Process batches of byte strings, such as keys or values, in one NumPy buffer.

The operations are vectorized to avoid running Python code per string. A string of known length is
read as an element of a view whose elements overlap (one starts at every byte), so gathering many
strings takes one indexing operation.
"""

from __future__ import annotations

import builtins
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import groupby, pairwise
from typing import Any

import numpy as np
import numpy.typing as npt

from bkctl.codec.stored_blocks import StoredBlocks

U8 = npt.NDArray[np.uint8]
U32 = npt.NDArray[np.uint32]
U64 = npt.NDArray[np.uint64]
I64 = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]

_FEW = 1 << 16
_FEW_ROWS = 64
_NARROW = 256
# A gap of up to this many bytes between two strings is copied along with them.
_GAP = 64
# Padding at the end of a buffer, so that reading slightly past a string's end needs no copy.
SLACK = np.zeros(64, np.uint8)
# Copying this many bytes takes as long as handling one string individually.
_FAR = 4096
_CACHED = 256 << 10
# Strings of similar length are handled together, in groups that start at these lengths.
_STEPS = (0, 1, 2, 4, 8, 16, 32, 64, 96, 128, 192, 256, 384, 512, 768, 1024, 1280, 1536)
_STEP_BY_LENGTH = np.repeat(
    np.arange(len(_STEPS), dtype=np.uint8), np.diff((*_STEPS, _STEPS[-1] + 1))
)
# Up to this many strings are faster to handle individually than as a group.
_HANDFUL = 16
# Padding strings to the longest may take this many bytes, or else double their size.
_MAX_PADDED = 32 << 20


def gather(data: U8, offsets: I64, size: int) -> U8:
    """Copy `size` bytes from each of several offsets of `data` into the rows of a new matrix.

    Offsets must not be negative. Raises IndexError if a row would extend past the end of `data`.
    """
    if size == 0 or not len(offsets):
        return np.empty((len(offsets), size), np.uint8)
    if len(data) < size:
        raise IndexError(f"cannot read {size} bytes from a buffer of {len(data)} bytes")
    every = np.ndarray((len(data) - size + 1,), f"V{size}", data, 0, (1,))
    return np.asarray(every[offsets].view(np.uint8)).reshape(len(offsets), size)


@lru_cache(16)
def prefix_masks(width: int) -> Callable[[npt.NDArray[Any]], U8]:
    """Return a function that turns an array of lengths into a matrix of byte masks.

    Each mask has `width` bytes, and ANDing with it keeps only a prefix of the given length. For
    example, `prefix_masks(3)` turns the lengths [1, 2] into the rows FF 00 00 and FF FF 00.
    """
    keep = np.repeat(np.array([0xFF, 0], np.uint8), width)
    if width > _NARROW:
        return lambda counts: gather(keep, width - counts, width)
    table = gather(keep, np.arange(width, -1, -1), width)
    return lambda counts: table.take(counts, axis=0)


def distinct(numbers: npt.NDArray[np.integer[Any]]) -> tuple[npt.NDArray[np.integer[Any]], I64]:
    """Return the sorted distinct values of non-negative `numbers`, and the count of each."""
    if int(numbers.max(initial=0)) < _FEW:
        # Much faster than `unique`, but needs memory for every possible value.
        counts = np.bincount(numbers)
        found = counts.nonzero()[0]
        return found, counts[found]
    return np.unique(numbers, return_counts=True)


def folded(operation: np.ufunc, rows: U8) -> U8:
    """Combine all rows of a byte matrix into one row with a bytewise XOR, OR or AND.

    The matrix must have at least one row. Groups of rows are treated as one long row, because NumPy
    is fast along a row and slow across rows.
    """
    count, width = rows.shape
    grouped = count - count % _FEW_ROWS
    if grouped > _FEW_ROWS and width:
        few = operation.reduce(rows[:grouped].reshape(-1, _FEW_ROWS * width), axis=0)
        rows = np.concatenate((few.reshape(_FEW_ROWS, width), rows[grouped:]))
    one: U8 = operation.reduce(rows, axis=0)
    return one


def transposed[Number: np.generic](matrix: npt.NDArray[Number]) -> npt.NDArray[Number]:
    """Return a transposed copy of a matrix, copying it block by block to use the CPU cache well."""
    columns = np.empty(matrix.shape[::-1], matrix.dtype)
    step = _CACHED // max(1, matrix.strides[0]) + 1
    for first in range(0, len(matrix), step):
        columns[:, first : first + step] = matrix[first : first + step].T
    return columns


class ByteStrings:
    """A batch of byte strings that share one NumPy buffer, so they can be processed together.

    String `i` is `data[starts[i] : starts[i] + lengths[i]]`. The strings may overlap and be in any
    order in `data`.

    The following attributes only speed up some operations, and may be None:
      width   the length of the strings, if all are equally long
      stride  the distance from one string's start to the next, if it is constant
      common  `common[i]` is the number of leading bytes that strings `i - 1` and `i` share.
              It may be too large if one is a prefix of the other. `common[0]` is meaningless.
      blocks  the SST data blocks that the strings were read from. It is set only for the
              values of key-value records whose keys have not been changed.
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
        """Create a batch in which string `i` is `data[starts[i] : starts[i] + lengths[i]]`.

        See the class docstring for the optional arguments. `width` is computed if it is omitted.
        """
        self.data, self.starts, self.lengths, self.common = data, starts, lengths, common
        self.stride = stride
        self.blocks: StoredBlocks | None = None
        self.width = _uniform_width(lengths) if width is None else width

    @classmethod
    def of(cls, strings: Sequence[bytes]) -> ByteStrings:
        """Build a batch by copying a sequence of bytes objects into one buffer."""
        lengths = np.fromiter(map(len, strings), np.int64, len(strings))
        ends = np.cumsum(lengths)
        return cls(np.frombuffer(b"".join(strings), np.uint8), ends - lengths, lengths)

    @classmethod
    def of_rows(cls, rows: U8, lengths: I64) -> ByteStrings:
        """Build a batch of byte strings from the rows of a contiguous matrix.

        String `i` is the first `lengths[i]` bytes of row `i`.
        """
        count, stride = rows.shape
        return cls(rows.reshape(-1), np.arange(count) * stride, lengths, stride=stride)

    @classmethod
    def joined(cls, pieces: Sequence[ByteStrings]) -> ByteStrings:
        """Concatenate several non-empty batches of byte strings into one batch.

        The bytes are copied only if the batches use different buffers. The result has the `common`
        attribute (shared prefix lengths) if every input batch has it.
        """
        if len(pieces) == 1:
            return pieces[0]
        data, starts = shared_buffer(pieces)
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
        """Return the strings `[start, stop)`, sharing this batch's buffer."""
        common = None if self.common is None else self.common[start:stop]
        starts, lengths = self.starts[start:stop], self.lengths[start:stop]
        sliced = ByteStrings(self.data, starts, lengths, self.width, common, self.stride)
        if self.blocks is not None:
            sliced.blocks = self.blocks.slice(start, stop)
        return sliced

    def take(self, index: I64 | Mask | builtins.slice) -> ByteStrings:
        """Return a batch of the byte strings that `index` selects, without copying them."""
        return ByteStrings(self.data, self.starts[index], self.lengths[index], self.width)

    def thinned(self, index: I64) -> ByteStrings:
        """Return a new batch of the byte strings at the ascending positions `index`.

        Unlike `take`, this method carries the attributes `common` and `blocks` over to the new
        batch. `common` is correct only if the strings are sorted.
        """
        taken = self.take(index)
        if self.blocks is not None:
            taken.blocks = self.blocks.thinned(index, len(self))
        if self.common is not None and len(index):
            taken.common = _common_among(self.common, index)
        return taken

    def trimmed(self, head: int, tail: int) -> ByteStrings:
        """Return a batch without the first `head` and the last `tail` bytes of each byte string.

        Every string must have at least `head + tail` bytes.
        """
        width = None if self.width is None else self.width - head - tail
        # Removing a head invalidates the common prefix lengths.
        common = self.common if head == 0 else None
        starts, lengths = self.starts + head if head else self.starts, self.lengths - (head + tail)
        return ByteStrings(self.data, starts, lengths, width, common, self.stride)

    def rows(self) -> U8:
        """Return a byte matrix with one string per row, which the caller must not modify.

        Raises ValueError unless all strings in the batch have the same length.
        """
        if self.width is None:
            if len(self):
                raise ValueError(
                    "byte strings of several lengths cannot be converted to a matrix; pad "
                    "them to equal length first"
                )
            return np.empty((0, 0), np.uint8)
        if self.stride is None or not len(self):
            return gather(self.data, self.starts, self.width)
        return self._part(self.stride, 0, self.width)

    def padded(self) -> U8:
        """Return the strings as matrix rows, padded with zeros to the longest string's length.

        The matrix must not be modified. One long string can make it huge; see `pads_well`.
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

    def paddable_spans(self) -> list[tuple[int, int]]:
        """Return the bounds `[start, stop)` of consecutive slices for which `pads_well` is true."""
        if pads_well(self):
            return [(0, len(self))]
        half = len(self) // 2
        later = self.slice(half, len(self)).paddable_spans()
        return self.slice(0, half).paddable_spans() + [(half + a, half + b) for a, b in later]

    def last(self, size: int) -> U8:
        """Return the last `size` bytes of each string as the rows of a read-only matrix.

        Every string must have at least `size` bytes.
        """
        if self.stride is not None and self.width is not None and len(self):
            return self._part(self.stride, self.width - size, size)
        return gather(self.data, self.starts + self.lengths - size, size)

    def words(self, skipped: int, order: str = "<") -> U64:
        """Read one 8-byte integer from each byte string, and return them all as a uint64 array.

        The integer starts at offset `skipped` of the string; -8 selects the last 8 bytes. `order`
        is "<" for little-endian or ">" for big-endian.
        """
        if self.stride is not None and self.width is not None and len(self):
            rows = self._part(self.stride, skipped % self.width, 8)
        else:
            places = self.starts + self.lengths if skipped < 0 else self.starts
            rows = gather(self.data, places + skipped, 8)
        return rows.view(f"{order}u8")[:, 0].astype(np.uint64)

    def _part(self, stride: int, skipped: int, size: int) -> U8:
        """Return a read-only matrix whose row `i` is `string_i[skipped : skipped + size]`.

        The strings must start `stride` bytes apart in the buffer. Nothing is copied.
        """
        first, shape = int(self.starts[0]) + skipped, (len(self), size)
        rows: U8 = np.ndarray(shape, np.uint8, self.data, first, (stride, 1))
        rows.flags.writeable = False
        return rows

    def slots(self) -> U8 | None:
        """Return a matrix whose row `i` starts with string `i`, and ends with arbitrary bytes.

        Nothing is copied, so return None unless the buffer has this layout.
        """
        if not self.stride or not len(self):
            return None
        first = int(self.starts[0])
        slots = self.data[first : first + len(self) * self.stride]
        return slots.reshape(-1, self.stride) if len(slots) == len(self) * self.stride else None

    def folded(self, operation: np.ufunc) -> U8:
        """Combine one or more strings of equal length with a bytewise XOR, OR or AND."""
        rows = self.rows()
        if self.stride is None or self.stride < rows.shape[1] or len(self) <= _FEW_ROWS:
            return folded(operation, rows)
        # Including the bytes between the strings is faster than copying the strings.
        first = int(self.starts[0])
        slots = self.data[first : int(self.starts[-1])].reshape(-1, self.stride)
        one: U8 = operation(folded(operation, slots)[: self.width], rows[-1])
        return one

    def packed(self) -> ByteStrings:
        """Return a batch of the same byte strings that is faster to view as a matrix.

        Strings of equal length that are scattered over the buffer are copied next to each other.
        Any other batch is returned unchanged.
        """
        width = self.width
        if self.stride is not None or not width or not len(self):
            return self
        starts = np.arange(0, len(self) * width, width)
        return ByteStrings(self.side_by_side(), starts, self.lengths, width, self.common, width)

    def compact(self) -> ByteStrings:
        """Return a copy of the batch whose buffer holds only the bytes that its strings use."""
        if not len(self):
            return ByteStrings.of([])
        stride, longest = self.stride, self.width or int(self.lengths.max())
        if stride is not None and stride - longest <= _GAP:
            first = int(self.starts[0])
            data, starts = self.data[first : first + len(self) * stride].copy(), self.starts - first
        else:
            (data, starts), stride = _copy_used_ranges(self), None
        common = None if self.common is None else self.common.copy()
        compact = ByteStrings(data, starts, self.lengths.copy(), self.width, common, stride)
        compact.blocks = None if self.blocks is None else self.blocks.compressed()
        return compact

    def moved(self, data: U8, start: int) -> ByteStrings:
        """Copy this batch of byte strings into the buffer `data`, starting at offset `start`.

        Returns a new batch with the same strings, which uses `data` as its buffer.
        """
        data[start : start + len(self.data)] = self.data
        starts = self.starts + start
        moved = ByteStrings(data, starts, self.lengths, self.width, self.common, self.stride)
        moved.blocks = self.blocks
        return moved

    def side_by_side(self) -> U8:
        """Return the concatenation of all strings as one byte array."""
        if not len(self) or self.width == 0:
            return np.empty(0, np.uint8)
        if self.width is not None:
            # Copy each string as one element; copying byte by byte takes at least twice as long.
            return np.ascontiguousarray(as_scalars(self.rows(), "V")).view(np.uint8)
        ends = np.cumsum(self.lengths)
        data = np.empty(int(ends[-1]), np.uint8)
        put(data, ends - self.lengths, self)
        return data

    def tolist(self) -> list[bytes]:
        """Return the strings as a list of bytes objects."""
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
        """Yield a memoryview of each string, without copying it."""
        bounds = map(builtins.slice, self.starts.tolist(), (self.starts + self.lengths).tolist())
        return map(np.ascontiguousarray(self.data).data.__getitem__, bounds)

    def equals(self, others: ByteStrings) -> bool:
        """Return whether `others` has the same strings in the same order."""
        if not np.array_equal(self.lengths, others.lengths):
            return False
        if not pads_well(self):
            return np.array_equal(self.side_by_side(), others.side_by_side())
        return np.array_equal(self.padded(), others.padded())

    def shorter(self) -> I64 | int:
        """Return an array whose element `i` is `min(len(self[i]), len(self[i + 1]))`.

        If all strings have the same length, that one number is returned instead.
        """
        return np.minimum(self.lengths[1:], self.lengths[:-1]) if self.width is None else self.width

    def ascends(self) -> Mask:
        """Return a boolean array whose element `i` says whether `self[i] < self[i + 1]`."""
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
        if not pads_well(self):
            return np.array([one < other for one, other in pairwise(self.tolist())])
        rows = self.scalars()
        ascends = rows[1:] > rows[:-1]
        if self.width is None:
            # The comparison ignores trailing zeros, so break ties by length.
            ascends |= (rows[1:] == rows[:-1]) & (self.lengths[1:] > self.lengths[:-1])
        return ascends

    def differs_from_previous(self, previous: bytes | None) -> Mask:
        """Return a boolean array that marks each byte string that differs from the one before it.

        The first string is compared with `previous`, such as the last string of the preceding
        batch.
        """
        differs = np.empty(len(self), np.bool_)
        if len(self):
            differs[0] = self[0] != previous
            differs[1:] = self.differs()
        return differs

    def differs(self) -> Mask:
        """Return a boolean array whose element `i` says whether `self[i] != self[i + 1]`."""
        if self.width == 0 or len(self) < 2:
            return np.zeros(max(len(self) - 1, 0), np.bool_)
        differs: Mask
        if self.common is not None:
            differs = self.common[1:] < (self.width or self.lengths[1:])
        elif not pads_well(self):
            differs = np.array([one != other for one, other in pairwise(self.tolist())])
        else:
            rows = self.scalars()
            differs = rows[1:] != rows[:-1]
        if self.width is None:
            differs |= self.lengths[1:] != self.lengths[:-1]
        return differs

    def scalars(self) -> npt.NDArray[np.bytes_]:
        """Return the byte strings as a NumPy array of dtype `S`, which NumPy can compare quickly.

        Shorter strings are padded with zeros. At least one string must be non-empty.
        """
        if self.stride is None or self.width is None:
            return as_scalars(self.padded(), "S")
        start, kind = int(self.starts[0]), f"S{self.width}"
        scalars: npt.NDArray[np.bytes_]
        scalars = np.ndarray((len(self),), kind, self.data, start, (self.stride,))
        return scalars


def pads_well(*batches: ByteStrings) -> bool:
    """Return whether padding all strings of `batches` to the longest one takes little memory.

    It does not if a long string is among very many short ones.
    """
    longest = max(each.width or int(each.lengths.max(initial=0)) for each in batches)
    size = longest * sum(map(len, batches))
    return size <= _MAX_PADDED or size <= 2 * sum(int(each.lengths.sum()) for each in batches)


def _uniform_width(lengths: I64) -> int | None:
    """Return the length that all strings share, or None if they differ or there are none."""
    if not len(lengths):
        return None
    width: int = lengths.item(0)
    # Checking two more lengths usually finds a difference without a full scan.
    if lengths.item(-1) != width or lengths.item(len(lengths) // 2) != width:
        return None
    return None if (lengths != width).any() else width


def _common_among(common: I64, index: I64) -> I64:
    """Return the length of the prefix that each selected string shares with the previous one.

    `index` has the ascending positions of the selected strings in a sorted batch. `common` has
    these prefix lengths for the entire batch.
    """
    # Two strings' common prefix is the minimum over the strings between them.
    stops, common = index + 1, common[: index[-1] + 1]
    gaps = (index[1:] != stops[:-1]).nonzero()[0]
    if 2 * len(gaps) >= len(index):
        return np.minimum.reduceat(common, np.concatenate(([0], stops[:-1])))
    # Each reduction has a fixed cost, so leave out the strings that keep their predecessor.
    kept = common.take(index)
    if len(gaps):
        bounds = np.stack((stops.take(gaps), index.take(gaps + 1)), axis=1).ravel()
        skipped = np.minimum.reduceat(common, bounds)[::2]
        kept[gaps + 1] = np.minimum(kept.take(gaps + 1), skipped)
    return kept


def _copy_used_ranges(strings: ByteStrings) -> tuple[U8, I64]:
    """Copy only the bytes that a batch's strings occupy into a new, smaller buffer.

    Returns the new buffer and the offset of each string in it.
    """
    low, high = int(strings.starts.min()), int((strings.starts + strings.lengths).max())
    if high - low <= int(strings.lengths.sum()) + _GAP * (len(strings) - 1):
        return strings.data[low:high].copy(), strings.starts - low
    order = np.argsort(strings.starts, kind="stable")
    starts = strings.starts[order]
    ends = np.maximum.accumulate(starts + strings.lengths[order])
    firsts = np.concatenate(([0], np.flatnonzero(starts[1:] - ends[:-1] > _GAP) + 1))
    lows, highs = starts[firsts], ends[np.append(firsts[1:], len(starts)) - 1]
    sizes = highs - lows
    places = np.cumsum(sizes) - sizes
    data = np.empty(int(sizes.sum()), np.uint8)
    put(data, places, ByteStrings(strings.data, lows, sizes))
    # Shift each string by the distance that its range moved.
    moved = np.empty_like(starts)
    moved[order] = starts + np.repeat(places - lows, np.diff(firsts, append=len(order)))
    return data, moved


def shared_buffer(pieces: Sequence[ByteStrings]) -> tuple[U8, list[I64]]:
    """Return a buffer with the strings of several non-empty batches, and their offsets in it.

    The bytes are copied only if the batches use different buffers.
    """
    if all(piece.data is pieces[0].data for piece in pieces):
        return pieces[0].data, [piece.starts for piece in pieces]
    buffers: list[U8] = []
    starts: list[I64] = []
    offset = 0
    # Batches that share a buffer may each span nearly all of it, so copy it only once.
    for _, group in groupby(pieces, key=lambda piece: id(piece.data)):
        sharing = list(group)
        low = min(int(piece.starts.min()) for piece in sharing)
        high = max(int((piece.starts + piece.lengths).max()) for piece in sharing)
        buffers.append(sharing[0].data[low:high])
        starts += [piece.starts - low + offset for piece in sharing]
        offset += high - low
    return np.concatenate((*buffers, SLACK)), starts


def shared_bytes(left: bytes, right: bytes) -> int:
    """Return the length of the common prefix of two byte strings."""
    pairs = zip(left, right, strict=False)
    return next((i for i, (a, b) in enumerate(pairs) if a != b), min(len(left), len(right)))


def as_scalars(rows: U8, kind: str) -> npt.NDArray[np.bytes_]:
    """View a byte matrix as a one-dimensional NumPy array with one byte string per row.

    `kind` is the NumPy type: `S` can be compared but ignores trailing zeros, and `V` keeps every
    byte. The rows must be non-empty and contiguous.
    """
    scalars: npt.NDArray[np.bytes_] = rows.view(f"{kind}{rows.shape[1]}")[:, 0]
    return scalars


def every(data: U8, size: int) -> npt.NDArray[np.void]:
    """Return an array of all overlapping `size`-byte windows of `data`, without copying.

    Element `i` is the window that starts at offset `i`.
    """
    found: npt.NDArray[np.void] = np.ndarray((len(data) - size + 1,), f"V{size}", data, 0, (1,))
    return found


def by_length(strings: ByteStrings) -> Iterator[tuple[I64 | builtins.slice, int, int | None]]:
    """Split a batch of byte strings into groups of similar length, for processing with NumPy.

    Yields `(indices, shortest, longest)` for each group. `indices` selects the group's strings, and
    the other two values are bounds on their lengths, with `longest < 2 * shortest`. Empty strings
    are in no group.

    `longest` is None to tell the caller to use a plain loop, which is faster for very long or very
    few strings.
    """
    if strings.width is not None:
        if strings.width and len(strings):
            yield slice(None), strings.width, strings.width if strings.width <= _FAR else None
        return
    steps = _STEP_BY_LENGTH.take(strings.lengths, mode="clip")
    order = np.argsort(steps, kind="stable")
    stops = np.searchsorted(steps.take(order), _STEP_BY_LENGTH.take(_STEPS), side="right").tolist()
    limits = (*_STEPS[2:], None)
    for least, limit, start, stop in zip(_STEPS[1:], limits, stops, stops[1:], strict=False):
        if start < stop:
            yield order[start:stop], least, limit - 1 if limit and stop - start > _HANDFUL else None


def put(data: U8, at: I64, strings: ByteStrings) -> None:
    """Copy each byte string into the buffer `data`, string `i` to the offset `at[i]`.

    The destination ranges must not overlap.
    """
    copies: list[tuple[int, I64, I64]] = []
    for index, least, most in by_length(strings):
        some, places = strings.take(index), at[index]
        if most is None:
            _copy_individually(data, places, some)
        elif some.width is not None:
            copies.append((some.width, places, some.starts))
        else:
            # Copy a fixed-length prefix and a fixed-length suffix of each string; they overlap.
            skipped = some.lengths - (most - least)
            copies.append((least, places, some.starts))
            copies.append((most - least, places + skipped, some.starts + skipped))
    _copy_fixed_lengths(data, strings.data, copies)


def _copy_fixed_lengths(data: U8, source: U8, copies: Sequence[tuple[int, I64, I64]]) -> None:
    """Copy many byte strings, grouped by length, from the buffer `source` to the buffer `data`.

    Each group in `copies` is (length, offsets in `data`, offsets in `source`). All groups advance
    together, in steps that are small enough to stay in the CPU cache.
    """
    steps = sum(length * len(at) for length, at, _ in copies) // _CACHED + 1
    views = [(every(data, size), every(source, size), at, starts) for size, at, starts in copies]
    for step in range(steps):
        for places, strings, at, starts in views:
            first, stop = len(at) * step // steps, len(at) * (step + 1) // steps
            places[at[first:stop]] = strings[starts[first:stop]]


def _copy_individually(data: U8, at: I64, strings: ByteStrings) -> None:
    target, source = data.data, np.ascontiguousarray(strings.data).data
    places = zip(at.tolist(), strings.starts.tolist(), strings.lengths.tolist(), strict=True)
    for place, start, length in places:
        target[place : place + length] = source[start : start + length]
