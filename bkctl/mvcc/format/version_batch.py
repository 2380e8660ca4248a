"""Parses batches of write CF records into NumPy arrays, for the scan's hot loop.

No Python code runs per record: each step processes one byte, or one number, of all records. All
fields of a record are parsed this way, in order.
"""

from __future__ import annotations

import numpy as np
from msgspec import Struct

from bkctl.codec.string_assembly import concatenated
from bkctl.codec.strings import I64, U8, U64, ByteStrings, Mask, distinct, every, gather, pads_well
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import MAX_TS, TS_SIZE
from bkctl.mvcc.format.write import WRITE_TYPES, parse_write
from bkctl.user_data import private_key

_MIN_KEY = 1 + 9 + TS_SIZE
_MAX_VARINT = 10
_COLUMNS = np.arange(_MAX_VARINT)
_SHIFTS = (7 * _COLUMNS).astype(np.uint64)
_CONTINUED = np.uint64(0x8080808080808080)
_HALVES = np.array([(1, 0x00FF00FF00FF00FF), (2, 0x0000FFFF0000FFFF), (4, 0xFFFFFFFF)], np.uint64)
# A present-day timestamp takes nine bytes.
_USUAL_VARINT = 9
# A read may overrun a record by this many bytes before its end is checked.
_SLACK = 16


class VersionKeys(Struct):
    """A batch of versioned MVCC keys with their decoded commit timestamps.

    `is_new[i]` is true if key `i` starts a new user key, and false if it is an older version of the
    previous key.
    """

    strings: ByteStrings
    commit_ts: U64
    is_new: Mask

    @classmethod
    def read(cls, keys: ByteStrings, previous: bytes) -> VersionKeys:
        """Decode the timestamps of sorted MVCC keys, and mark where each user key starts.

        `previous` is the last key of the previous batch, without its timestamp.
        """
        if int(keys.lengths.min()) < _MIN_KEY:
            shortest = keys[int(keys.lengths.argmin())]
            raise CorruptionError(
                f"key {private_key(shortest)} is not a versioned key: it is too short to "
                "hold a user key and a timestamp"
            )
        is_new = keys.trimmed(0, TS_SIZE).differs_from_previous(previous)
        return cls(keys, decode_timestamps(keys), is_new)


def decode_timestamps(keys: ByteStrings) -> U64:
    """Return the timestamps of versioned keys."""
    return ~keys.words(-TS_SIZE, ">")


def add_timestamps(total: int, keys: ByteStrings) -> int:
    """Return the sum of `total` and the timestamps of versioned keys, modulo 2**64."""
    return (total + int(decode_timestamps(keys).sum())) & MAX_TS


def with_timestamps(keys: ByteStrings, timestamps: U64) -> ByteStrings:
    """Return a copy of versioned keys with their timestamps replaced."""
    if pads_well(keys):
        copy = ByteStrings.of_rows(keys.padded().copy(), keys.lengths)
    else:
        copy = concatenated(keys)
    if len(copy):
        suffixes = (timestamps ^ np.uint64(MAX_TS)).astype(">u8").view(f"V{TS_SIZE}")
        every(copy.data, TS_SIZE)[copy.starts + copy.lengths - TS_SIZE] = suffixes
    return copy


def check_types(values: ByteStrings) -> U8:
    """Return the type byte of each write record; raise DamagedRecordError for an unknown type."""
    if not values.lengths.all():
        raise DamagedRecordError.of(values, int(values.lengths.argmin()))
    types = values.data.take(values.starts)
    known = np.zeros(len(types), np.bool_)
    # Comparing bytes takes a tenth of the time of looking them up.
    for known_type in WRITE_TYPES:
        known |= types == known_type
    if not known.all():
        raise DamagedRecordError.of(values, int(known.argmin()))
    return types


class DamagedRecordError(CorruptionError):
    """A corrupt write record; `row` is its index in the batch."""

    def __init__(self, row: int, what: str) -> None:
        super().__init__(what)
        self.row = row

    @classmethod
    def of(cls, values: ByteStrings, row: int) -> DamagedRecordError:
        """Create the error for the corrupt write record at index `row` of `values`."""
        try:
            parse_write(values[row])
        except CorruptionError as e:
            return cls(row, str(e))
        return cls(row, "a write record cannot be parsed because it is corrupt")


class WriteRecords(Struct):
    """A batch of parsed write CF records, stored as one array per field.

    - `data`: the bytes of all records.
    - `types`: each record's type byte (Put, Delete, Lock or Rollback).
    - `varints`: the offset in `data` of each record's start_ts, which is a varint.
    - `short_starts`, `short_lengths`: the offset in `data` and the length of each inlined value.
      The length is -1 if the record has none.
    - `fences`: each record's GC fence timestamp, or 0 if it has none.
    """

    data: U8
    types: U8
    varints: I64
    short_starts: I64
    short_lengths: I64
    fences: U64

    @classmethod
    def read(cls, values: ByteStrings, types: U8 | None = None) -> WriteRecords:
        """Parse a batch of write CF records; raise DamagedRecordError for the first corrupt one.

        `types` are the records' type bytes, if the caller has already obtained them from
        `check_types`.
        """
        if types is None:
            types = check_types(values)
        data, starts = values.data, values.starts
        ends = starts + values.lengths
        if int(ends.max(initial=0)) + _SLACK > len(data):
            data = np.concatenate((data, np.zeros(_SLACK, np.uint8)))
        varints = starts + 1
        head = gather(data, varints, _SLACK)
        if _have_nine_byte_varints(head):
            rest, is_bad = varints + _USUAL_VARINT, values.lengths <= _USUAL_VARINT
            flags, sizes = head[:, _USUAL_VARINT], head[:, _USUAL_VARINT + 1]
        else:
            rest, is_bad = _skip_varints(data, varints, ends)
            flags, sizes = data.take(rest), data.take(rest + 1)
        # Most records end here, with or without a short value.
        short_starts = rest + 2
        is_short = (flags == ord("v")) & (short_starts <= ends)
        field_sizes = (sizes.astype(np.int16) + 2) * is_short
        field_ends, lengths = rest + field_sizes, (field_sizes - is_short - 1).astype(np.int64)
        records = cls(data, types, varints, short_starts, lengths, np.zeros(len(starts), np.uint64))
        if (field_ends != ends).any():
            is_bad |= field_ends > ends
            index = np.flatnonzero((field_ends < ends) & ~is_bad)
            is_bad[index] = records._read_fields(index, field_ends[index], ends[index])
        if is_bad.any():
            raise DamagedRecordError.of(values, int(is_bad.argmax()))
        return records

    def _read_fields(self, rows: I64, pos: I64, ends: I64) -> Mask:
        """Parse the optional fields, such as the short value and GC fence, of some write records.

        `rows` are the records' positions in this batch. For each record, `pos` and `ends` give the
        byte offsets at which its optional fields start and end. Return one boolean per record,
        which is true if the record is truncated.
        """
        is_bad = np.zeros(len(rows), np.bool_)
        active = np.flatnonzero(pos < ends)
        while len(active):
            flags, at, stop = self.data[pos[active]], pos[active] + 1, ends[active]
            is_truncated = np.zeros(len(active), np.bool_)
            # An unknown field ends the parsing of its record.
            field_ends = stop.copy()
            for flag in distinct(flags)[0].tolist():
                same = np.flatnonzero(flags == flag)
                read = self._read_field(flag, rows[active[same]], at[same], stop[same])
                if read is not None:
                    field_ends[same], is_truncated[same] = read
            is_bad[active] = is_truncated
            pos[active] = field_ends
            active = active[~is_truncated & (field_ends < stop)]
        return is_bad

    def _read_field(self, flag: int, rows: I64, at: I64, ends: I64) -> tuple[I64, Mask] | None:
        """Parse one optional field, of type `flag`, in each of the write records at `rows`.

        Return the fields' end positions and a mask of the truncated fields. Return None if the
        field type is unknown.
        """
        if flag == 0x76:  # v
            lengths = self.data[at].astype(np.int64)
            is_truncated = at >= ends
            field_ends = at + 1 + lengths
            self.short_starts[rows], self.short_lengths[rows] = at + 1, lengths
            return field_ends, is_truncated | (field_ends > ends)
        if flag == 0x52:  # R
            return at, np.zeros(len(at), np.bool_)
        if flag == 0x46:  # F
            self.fences[rows] = gather(self.data, at, 8).view(">u8").ravel()
            return at + 8, at + 8 > ends
        if flag in (0x6C, 0x53):  # l, S
            size = 8 if flag == 0x6C else 0
            # Clamp the position, so that truncated records are not read out of bounds.
            field_ends, is_truncated = _skip_varints(self.data, np.minimum(at + size, ends), ends)
            return field_ends, is_truncated | (at + size > ends)
        return None

    def start_ts(self, index: I64) -> U64:
        """Decode the start_ts of the write records at the positions `index` in this batch."""
        raw = gather(self.data, self.varints[index], _MAX_VARINT)
        if _have_nine_byte_varints(raw):
            # Pack the 7-bit groups pairwise into 14, 28 and then 56 bits.
            bits: U64 = raw[:, :8].view("<u8")[:, 0] & ~_CONTINUED
            for gap, lower in _HALVES:
                bits = bits & lower | (bits & ~lower) >> gap
            bits |= raw[:, 8].astype(np.uint64) << np.uint64(56)
            return bits
        continued = raw >= 0x80
        used = np.ones_like(continued)
        used[:, 1:] = np.logical_and.accumulate(continued[:, :-1], axis=1)
        low = np.where(used, raw & 0x7F, 0).astype(np.uint64)
        result: U64 = np.bitwise_or.reduce(low << _SHIFTS, axis=1)
        return result


def _have_nine_byte_varints(rows: U8) -> bool:
    """Return whether every row of a byte matrix starts with a varint of exactly nine bytes.

    That is the size of a present-day timestamp, for which there is a fast path.
    """
    eight = np.bitwise_and.reduce(rows[:, :8].view("<u8")[:, 0])
    return bool(eight & _CONTINUED == _CONTINUED and rows[:, 8].max(initial=0) < 0x80)


def _skip_varints(data: U8, starts: I64, ends: I64) -> tuple[I64, Mask]:
    """Skip the 64-bit varint at each of the offsets `starts` in `data`.

    Return the offsets after the varints, and a mask of the invalid ones: those that exceed 64 bits
    or extend past their record's end in `ends`.
    """
    raw = gather(data, starts, _MAX_VARINT)
    continued = raw >= 0x80
    last = np.argmin(continued, axis=1)
    is_bad = continued.all(axis=1)
    # The tenth byte has room for one bit.
    is_bad |= (last == _MAX_VARINT - 1) & (raw[:, -1] > 1)
    field_ends = starts + 1 + last
    return field_ends, is_bad | (field_ends > ends)
