"""Parse the StoreIdent record, which holds a store's cluster ID, store ID and API version.

It is a protobuf message (bkctl/codec/proto/raft_serverpb.proto) at key 01 01 in the default CF.
"""

from __future__ import annotations

from pathlib import Path

from msgspec import Struct

from bkctl.codec.tso import physical_ms
from bkctl.errors import CorruptionError, SourceError, UsageError

IDENT_KEY = b"\x01\x01"
_RAW_START, _RAW_END = b"r", b"s"
API_V1, API_V1TTL, API_V2 = 0, 1, 2
API_NAMES = {API_V1: "V1", API_V1TTL: "V1TTL", API_V2: "V2"}


class StoreIdent(Struct, frozen=True):
    """The identity of a TiKV store: its cluster ID, store ID and API version.

    The API version determines how RawKV data is encoded.
    """

    cluster_id: int = 0
    store_id: int = 0
    api_version: int = API_V1


def expired_by(ts: int, api_version: int) -> int | None:
    """Return the TSO timestamp `ts` in Unix seconds, the unit of RawKV expiry times.

    Return None if `api_version` is TiKV's API V1, in which keys never expire.
    """
    return None if api_version == API_V1 else physical_ms(ts) // 1000


def has_plain_keys(is_raw: bool, api_version: int) -> bool:
    """Return whether TiKV stores user keys as they are, without memcomparable encoding.

    This is the case only for RawKV data before API V2.
    """
    return is_raw and api_version != API_V2


def clip_to_raw_keys(start_key: bytes, end_key: bytes) -> tuple[bytes, bytes]:
    """Return the part of a key range that can hold RawKV keys under TiKV's API V2.

    Such keys start with `r`, followed by a three-byte keyspace ID. An empty `end_key` means no
    upper bound. Raise UsageError if the range can hold no such key.
    """
    end = min(end_key or _RAW_END, _RAW_END)
    start = max(start_key, _RAW_START)
    if start >= end:
        raise UsageError(
            "the requested key range contains no API V2 RawKV keys, which start with r (hex 72); "
            "specify keys with that prefix, or use --keyspace"
        )
    return start, end


def parse_store_ident(value: bytes, source: Path) -> StoreIdent:
    """Parse a StoreIdent value; raise CorruptionError, naming `source`, if it is invalid.

    Raise SourceError if the API version is unknown.
    """
    # Imported late: most users of this module need only the API version constants.
    from bkctl.codec.proto import raft_serverpb_pb2
    from bkctl.codec.proto.strict import parse

    try:
        ident = parse(raft_serverpb_pb2.StoreIdent, value)
    except CorruptionError as e:
        raise CorruptionError(
            f"{source}: the store's identity record (StoreIdent) is corrupt ({e})"
        ) from None
    if ident.api_version not in API_NAMES:
        raise SourceError(
            f"{source}: unknown API version {ident.api_version} in the store's identity record "
            "(bkctl reads V1, V1TTL and V2); use a newer bkctl"
        )
    return StoreIdent(ident.cluster_id, ident.store_id, ident.api_version)
