"""Determines which raw user keys are affected when a range of stored records is lost.

The index of a corrupt file bounds the loss by stored keys, which may be shortened to prefixes:

    lost      z | memcomparable(raw key) | ~ts ... another such key, or a prefix of either
    unknown   all raw user keys that have, or may have had, a record in between
"""

from __future__ import annotations

from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX

Interval = tuple[bytes, bytes]
"""A key range `[start, end)`."""

_GROUP, _MARKER = 8, 0xFF


def raw_keys_between(lower: bytes, upper: bytes, *, has_plain_keys: bool) -> Interval | None:
    """Convert the range of stored keys `[lower, upper)` to a range of raw user keys that covers it.

    The result may include additional keys, and an empty end key means unbounded. Return None if the
    stored range has no user data.
    """
    if upper <= DATA_PREFIX or lower >= DATA_END:
        return None
    start = lower[1:] if lower > DATA_PREFIX else b""
    end = upper[1:] if upper < DATA_END else b""
    if has_plain_keys:
        return start, end
    return _raw_lower_bound(start), _raw_upper_bound(end) if end else b""


def _raw_lower_bound(encoded: bytes) -> bytes:
    """Decode the start of a memcomparable key range to an inclusive start in raw user keys.

    `encoded` may be an incomplete key, so the result may be lower than necessary.
    """
    full_groups, rest = _groups(encoded)
    # Trailing zeros may be the padding of a shorter key.
    return full_groups + rest.rstrip(b"\0")


def _raw_upper_bound(encoded: bytes) -> bytes:
    """Decode the end of a memcomparable key range to an exclusive end in raw user keys.

    `encoded` may be an incomplete key, so the result may be higher than necessary.
    """
    full_groups, rest = _groups(encoded)
    return full_groups + rest + b"\0"


def _groups(encoded: bytes) -> tuple[bytes, bytes]:
    """Decode a possibly incomplete memcomparable key as far as it goes.

    The encoding stores a key in groups of 8 bytes, each followed by a marker byte. Return two byte
    strings without markers: the groups that are marked as full, and the group after them, which may
    be padded or cut short.
    """
    full_groups = b""
    while len(encoded) > _GROUP and encoded[_GROUP] == _MARKER:
        full_groups += encoded[:_GROUP]
        encoded = encoded[_GROUP + 1 :]
    return full_groups, encoded[:_GROUP]
