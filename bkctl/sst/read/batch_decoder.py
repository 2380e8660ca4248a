"""Decode many data blocks at once into a record batch, without a Python loop per record.

`entry_offsets` finds the entries and `key_expansion` rebuilds their keys, for all restart intervals
in parallel.
"""

from __future__ import annotations

import numpy as np
from msgspec import Struct

from bkctl.codec.sorted_strings import common_with_previous, first_differences
from bkctl.codec.strings import I64, U8, U64, ByteStrings, Mask
from bkctl.errors import CorruptionError
from bkctl.sst.format.blocks import TRAILER_SIZE, most_key_bytes
from bkctl.sst.format.footer import BLOCK_TRAILER_SIZE
from bkctl.sst.read.entry_offsets import EntryOffsets, find_entries, find_runs, varints
from bkctl.sst.read.key_expansion import Suffixes, unfold_all, unfold_chosen, unfold_unpadded
from bkctl.sst.read.uncompressed_blocks import PADDING, PlainBlocks

_MAX_UNFOLDED = 64 << 20
# Offsets in a file stay far below 2^63.
_MAX_VARINT_64 = 8
_CACHE_LINE = 64


class Columns(Struct):
    """A batch of records decoded from SST files, stored as parallel arrays.

    - `keys`, `values`: each record's user key and value.
    - `trailers`: each record's `sequence number << 8 | record type`.
    - `is_distinct`: whether the keys are known to be strictly ascending.
    """

    keys: ByteStrings
    trailers: U64
    values: ByteStrings
    is_distinct: bool = False

    def __len__(self) -> int:
        return len(self.trailers)

    def slice(self, start: int, stop: int) -> Columns:
        """Return the records at positions `[start, stop)`."""
        return Columns(
            self.keys.slice(start, stop),
            self.trailers[start:stop],
            self.values.slice(start, stop),
            self.is_distinct,
        )

    def paddable(self) -> list[Columns]:
        """Return the records in slices, within which padding the keys takes little memory."""
        return [self.slice(*span) for span in self.keys.paddable_spans()]

    def compact(self) -> Columns:
        """Return a copy of these records, so that the large decoding buffers can be freed."""
        keys, values = self.keys.compact(), self.values.compact()
        return Columns(keys, self.trailers.copy(), values, self.is_distinct)


class TooManyError(Exception):
    """Raised if data blocks hold too many records to be decoded in one batch.

    `share` is the fraction of the records that would fit.
    """

    def __init__(self, share: float) -> None:
        super().__init__(share)
        self.share = share


def decode_blocks(
    blocks: PlainBlocks, wanted: Suffixes | None = None, most: int | None = None
) -> Columns:
    """Decode uncompressed SST data blocks, consecutive in their file, into one record batch.

    `wanted` is a filter on MVCC timestamps: records that do not match may be omitted. If the record
    limit `most` is given, raise TooManyError if there are more records or their keys would take too
    much memory.

    Keys may have any length, so a caller that pads them must check `pads_well`. Raise
    CorruptionError for invalid lengths, and for blocks that TiKV does not write: those without
    entries, or with restart intervals far longer than 16 entries.
    """
    data = blocks.data
    # Prefetch the buffer into the CPU cache sequentially; the following steps access it randomly.
    data[blocks.start : blocks.stop : _CACHE_LINE].sum(dtype=np.uint8)
    entries = find_entries(data, *find_runs(blocks))
    width = int(entries.key_lengths.max())
    is_padded = width <= PADDING and width * entries.shared.size <= _MAX_UNFOLDED
    if not is_padded:
        _check_key_bytes(entries, blocks, may_be_fewer=most is not None)
    chosen = None if wanted is None else wanted.choose(data, entries)
    if most is not None:
        count = np.count_nonzero(entries.is_there if chosen is None else chosen)
        if count > most:
            raise TooManyError(most / count)
    if not is_padded:
        return _unpadded(data, entries, chosen)
    if chosen is None:
        some = unfold_all(data, entries, width)
    else:
        some = unfold_chosen(data, entries, chosen, width)
    lengths = entries.key_lengths.take(some.cells).astype(np.int64)
    internal = ByteStrings(some.keys, np.arange(0, len(some.keys), width), lengths, stride=width)
    columns = _columns(data, entries, some.cells, internal)
    if len(columns):
        columns.is_distinct = _compare(columns.keys, some.shared.astype(np.int64))
    return columns


def _check_key_bytes(entries: EntryOffsets, blocks: PlainBlocks, *, may_be_fewer: bool) -> None:
    """Raise an error if the keys of `entries` would take too much memory even without padding."""
    size = int(entries.key_lengths.sum(dtype=np.int64))
    if size <= _MAX_UNFOLDED:
        return
    if may_be_fewer:
        raise TooManyError(_MAX_UNFOLDED / size)
    stored = blocks.stop - blocks.start
    if size > most_key_bytes(stored):
        raise CorruptionError(
            f"the SST file is corrupt: data blocks of {stored} bytes expand to {size} bytes of keys"
        )


def _unpadded(data: U8, entries: EntryOffsets, chosen: Mask | None) -> Columns:
    """Return the records of the `chosen` entries, or of all, without padding their keys."""
    cells = entries.cells()
    if chosen is not None:
        cells = cells[chosen.take(cells)]
    columns = _columns(data, entries, cells, unfold_unpadded(data, entries, cells))
    columns.keys.common = common_with_previous(columns.keys)
    columns.is_distinct = bool(columns.keys.ascends().all())
    return columns


def _columns(data: U8, entries: EntryOffsets, cells: I64, internal: ByteStrings) -> Columns:
    """Return the records of the entries at `cells`, whose expanded keys are `internal`."""
    value_starts = entries.keys.take(cells)
    value_starts += internal.lengths
    values = ByteStrings(data, value_starts, entries.value_lengths.take(cells).astype(np.int64))
    return Columns(internal.trimmed(0, TRAILER_SIZE), internal.words(-TRAILER_SIZE), values)


def row_counts(columns: Columns, blocks: PlainBlocks) -> I64:
    """Return how many records of the batch `columns` were decoded from each of the SST `blocks`."""
    bounds = np.array([blocks.start, *blocks.sizes]).cumsum()
    # Every value, even an empty one, starts inside its block, which ends with a restart array.
    firsts = columns.values.starts.searchsorted(bounds)
    return firsts[1:] - firsts[:-1]


def index_columns(block: bytes, *, delta_values: bool) -> tuple[ByteStrings, I64, I64] | None:
    """Decode an SST index block into arrays of keys, block offsets and block sizes.

    This fast path works only if every entry is a restart point, that is, stores its full key.
    Return None for any other block, which the caller must decode with `index_entries`.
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
    """Convert RocksDB internal keys to user keys by removing the sequence number and type.

    Raise CorruptionError if a key is too short.
    """
    if (internal_keys.lengths < TRAILER_SIZE).any():
        raise CorruptionError(
            "the file is corrupt: a key in the SST file is too short for its sequence number"
        )
    return internal_keys.trimmed(0, TRAILER_SIZE)


def _compare(keys: ByteStrings, shared: I64) -> bool:
    """Return whether `keys`, decoded from SST blocks, are in strictly ascending order.

    Also set `keys.common` to the length of the prefix that each key has in common with the previous
    key. `shared` holds the prefix lengths stored in the SST blocks, which serve as a first
    estimate. Each key, followed by its sequence number and type, must occupy an equally wide slot
    in the buffer of `keys`.
    """
    shorter, common = keys.shorter(), shared
    np.minimum(common[1:], shorter, out=common[1:])
    places = keys.starts[:-1] + common[1:]
    current, previous = keys.data[keys.stride :].take(places), keys.data.take(places)
    ascends = current > previous
    # If the first unshared bytes are equal, the common prefix is longer (usually at a restart).
    more = np.flatnonzero((current == previous) | (common[1:] == shorter))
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
