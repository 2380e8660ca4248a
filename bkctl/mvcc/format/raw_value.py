"""Parses a stored RawKV value; `bkctl.mvcc.scan.raw_scan` shows the layouts."""

from __future__ import annotations

from msgspec import Struct

from bkctl.errors import CorruptionError
from bkctl.store.datadir.store_ident import API_NAMES, API_V1, API_V1TTL

_EXPIRY_SIZE = 8
_HAS_EXPIRY, _IS_DELETED = 1, 2


class RawValue(Struct, frozen=True):
    """A RawKV user value; `expiry` is in Unix seconds, or 0 if it never expires."""

    value: bytes
    expiry: int = 0
    is_deleted: bool = False

    def has_expired(self, by: int | None) -> bool:
        """Return whether the value has expired by the Unix time `by`.

        Return False if `by` is None, which means that the API version has no TTL.
        """
        return by is not None and 0 < self.expiry <= by


def parse_raw_value(stored: bytes, api_version: int) -> RawValue:
    """Parse a stored RawKV value; raise CorruptionError if it is invalid for the API version."""
    if api_version == API_V1:
        return RawValue(stored)
    end = len(stored)
    flags = _HAS_EXPIRY
    if api_version != API_V1TTL:
        flags, end = stored[-1] if stored else 0, end - 1
    start = end - _EXPIRY_SIZE if flags & _HAS_EXPIRY else end
    if start < 0 or flags > _HAS_EXPIRY | _IS_DELETED:
        raise CorruptionError(
            "a RawKV value does not end with the expiry or flags that API "
            f"{API_NAMES[api_version]} requires; it is corrupt, or uses a different API version"
        )
    expiry = int.from_bytes(stored[start:end], "big")
    return RawValue(stored[:start], expiry, bool(flags & _IS_DELETED))
