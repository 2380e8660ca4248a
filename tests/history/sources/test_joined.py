"""Tests that joined histories are merged by key."""

from __future__ import annotations

from types import SimpleNamespace

from bkctl.history.model import KeyHistory, Version
from bkctl.history.sources.joined import JoinedHistory


def history(start_ts: int, end_ts: int, keys: bytes) -> SimpleNamespace:
    versions = [Version(end_ts, end_ts - 1, b"at %d" % end_ts)]
    found = [KeyHistory(bytes([key]), b"at %d" % start_ts, versions) for key in keys]
    return SimpleNamespace(start_ts=start_ts, end_ts=end_ts, changed=lambda *keys: iter(found))


def test_a_key_has_the_versions_of_both_and_its_first_old_value() -> None:
    joined = JoinedHistory(history(10, 20, b"bce"), history(20, 30, b"acdfg"))
    assert (joined.start_ts, joined.end_ts) == (10, 30)
    assert [
        (each.key, each.before, [one.commit_ts for one in each.versions])
        for each in joined.changed(b"", b"")
    ] == [
        (b"a", b"at 20", [30]),
        (b"b", b"at 10", [20]),
        (b"c", b"at 10", [20, 30]),
        (b"d", b"at 20", [30]),
        (b"e", b"at 10", [20]),
        (b"f", b"at 20", [30]),
        (b"g", b"at 20", [30]),
    ]
