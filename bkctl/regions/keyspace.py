"""Computes the key range of an API V2 keyspace.

    key    mode (r raw, x transactional) | keyspace id (3, BE) | user key

Stores know keyspaces only by ID, not by name. Source: TiKV's api_version/src/api_v2.rs.
"""

from __future__ import annotations

MAX_KEYSPACE_ID = (1 << 24) - 1


def keyspace_key_range(
    keyspace: int, start: bytes, end: bytes, *, is_raw: bool
) -> tuple[bytes, bytes]:
    """Convert user keys [start, end) within an API V2 keyspace to a cluster-wide raw key range.

    Both keys get the keyspace's prefix, which differs between RawKV (`is_raw`) and transactional
    data. An empty key stands for the start or end of the keyspace.
    """
    prefix = (b"r" if is_raw else b"x") + keyspace.to_bytes(3, "big")
    next_prefix = (int.from_bytes(prefix, "big") + 1).to_bytes(len(prefix), "big")
    return prefix + start, prefix + end if end else next_prefix
