"""The records of many data blocks at once, as columns: what `blocks` does, without a loop a record.

`walk` finds the entries, and `unfold` makes their keys, step by step for all runs at once.
"""

from __future__ import annotations

import numpy as np
from msgspec import Struct

from bkctl.codec.sorted_strings import first_differences
from bkctl.codec.strings import I64, U64, ByteStrings
from bkctl.errors import CorruptionError
from bkctl.sst.format.blocks import TRAILER_SIZE
from bkctl.sst.format.footer import BLOCK_TRAILER_SIZE
from bkctl.sst.read.entry_offsets import find_entries, find_runs, varints
from bkctl.sst.read.key_expansion import Suffixes, unfold_all, unfold_chosen
from bkctl.sst.read.uncompressed_blocks import PADDING, PlainBlocks

MAX_KEY_SIZE = PADDING
_MAX_UNFOLDED = 64 << 20
# Offsets in a file stay far below 2^63.
_MAX_VARINT_64 = 8
_CACHE_LINE = 64


class Columns(Struct):
    """Records, by columns; `trailers` are sequence number << 8 | kind.

    `is_distinct` says that the keys are known to ascend, each above the one before it.
    """

    keys: ByteStrings
    trailers: U64
    values: ByteStrings
    is_distinct: bool = False

    def __len__(self) -> int:
        return len(self.trailers)

    def slice(self, start: int, stop: int) -> Columns:
        """Records `[start, stop)`."""
        return Columns(
            self.keys.slice(start, stop),
            self.trailers[start:stop],
            self.values.slice(start, stop),
            self.is_distinct,
        )

    def compact(self) -> Columns:
        """The same records, which keep no others in memory."""
        keys, values = self.keys.compact(), self.values.compact()
        return Columns(keys, self.trailers.copy(), values, self.is_distinct)


class TooManyError(Exception):
    """Blocks have more records than were to be decoded at once: `share` of them would do."""

    def __init__(self, share: float) -> None:
        super().__init__(share)
        self.share = share


def decode_blocks(
    blocks: PlainBlocks, wanted: Suffixes | None = None, most: int | None = None
) -> Columns:
    """Read plain data blocks, which must follow each other in their file, as columns.

    Records that are not `wanted` may be left out. Raises CorruptionError where lengths do
    not fit, and for what RocksDB never makes though it could be read: keys over 4 KiB, runs of over
    1,024 entries, blocks without entries. With `most`, raises TooManyError where it would give
    more, or their keys would take too much memory.
    """
    data = blocks.data
    # Read in order, it comes into the processor's cache at once; what follows jumps about in it.
    data[blocks.start : blocks.stop : _CACHE_LINE].sum(dtype=np.uint8)
    entries = find_entries(data, *find_runs(blocks))
    width = int(entries.key_lengths.max())
    unfolded = width * entries.shared.size
    if most is not None and unfolded > _MAX_UNFOLDED:
        raise TooManyError(_MAX_UNFOLDED / unfolded)
    if width > MAX_KEY_SIZE or unfolded > _MAX_UNFOLDED:
        raise CorruptionError(f"keys of {width} bytes, or too many of them in a block")
    chosen = None if wanted is None else wanted.choose(data, entries)
    if most is not None:
        count = np.count_nonzero(entries.is_there if chosen is None else chosen)
        if count > most:
            raise TooManyError(most / count)
    if chosen is None:
        some = unfold_all(data, entries, width)
    else:
        some = unfold_chosen(data, entries, chosen, width)
    key_lengths, value_lengths = (
        entries.key_lengths.take(some.cells),
        entries.value_lengths.take(some.cells),
    )
    starts = np.arange(0, len(some.keys), width)
    internal = ByteStrings(some.keys, starts, key_lengths.astype(np.int64), stride=width)
    value_starts = entries.keys.take(some.cells)
    value_starts += internal.lengths
    values = ByteStrings(data, value_starts, value_lengths.astype(np.int64))
    columns = Columns(internal.trimmed(0, TRAILER_SIZE), internal.words(-TRAILER_SIZE), values)
    if len(columns):
        columns.is_distinct = _compare(columns.keys, some.shared.astype(np.int64))
    return columns


def row_counts(columns: Columns, blocks: PlainBlocks) -> I64:
    """How many of the records that `decode_blocks` made of some blocks came from each."""
    starts = np.cumsum([blocks.start, *blocks.sizes[:-1]])
    # Values, even empty ones, lie in their blocks, which have something behind them.
    firsts = np.searchsorted(columns.values.starts, starts)
    return np.diff(firsts, append=len(columns))


def index_columns(block: bytes, *, delta_values: bool) -> tuple[ByteStrings, I64, I64] | None:
    """(keys as stored, offsets, sizes) of an index block whose entries are all restart points.

    None for any other block: `index_entries` reads those, one entry at a time, and tells damage.
    """
    plain = PlainBlocks.of([block])
    data = plain.data
    try:
        pos, stops = find_runs(plain)
        shared, pos = varints(data, pos)
        lengths, pos = varints(data, pos)
        if not delta_values:
            sizes, pos = varints(data, pos)
            if (pos + lengths + sizes != stops).any():
                return None
        if shared.any() or (pos + lengths >= stops).any():
            return None
        offsets, ends = varints(data, pos + lengths, _MAX_VARINT_64)
        sizes, ends = varints(data, ends, _MAX_VARINT_64)
    except CorruptionError:
        return None
    block_ends = offsets + sizes + BLOCK_TRAILER_SIZE
    ascending = bool((offsets[1:] >= block_ends[:-1]).all()) and bool((sizes >= 0).all())
    if (ends != stops).any() or not ascending or (offsets < 0).any():
        return None
    return ByteStrings(data, pos, lengths), offsets, sizes


def user_keys(internal_keys: ByteStrings) -> ByteStrings:
    """Internal keys without their trailers; CorruptionError for one that is too short."""
    if (internal_keys.lengths < TRAILER_SIZE).any():
        raise CorruptionError("a key is too short for its sequence number")
    return internal_keys.trimmed(0, TRAILER_SIZE)


def _compare(keys: ByteStrings, shared: I64) -> bool:
    """Find what keys have in common with those before them; whether all ascend.

    They are one stride apart, their trailers behind them. `shared` is what an entry says it shares:
    that may be less, or reach into the trailer.
    """
    shorter, common = keys.shorter(), shared
    np.minimum(common[1:], shorter, out=common[1:])
    places = keys.starts[:-1] + common[1:]
    here, there = keys.data[keys.stride :].take(places), keys.data.take(places)
    ascends = here > there
    # Where the first bytes not shared are equal, more than that is common: a restart, mostly.
    more = np.flatnonzero((here == there) | (common[1:] == shorter))
    if len(more):
        rows = keys.data.reshape(len(keys), -1)
        later, earlier = rows.take(more + 1, axis=0), rows.take(more, axis=0)
        lengths, before = keys.lengths[more + 1], keys.lengths[more]
        limits = np.minimum(lengths, before)
        firsts = common[more + 1] = np.minimum(first_differences(later, earlier), limits)
        places = np.arange(0, later.size, later.shape[1]) + firsts
        is_above = later.take(places) > earlier.take(places)
        ascends[more] = np.where(firsts < limits, is_above, lengths > before)
    keys.common = common
    return bool(ascends.all())
