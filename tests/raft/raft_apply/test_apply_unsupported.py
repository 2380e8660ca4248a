"""Tests that Raft commands and Region records of a newer TiKV are refused, and never skipped."""

from __future__ import annotations

import pytest

from bkctl.errors import SourceError
from bkctl.regions.local_state import region_state_key
from tests.raft.raft_apply.logged import Logged, put, region

# A header with the epoch (1, 1).
HEADER = "0a06 2a04 08011001"


def store_with(command: str) -> Logged:
    store = Logged()
    store.region(region(1, b"", b""))
    store.entries(1, bytes.fromhex(command), put(b"a", b"1"))
    return store


@pytest.mark.parametrize(
    ("command", "name"),
    [
        (f"{HEADER} 1202 080a", "request type 10"),
        (f"{HEADER} 1a02 0810", "admin command type 16"),
        (f"{HEADER} 1a06 0801 1202 0803", "membership change type 3"),
        (f"{HEADER} 1a08 080b 5a04 0a02 0803", "membership change type 3"),
        (f"{HEADER} 1a08 0801 1204 1202 1804", "peer role 4"),
        (f"{HEADER} 2a03 0a0178", "`custom_request`"),
    ],
)
def test_unknown_command_is_refused(command: str, name: str) -> None:
    with pytest.raises(SourceError, match=rf"region 1\] .* entry 6 .*{name} is not supported"):
        store_with(command).apply()


def test_unknown_entry_type_is_refused() -> None:
    store = store_with("")
    store.log.regions[1][1][6].MergeFromString(b"\x08\x03")
    with pytest.raises(SourceError, match="entry type 3 is not supported"):
        store.apply()


def test_unknown_peer_state_is_refused() -> None:
    store = store_with("")
    store.kv.kv["raft"][region_state_key(1)] += b"\x08\x05"
    with pytest.raises(SourceError, match="peer state 5 is not supported"):
        store.apply()


@pytest.mark.parametrize("request_", ["1200", "1202 0806", "1202 0809", "1a00"])
def test_commands_that_tikv_rejects_are_skipped(request_: str) -> None:
    store = store_with(f"{HEADER} {request_}")
    store.apply()
    assert store.values() == {b"a": b"1"}
