"""Describes API V2 keyspaces, and computes their key ranges.

    key    mode (r raw, x transactional) | keyspace id (3, BE) | user key

Stores know keyspaces only by ID, not by name. Source: TiKV's api_version/src/api_v2.rs.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta, Struct

from bkctl.keys import KeyRange

MAX_KEYSPACE_ID = (1 << 24) - 1

# PD's rule for names. It also keeps control characters and shell syntax out of messages.
_Word = Annotated[str, Meta(pattern=r"\A[-A-Za-z0-9_]+\Z")]


class Keyspace(Struct, frozen=True):
    """A keyspace as PD lists it, and as report.json records it."""

    id: Annotated[int, Meta(ge=0, le=MAX_KEYSPACE_ID)]
    name: _Word
    state: _Word = "ENABLED"

    def __str__(self) -> str:
        state = "" if self.state == "ENABLED" else f", {self.state.lower()}"
        return f"{self.name} (ID {self.id}{state})"

    def key_range(self, *, is_raw: bool) -> KeyRange:
        """Return the keyspace's RawKV or transactional keys."""
        return KeyRange(*keyspace_key_range(self.id, b"", b"", is_raw=is_raw))


DEFAULT_KEYSPACE = Keyspace(0, "DEFAULT")


def non_default_keys(*, is_raw: bool) -> KeyRange:
    """Return the keys of all keyspaces but the default one, which is the same in every cluster."""
    return KeyRange(DEFAULT_KEYSPACE.key_range(is_raw=is_raw).end_key, b"s" if is_raw else b"y")


def merge_keyspaces(lists: Iterable[Iterable[Keyspace]]) -> tuple[Keyspace, ...]:
    """Return the keyspaces of all lists in ID order. The last entry for an ID or a name wins."""
    by_id: dict[int, Keyspace] = {}
    names: set[str] = set()
    for each in reversed([each for keyspaces in lists for each in keyspaces]):
        if each.id not in by_id and each.name not in names:
            by_id[each.id] = each
            names.add(each.name)
    return tuple(by_id[number] for number in sorted(by_id))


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


def tidb_prefixes(keyspaces: Iterable[Keyspace]) -> list[bytes]:
    """Return the key prefixes under which a TiDB can keep its data, including the empty one."""
    return [b"", *(each.key_range(is_raw=False).start_key for each in keyspaces)]
