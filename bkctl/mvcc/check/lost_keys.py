"""Which raw user keys a store's lost records cost.

A damaged file tells of stored keys, cut short wherever its index needs no more of them:

    lost      z | memcomparable(raw key) | ~ts ... the same of another key, or a beginning of either
    unknown   all raw user keys that have, or may have had, a record in between
"""

from __future__ import annotations

from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX

Interval = tuple[bytes, bytes]
"""Keys `[start, end)`."""

_GROUP, _MARKER = 8, 0xFF


def raw_keys_between(lower: bytes, upper: bytes, *, has_plain_keys: bool) -> Interval | None:
    """The raw user keys that have records in `[lower, upper)` of stored keys, or some more.

    An empty end is infinity. None where no user data is among them.
    """
    if upper <= DATA_PREFIX or lower >= DATA_END:
        return None
    start = lower[1:] if lower > DATA_PREFIX else b""
    end = upper[1:] if upper < DATA_END else b""
    if has_plain_keys:
        return start, end
    return _least(start), _beyond(end) if end else b""


def _least(encoded: bytes) -> bytes:
    """No raw key is below it that has a record at or behind the beginning of an encoded key."""
    whole, rest = _groups(encoded)
    # Zeros at the end may be padding: of a key that ends before them.
    return whole + rest.rstrip(b"\0")


def _beyond(encoded: bytes) -> bytes:
    """All raw keys are below it that have a record before the beginning of an encoded key."""
    whole, rest = _groups(encoded)
    return whole + rest + b"\0"


def _groups(encoded: bytes) -> tuple[bytes, bytes]:
    """(the bytes of whole groups that others follow, those of the last one, eight at most)."""
    whole = b""
    while len(encoded) > _GROUP and encoded[_GROUP] == _MARKER:
        whole += encoded[:_GROUP]
        encoded = encoded[_GROUP + 1 :]
    return whole, encoded[:_GROUP]
