"""Tests the recovery point of a Region that has unapplied Raft log entries."""

from __future__ import annotations

from typing import Any

import pytest

from bkctl.codec.memcomparable import encode as encode_key
from bkctl.codec.varint import encode_uvarint, encode_zigzag
from bkctl.mvcc.format.keys import encode_ts
from bkctl.raft.raft_apply import unapplied
from tests.raft.raft_apply.logged import Logged, admin, region
from tests.support.handmade_backups import write_record

KEY = encode_key(b"row")


def command(*writes: tuple[Any, ...]) -> dict[str, Any]:
    return {"epoch": (1, 1), "writes": writes}


def commit(ts: int) -> tuple[Any, ...]:
    return ("put", "write", KEY + encode_ts(ts), write_record(b"P", ts - 5, b"v"))


def lock(start_ts: int, kind: bytes = b"P") -> tuple[Any, ...]:
    value = kind + encode_zigzag(3) + b"row" + encode_uvarint(start_ts) + encode_uvarint(3000)
    return ("put", "lock", KEY, value)


def through(*left: Any, applied: int = 1) -> int | None:
    """Return the recovery point of a Region whose Raft entries `left` are unapplied."""
    store = Logged()
    store.region(region(1, b"", b""))
    store.entries(1, *[command(commit(10))] * applied, *left, commit=5 + applied)
    return store.apply()[1].through


@pytest.mark.parametrize(
    ("left", "expected"),
    [
        ([], None),
        ([command(lock(50, b"H"), commit(100))], 99),
        ([b"\x12\x02\x08\x63"], 0),  # a request of an unknown type
        ([b"\x2a\x00"], 0),  # an unknown write format
        ([command(commit(100))], 99),
        ([command(commit(100)), command(commit(70)), command(commit(200))], 69),
        ([command(commit(100), lock(40))], 39),
        ([command(lock(40, b"S"))], 39),
        # A value has what leads to it beside it; raw pairs have nothing.
        ([command(("put", "default", KEY + encode_ts(30), b"a long value"), lock(40))], 39),
        ([command(commit(100)), command(("put", "default", b"raw", b"value"))], 0),
        ([command(("delete", "default", b"raw"))], 0),
        ([command(("delete", "lock", KEY))], None),
        ([None, admin("compact", (6, 6))], None),
        ([command(("delete", "lock", KEY)), command(commit(100))], 99),
        # Nobody can tell what these bring, or take away.
        ([command(commit(100)), command(("range", "write", b"a", b"b", False))], 0),
        ([command(commit(100)), admin("prepare", 6)], 0),
        ([command(commit(100)), b"no command"], 0),
    ],
)
def test_recovery_point_precedes_all_unapplied_writes(
    left: list[Any], expected: int | None
) -> None:
    assert through(*left) == expected


def test_recovery_point_is_unknown_with_too_many_unapplied_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(unapplied, "_MAX_ENTRIES", 5)
    assert through(*[command(commit(100))] * 5) == 99
    assert through(*[command(commit(100))] * 6) == 0
