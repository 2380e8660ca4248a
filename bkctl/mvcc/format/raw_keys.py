"""Decodes batches of data keys to raw user keys."""

from __future__ import annotations

import numpy as np

from bkctl.codec.strings import I64, ByteStrings, distinct
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import TS_SIZE

_GROUP = 9
_FULL = 0xFF


def decode_raw_keys(data_keys: ByteStrings) -> ByteStrings:
    """Decode memcomparable data keys with timestamps to raw user keys.

    Raise CorruptionError for a malformed key.
    """
    encoded = data_keys.trimmed(1, TS_SIZE)
    if encoded.width is not None or not len(encoded):
        return _decode_equal_width(encoded)
    starts, lengths = np.zeros(len(encoded), np.int64), np.zeros(len(encoded), np.int64)
    pieces, offset = [], 0
    for width in distinct(encoded.lengths)[0].tolist():
        rows: I64 = np.flatnonzero(encoded.lengths == width)
        own = _decode_equal_width(encoded.take(rows))
        starts[rows], lengths[rows] = own.starts + offset, own.lengths
        pieces.append(own.data)
        offset += len(own.data)
    return ByteStrings(np.concatenate(pieces), starts, lengths)


def _decode_equal_width(encoded: ByteStrings) -> ByteStrings:
    if not len(encoded):
        return encoded
    rows = encoded.rows()
    count, width = rows.shape
    markers = rows[:, _GROUP - 1 :: _GROUP]
    if width % _GROUP or not width or (markers[:, :-1] != _FULL).any():
        raise CorruptionError(
            "cannot decode a stored key: the key is not memcomparable (TiKV's key encoding), "
            "so it is corrupt"
        )
    raw = np.delete(rows, np.s_[_GROUP - 1 :: _GROUP], axis=1)
    lengths = raw.shape[1] - _FULL + markers[:, -1].astype(np.int64)
    return ByteStrings(raw.ravel(), np.arange(count) * raw.shape[1], lengths)
