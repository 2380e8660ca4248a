"""Converts batches of keys between data keys and raw user keys."""

from __future__ import annotations

import numpy as np

from bkctl.codec.strings import I64, U8, U64, ByteStrings, distinct, every
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import DATA_PREFIX, TS_SIZE, encode_ts

_WORD, _GROUP = 8, 9
_FULL = 0xFF


def decode_raw_keys(data_keys: ByteStrings) -> ByteStrings:
    """Decode memcomparable data keys with timestamps to raw user keys.

    Raise CorruptionError for a malformed key.
    """
    if data_keys.width is not None or not len(data_keys):
        return _decode_equal_width(data_keys)
    starts, lengths = np.zeros(len(data_keys), np.int64), np.zeros(len(data_keys), np.int64)
    pieces, offset = [], 0
    for width in distinct(data_keys.lengths)[0].tolist():
        rows: I64 = np.flatnonzero(data_keys.lengths == width)
        own = _decode_equal_width(data_keys.take(rows))
        starts[rows], lengths[rows] = own.starts + offset, own.lengths
        pieces.append(own.data)
        offset += len(own.data)
    return ByteStrings(np.concatenate(pieces), starts, lengths)


def encode_data_keys(raw_keys: ByteStrings, ts: int) -> ByteStrings:
    """Encode a non-empty batch of raw user keys as data keys that all have the timestamp `ts`."""
    raw = raw_keys.padded()
    count, groups = len(raw), raw.shape[1] // _WORD + 1
    words = np.zeros((count, groups * _WORD), np.uint8)
    words[:, : raw.shape[1]] = raw
    rows = np.full((count, 1 + groups * _GROUP + TS_SIZE), _FULL, np.uint8)
    rows[:, 0] = DATA_PREFIX[0]
    _words(rows)[:] = words.view("<u8")
    keys = ByteStrings.of_rows(rows, (raw_keys.lengths // _WORD + 1) * _GROUP + (1 + TS_SIZE))
    suffixes = keys.starts + keys.lengths - TS_SIZE
    keys.data[suffixes - 1] = _FULL - _WORD + raw_keys.lengths % _WORD
    every(keys.data, TS_SIZE)[suffixes] = np.void(encode_ts(ts))
    return keys


def _decode_equal_width(data_keys: ByteStrings) -> ByteStrings:
    if not len(data_keys):
        return data_keys
    rows = data_keys.rows()
    width = rows.shape[1] - 1 - TS_SIZE
    if width <= 0 or width % _GROUP:
        raise _malformed()
    words = np.ascontiguousarray(_words(rows))
    markers = rows[:, _GROUP : width + 1 : _GROUP]
    # The number of key bytes in the last group, which wraps around if the marker is too low.
    used = markers[:, -1] - np.uint8(_FULL - _WORD)
    if (
        (rows[:, 0] != DATA_PREFIX[0]).any()
        or (markers[:, :-1] != _FULL).any()
        or used.max() >= _WORD
        or (words[:, -1] >> used * np.uint8(8)).any()
    ):
        raise _malformed()
    lengths = used.astype(np.int64) + (words.shape[1] - 1) * _WORD
    return ByteStrings.of_rows(words.view(np.uint8), lengths)


def _words(rows: U8) -> U64:
    """View the groups of a matrix of data keys as 8-byte words, without their markers."""
    groups = rows[:, 1:-TS_SIZE].reshape(len(rows), -1, _GROUP)
    return groups[:, :, :_WORD].view("<u8")[:, :, 0]


def _malformed() -> CorruptionError:
    return CorruptionError(
        "cannot decode a stored key: the key is not memcomparable (TiKV's key encoding), "
        "so it is corrupt"
    )
