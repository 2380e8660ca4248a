"""Computes a backup file's totals: its records, their bytes, and the XOR of their checksums.

    total_kvs   records
    total_bytes len(raw user key) + len(value), summed
    crc64xor    CRC-64/XZ of raw user key + value, XORed

A record is counted in the default CF if its value is stored there, and otherwise in the write CF; a
delete is counted with an empty value. Keys are processed as stored, without decoding: each
memcomparable group is eight raw bytes and a marker, and the last group is padded with zeros.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import reduce
from operator import add, xor

import numpy as np

from bkctl.codec.crc64 import crc64, xored_crcs, xored_crcs_of_one_length
from bkctl.codec.memcomparable import decode
from bkctl.codec.strings import I64, U8, U64, ByteStrings, Mask, transposed
from bkctl.errors import CorruptionError
from bkctl.user_data import private_key

_WORD, _GROUP = 8, 9
_FULL = 0xFF
# Maps a key's last marker to a mask of the padding bytes in its group.
_PADDING = np.zeros(_FULL + 1, np.uint64)
_PADDING[_FULL - _WORD : _FULL] = [(1 << 64) - (1 << 8 * used) for used in range(_WORD)]
# Keys are padded to the longest one; above this total, a batch is split by key length.
_MAX_PADDED_BYTES = 8 << 20
# The shortcut for values of one length needs a buffer of that length.
_MAX_ALIKE_VALUE = 32 << 10
# Up to this many records and bytes are faster to count one by one, which copies them.
_FEW = 64
_FEW_BYTES = 64 << 10


def raw_key_lengths(encoded_keys: ByteStrings) -> I64:
    """Return the decoded lengths of memcomparable keys, without validating them."""
    markers: I64 = encoded_keys.last(1).astype(np.int64).ravel()
    width = encoded_keys.width
    groups = encoded_keys.lengths // _GROUP if width is None else width // _GROUP
    markers += groups * (_GROUP - 1) - 0xFF
    return markers


class Accounting:
    """The running record count, byte count and CRC-64 checksum of a backup file's records."""

    __slots__ = ("crc64xor", "total_bytes", "total_kvs")

    def __init__(self) -> None:
        self.total_kvs = self.total_bytes = self.crc64xor = 0

    def merge(self, other: Accounting) -> None:
        """Add the record count, byte count and checksum of `other` to this object."""
        self.total_kvs += other.total_kvs
        self.total_bytes += other.total_bytes
        self.crc64xor ^= other.crc64xor

    def add_raw(self, data_keys: ByteStrings, values: ByteStrings) -> None:
        """Add RawKV records to the record count, byte count and checksum.

        Each key is counted without its `z` prefix.
        """
        self.add_pairs(data_keys.trimmed(1, 0), values)

    def add_pairs(self, raw_keys: ByteStrings, values: ByteStrings) -> None:
        """Add pairs with raw user keys to the record count, byte count and checksum."""
        for keys, own in _group_by_key_length(raw_keys, values):
            rows = keys.padded()
            filled = np.zeros((len(keys), (rows.shape[1] // _WORD + 1) * _WORD), np.uint8)
            filled[:, : rows.shape[1]] = rows
            self._add(filled.view("<u8"), keys.lengths, own)

    def add_entries(self, encoded_keys: ByteStrings, values: ByteStrings) -> None:
        """Add records with memcomparable keys to the record count, byte count and checksum.

        Raise CorruptionError for a malformed key.
        """
        if len(values) <= _FEW and values.lengths.sum() <= _FEW_BYTES:
            with suppress(CorruptionError):  # The code below names a malformed key.
                pairs = list(map(add, map(decode, encoded_keys.tolist()), values.tolist()))
                self.total_kvs += len(pairs)
                self.total_bytes += sum(map(len, pairs))
                self.crc64xor = reduce(xor, map(crc64, pairs), self.crc64xor)
                return
        for keys, own in _group_by_key_length(encoded_keys, values):
            if keys.width and self._add_alike(keys, own):
                continue
            rows = keys.padded()
            if (is_bad := _not_memcomparable(keys, rows)).any():
                raise CorruptionError(
                    f"a key is not memcomparable near {private_key(keys[int(is_bad.argmax())])}: "
                    "its encoding (a group marker or the padding) is corrupt"
                )
            self._add(_raw_words(rows), raw_key_lengths(keys), own)

    def _add_alike(self, keys: ByteStrings, values: ByteStrings) -> bool:
        """Add records to the totals, by a fast path for keys that all have the same length.

        The encoded `keys` must be equally long. Return False, and add nothing, if their decoded
        lengths differ or a key is malformed.
        """
        keys = keys.packed()
        in_any, in_all = keys.folded(np.bitwise_or), keys.folded(np.bitwise_and)
        # With the same markers in all keys, their OR is valid only if each of them is.
        if (in_any != in_all)[_WORD::_GROUP].any():
            return False
        try:
            size = len(decode(in_any.tobytes()))
        except CorruptionError:
            return False  # the caller names the malformed key
        if values.width is None or values.width > _MAX_ALIKE_VALUE:
            self._add(_raw_words(keys.rows()), np.full(len(keys), size), values)
            return True
        key = _raw_words(keys.folded(np.bitwise_xor)[np.newaxis]).tobytes()[:size]
        self.total_kvs += len(keys)
        self.total_bytes += len(keys) * (size + values.width)
        self.crc64xor ^= xored_crcs_of_one_length(key, values)
        return True

    def _add(self, keys: U64, key_lengths: I64, values: ByteStrings) -> None:
        self.total_kvs += len(keys)
        self.total_bytes += int(key_lengths.sum()) + int(values.lengths.sum())
        self.crc64xor ^= xored_crcs(keys, key_lengths, values)


def _raw_words(rows: U8) -> U64:
    """View a matrix of padded memcomparable keys as 64-bit words, without their group markers."""
    return rows.reshape(len(rows), -1, _GROUP)[:, :, :_WORD].view("<u8")[:, :, 0]


def _group_by_key_length(
    keys: ByteStrings, values: ByteStrings
) -> Iterator[tuple[ByteStrings, ByteStrings]]:
    """Split records into groups whose keys can be padded to equal length with little memory."""
    while keys.width is None and (longest := int(keys.lengths.max(initial=0))):
        if longest * len(keys) <= _MAX_PADDED_BYTES:
            break
        is_long = keys.lengths > longest // 2
        yield keys.take(is_long), values.take(is_long)
        keys, values = keys.take(~is_long), values.take(~is_long)
    if len(keys):
        yield keys, values


def _not_memcomparable(keys: ByteStrings, rows: U8) -> Mask:
    """Return a mask of the keys that are not memcomparable; `rows` are the same keys, padded."""
    lengths = keys.lengths[: 1 if keys.width is not None else None]
    is_odd: Mask = (lengths // _GROUP * _GROUP != lengths) | (lengths == 0)
    if is_odd.any():
        return is_odd
    # The last marker is not 0xFF and only zeros follow it, so counting checks all earlier markers.
    markers = transposed(rows[:, _WORD::_GROUP])
    last = markers[-1] if keys.width else keys.last(1).ravel()
    is_bad: Mask = (last < _FULL - _WORD) | (last == _FULL)
    is_bad |= keys.words(-_GROUP) & _PADDING.take(last) != 0
    is_full = markers == _FULL
    if np.count_nonzero(is_full) != int(keys.lengths.sum()) // _GROUP - len(keys):
        is_bad |= is_full.sum(axis=0) != lengths // _GROUP - 1
    return is_bad
