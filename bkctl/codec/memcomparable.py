"""Encode and decode TiKV's memcomparable key format.

Encoded keys sort in the same order as the raw keys, even after a timestamp is appended.

    groups of 8 bytes, the last one padded with zeros | after each: 0xFF - (number of padding bytes)

A key whose length is a multiple of 8 gets one more group, all padding. Source: TiKV's codec
(MyRocks' record format).
"""

from __future__ import annotations

from bkctl.errors import CorruptionError
from bkctl.user_data import private_key

_GROUP = 8
_ENCODED_GROUP = 9
_MARKER = 0xFF
_ZEROS = [bytes(length) for length in range(_GROUP + 1)]


def encode(raw_key: bytes) -> bytes:
    """Encode a raw key in TiKV's memcomparable format, which preserves the sort order of keys.

    The key is split into groups of 8 bytes, and each group is followed by a marker byte.
    """
    out = bytearray()
    for start in range(0, len(raw_key) + 1, _GROUP):
        group = raw_key[start : start + _GROUP]
        padding = _GROUP - len(group)
        out += group
        out += bytes(padding)
        out.append(_MARKER - padding)
    return bytes(out)


def decode(encoded_key: bytes) -> bytes:
    """Decode a key from TiKV's memcomparable format, and return the raw key.

    Raises CorruptionError unless the input is exactly one complete, validly encoded key.
    """
    # Decode valid keys without a Python loop, because Region maps have millions of them.
    markers = encoded_key[_GROUP::_ENCODED_GROUP]
    padding = _PADDINGS.get(markers) or _padding(markers)
    if padding and len(encoded_key) == len(markers) * _ENCODED_GROUP:
        raw = bytearray(encoded_key)
        del raw[_GROUP::_ENCODED_GROUP]
        if raw.endswith(_ZEROS[padding]):
            del raw[-padding:]
            return bytes(raw)
    raise _diagnose(encoded_key)


def first_key_from(data: bytes) -> bytes:
    """Convert the lower bound `data` on memcomparable keys to a lower bound on raw keys.

    Return the least raw key whose encoding is a prefix of `data`, or sorts after `data`.

    `data` can be any bytes, such as a shortened key from an SST file's index.
    """
    found = b""
    for at in range(0, len(data), _ENCODED_GROUP):
        group, marker = data[at : at + _GROUP], data[at + _GROUP : at + _ENCODED_GROUP]
        if marker != b"\xff":
            size = _GROUP - (_MARKER - marker[0]) if marker else 0
            return found + group[: max(len(group.rstrip(b"\0")), size)]
        found += group
    return found


def _padding(markers: bytes) -> int:
    """Return the number of padding bytes at the end of a memcomparable key.

    `markers` holds the marker byte that follows each 8-byte group of the key. Returns 0 if the
    markers are invalid.
    """
    padding = _MARKER - markers[-1] if markers else 0
    is_valid = markers.count(_MARKER) == len(markers) - 1 and padding <= _GROUP
    return padding if is_valid else 0


_PADDINGS = {
    bytes([_MARKER] * groups + [_MARKER - padding]): padding
    for groups in range(16)
    for padding in range(1, _GROUP + 1)
}
"""The precomputed results of `_padding` for keys of up to 16 groups."""


def _diagnose(encoded_key: bytes) -> CorruptionError:
    """Return an error that describes the first defect in an invalid memcomparable key."""
    end = len(encoded_key)
    for start in range(0, end, _ENCODED_GROUP):
        group = encoded_key[start : start + _ENCODED_GROUP]
        if len(group) < _ENCODED_GROUP:
            return _invalid_key_error(encoded_key, "a group is truncated")
        padding = _MARKER - group[_GROUP]
        if padding == 0:
            continue
        if padding > _GROUP:
            return _invalid_key_error(encoded_key, "a group has an invalid marker")
        if any(group[_GROUP - padding : _GROUP]):
            return _invalid_key_error(encoded_key, "the padding is not zero")
        return _invalid_key_error(encoded_key, "there are bytes after the last group")
    return _invalid_key_error(encoded_key, "the last group is missing")


def _invalid_key_error(encoded_key: bytes, defect: str) -> CorruptionError:
    return CorruptionError(
        f"{private_key(encoded_key)} is not a memcomparable key (TiKV's key encoding): {defect}"
    )
