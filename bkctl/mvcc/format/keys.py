"""Encodes and decodes the data keys of a TiKV store.

    data key, `write`:    z | memcomparable(raw key) | ~commit_ts (8, BE)
    data key, `default`:  z | memcomparable(raw key) | ~start_ts  (8, BE)
    data key, `lock`:     z | memcomparable(raw key)
    data key, raw mode:   z | raw key

Inverted timestamps make newer versions sort first.
"""

from __future__ import annotations

import contextlib

from bkctl.codec.memcomparable import decode, encode
from bkctl.errors import BkctlError, CorruptionError
from bkctl.user_data import private_key

DATA_PREFIX = b"z"
DATA_END = b"{"
TS_SIZE = 8
MAX_TS = (1 << 64) - 1


def encode_ts(ts: int) -> bytes:
    """Encode a timestamp as a key suffix: inverted, 8 bytes, big-endian."""
    return (ts ^ MAX_TS).to_bytes(TS_SIZE, "big")


def decode_ts(suffix: bytes) -> int:
    """Decode the timestamp in a key's 8-byte suffix."""
    return int.from_bytes(suffix, "big") ^ MAX_TS


def versioned_key(raw_key: bytes, ts: int) -> bytes:
    """Return the data key for one version of a raw user key."""
    return DATA_PREFIX + encode(raw_key) + encode_ts(ts)


def split_versioned(data_key: bytes) -> tuple[bytes, int]:
    """Split a data key into (raw user key, timestamp); raise CorruptionError if it is malformed."""
    if len(data_key) < 1 + 9 + TS_SIZE or not data_key.startswith(DATA_PREFIX):
        raise CorruptionError(
            f"key {private_key(data_key)} is not a versioned data key (a z prefix, an "
            "encoded user key and a timestamp)"
        )
    return decode_data_key(data_key[:-TS_SIZE]), decode_ts(data_key[-TS_SIZE:])


def decode_data_key(data_key: bytes) -> bytes:
    """Return the raw user key in a data key without a timestamp, or raise CorruptionError."""
    if not data_key.startswith(DATA_PREFIX):
        raise CorruptionError(f"key {private_key(data_key)} is not a data key (it has no z prefix)")
    return decode(data_key[1:])


def attach_raw_key[Error: BkctlError](error: Error, data_key: bytes) -> Error:
    """Record in an error which user key it affects, and return the same error.

    The user key is decoded from the versioned key `data_key` and stored in `error.raw_key`. If it
    cannot be decoded, the error is unchanged.
    """
    with contextlib.suppress(CorruptionError):
        error.raw_key = split_versioned(data_key)[0]
    return error
