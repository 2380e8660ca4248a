"""What a backup file holds, counted: records, bytes, and the XOR of their checksums.

    total_kvs   records
    total_bytes len(raw user key) + len(value), summed
    crc64xor    CRC-64/XZ of raw user key + value, XORed

A record counts in `default` when its value lives there, otherwise in `write`; a delete counts with
an empty value. Keys come as they are stored, and need no decoding: a group of a memcomparable one
is eight raw bytes and a marker, and zeros fill the last.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from bkctl.codec.crc64 import crc64, xored_crcs
from bkctl.codec.memcomparable import decode
from bkctl.codec.strings import I64, U8, U64, ByteStrings, Mask, transposed
from bkctl.errors import CorruptionError

_WORD, _GROUP = 8, 9
_FULL = 0xFF
# By the last marker of a key: which bytes of its group are padding.
_PADDING = np.zeros(_FULL + 1, np.uint64)
_PADDING[_FULL - _WORD : _FULL] = [(1 << 64) - (1 << 8 * used) for used in range(_WORD)]
# Keys are filled up to the longest; beyond so many bytes, those of very different lengths are not.
_MOST_FILLED = 8 << 20


def raw_key_lengths(encoded_keys: ByteStrings) -> I64:
    """The lengths of user keys, given memcomparable ones (which are not checked)."""
    markers: I64 = encoded_keys.last(1).astype(np.int64).ravel()
    width = encoded_keys.width
    groups = encoded_keys.lengths // _GROUP if width is None else width // _GROUP
    markers += groups * (_GROUP - 1) - 0xFF
    return markers


class Accounting:
    """Running totals of one file or one column family of it."""

    __slots__ = ("crc64xor", "total_bytes", "total_kvs")

    def __init__(self) -> None:
        self.total_kvs = self.total_bytes = self.crc64xor = 0

    def merge(self, other: Accounting) -> None:
        """Count all that `other` counted."""
        self.total_kvs += other.total_kvs
        self.total_bytes += other.total_bytes
        self.crc64xor ^= other.crc64xor

    def add_one(self, encoded_key: bytes, value: bytes) -> None:
        """Count one record of a memcomparable key."""
        raw_key = decode(encoded_key)
        self.total_kvs += 1
        self.total_bytes += len(raw_key) + len(value)
        self.crc64xor ^= crc64(raw_key + value)

    def add_raw(self, data_keys: ByteStrings, values: ByteStrings) -> None:
        """Count records of raw mode: the user key is the data key without its `z`."""
        for keys, own in _alike(data_keys.trimmed(1, 0), values):
            rows = keys.padded()
            filled = np.zeros((len(keys), (rows.shape[1] // _WORD + 1) * _WORD), np.uint8)
            filled[:, : rows.shape[1]] = rows
            self._add(filled.view("<u8"), keys.lengths, own)

    def add_entries(self, encoded_keys: ByteStrings, values: ByteStrings) -> None:
        """Count records of memcomparable keys; CorruptionError for a key that is none."""
        for keys, own in _alike(encoded_keys, values):
            rows = keys.padded()
            if (is_bad := _not_memcomparable(keys, rows)).any():
                raise CorruptionError(
                    f"a key is not memcomparable near {keys[int(is_bad.argmax())].hex().upper()}: "
                    "a damaged marker or padding"
                )
            words = rows.reshape(len(keys), -1, _GROUP)[:, :, :_WORD].view("<u8")[:, :, 0]
            self._add(words, raw_key_lengths(keys), own)

    def _add(self, keys: U64, key_lengths: I64, values: ByteStrings) -> None:
        self.total_kvs += len(keys)
        self.total_bytes += int(key_lengths.sum()) + int(values.lengths.sum())
        self.crc64xor ^= xored_crcs(keys, key_lengths, values)


def _alike(keys: ByteStrings, values: ByteStrings) -> Iterator[tuple[ByteStrings, ByteStrings]]:
    """The records, in groups of one at least; see `_MOST_FILLED`."""
    while keys.width is None and (longest := int(keys.lengths.max(initial=0))):
        if longest * len(keys) <= _MOST_FILLED:
            break
        is_long = keys.lengths > longest // 2
        yield keys.take(is_long), values.take(is_long)
        keys, values = keys.take(~is_long), values.take(~is_long)
    if len(keys):
        yield keys, values


def _not_memcomparable(keys: ByteStrings, rows: U8) -> Mask:
    """Which keys, also given as rows, are none, if any."""
    lengths = keys.lengths[: 1 if keys.width is not None else None]
    is_odd: Mask = (lengths // _GROUP * _GROUP != lengths) | (lengths == 0)
    if is_odd.any():
        return is_odd
    # Zeros follow the last marker, which is not full: all before it are, if there are so many.
    markers = transposed(rows[:, _WORD::_GROUP])
    last = markers[-1] if keys.width else keys.last(1).ravel()
    is_bad: Mask = (last < _FULL - _WORD) | (last == _FULL)
    is_bad |= keys.words(-_GROUP) & _PADDING.take(last) != 0
    is_full = markers == _FULL
    if np.count_nonzero(is_full) != int(keys.lengths.sum()) // _GROUP - len(keys):
        is_bad |= is_full.sum(axis=0) != lengths // _GROUP - 1
    return is_bad
