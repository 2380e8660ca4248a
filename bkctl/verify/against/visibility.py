"""Determine which records of a backup chain are visible, that is, not deleted or expired.

This deliberately shares no code with the scans that select the records for a backup.
"""

from __future__ import annotations

import numpy as np

from bkctl.codec.strings import ByteStrings, Mask
from bkctl.mvcc.format.raw_value import parse_raw_value
from bkctl.mvcc.format.write import PUT
from bkctl.store.datadir.store_ident import API_V2, expired_by
from bkctl.verify.against.segments import SnapshotSpec

_EXPIRY_SIZE = 8
_HAS_EXPIRY, _IS_DELETED = 1, 2


def visible_records(snapshot: SnapshotSpec, values: ByteStrings) -> Mask:
    """Return a mask of the write records or RawKV values that are visible at `snapshot.end_ts`.

    An empty write record counts as visible, so that it is reported as a difference. Raise
    CorruptionError for a RawKV value that is invalid for the API version.
    """
    visible = np.ones(len(values), np.bool_)
    if not snapshot.is_raw:
        rows = np.flatnonzero(values.lengths)
        visible[rows] = values.data.take(values.starts[rows]) == PUT
    elif (by := expired_by(snapshot.end_ts, snapshot.api_version)) is not None:
        visible = _live_raw_values(values, snapshot.api_version, by)
    return visible


def _live_raw_values(values: ByteStrings, api_version: int, by: int) -> Mask:
    """Return a mask of the RawKV values that are neither deleted nor expired at Unix time `by`."""
    flags_size = int(api_version == API_V2)
    flags = np.full(len(values), _HAS_EXPIRY, np.uint8)
    if flags_size:
        rows = np.flatnonzero(values.lengths)
        flags[rows] = values.take(rows).last(1).ravel()
    expires = flags & _HAS_EXPIRY != 0
    is_invalid = values.lengths < flags_size + _EXPIRY_SIZE * expires
    is_invalid |= flags > _HAS_EXPIRY | _IS_DELETED
    if is_invalid.any():
        parse_raw_value(values[int(is_invalid.argmax())], api_version)  # raises with the reason
    expiries = values.take(expires).trimmed(0, flags_size).words(-_EXPIRY_SIZE, ">")
    live: Mask = flags & _IS_DELETED == 0
    live[expires] &= (expiries == 0) | (expiries > by)
    return live
