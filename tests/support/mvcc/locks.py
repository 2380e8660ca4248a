"""The locks of unfinished transactions in a stopped cluster."""

from __future__ import annotations

from bkctl.codec.varint import encode_uvarint, encode_zigzag
from bkctl.mvcc.format.keys import TS_SIZE, versioned_key

START = 100


def lock(
    kind: bytes = b"P",
    start_ts: int = START,
    min_commit_ts: int = 0,
    secondaries: tuple[bytes, ...] | None = None,
) -> bytes:
    """A lock of a transaction whose primary is `p`."""
    value = kind + encode_zigzag(1) + b"p" + encode_uvarint(start_ts) + encode_uvarint(3000)
    value += b"c" + min_commit_ts.to_bytes(8, "big")
    if secondaries is not None:
        value += b"a" + encode_uvarint(len(secondaries))
        value += b"".join(encode_zigzag(len(key)) + key for key in secondaries)
    return value


class Locks:
    """A fake of a store's lock CF."""

    def __init__(self, locks: dict[bytes, bytes]) -> None:
        self._locks = {versioned_key(key, 0)[:-TS_SIZE]: value for key, value in locks.items()}

    def get(self, family: str, key: bytes) -> bytes | None:
        assert family == "lock"
        return self._locks.get(key)
