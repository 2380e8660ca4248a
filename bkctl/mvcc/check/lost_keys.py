"""Determines which raw user keys are affected when a range of stored records is lost.

The index of a corrupt file bounds the loss by stored keys, which may be shortened to prefixes:

    lost      z | memcomparable(raw key) | ~ts ... another such key, or a prefix of either
    unknown   all raw user keys that have, or may have had, a record in between
"""

from __future__ import annotations

from bkctl.codec.memcomparable import encode, first_key_from
from bkctl.keys import KeyRange
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX


def raw_keys_between(lower: bytes, upper: bytes, *, has_plain_keys: bool) -> KeyRange | None:
    """Convert the range of stored keys `[lower, upper)` to the raw user keys with records in it.

    An empty end key means unbounded. Return None if the stored range has no user data.
    """
    if upper <= DATA_PREFIX or lower >= DATA_END:
        return None
    start = lower[1:] if lower > DATA_PREFIX else b""
    end = upper[1:] if upper < DATA_END else b""
    if has_plain_keys:
        return KeyRange(start, end)
    raw_start, raw_end = first_key_from(start), first_key_from(end)
    if not end:
        return KeyRange(raw_start, b"")
    if len(end) > len(encoded := encode(raw_end)) and end.startswith(encoded):
        raw_end += b"\0"  # The range ends among this key's versions.
    return KeyRange(raw_start, raw_end) if raw_start < raw_end else None
