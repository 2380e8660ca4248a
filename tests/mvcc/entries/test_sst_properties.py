"""Tests SST table properties, computed in batches of any size, against a per-record computation."""

from __future__ import annotations

import random

import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.mvcc.entries import sst_properties as table_notes
from bkctl.mvcc.entries.sst_properties import MvccPropertiesCollector, RangePropertiesCollector
from bkctl.mvcc.format.keys import MAX_TS, versioned_key

_Record = tuple[bytes, bytes]


def _records(draw: random.Random) -> list[tuple[bytes, int, bytes]]:
    """Return random (user key, timestamp, value) records in the order of the write CF."""
    found = []
    for number in range(draw.randint(1, 60)):
        versions = sorted(draw.sample(range(1, 1000), draw.choice((1, 1, 4))), reverse=True)
        for ts in versions:
            value = draw.choice((b"P", b"D", b"L", b"R")) + b"x" * draw.randint(1, 60)
            found.append((b"%05d" % number, ts, value))
    return found


@pytest.mark.parametrize("seed", range(30))
def test_properties_do_not_depend_on_batching(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    draw = random.Random(seed)
    monkeypatch.setattr(table_notes, "_SIZE_STEP", 500)
    monkeypatch.setattr(table_notes, "_RECORDS_STEP", 9)
    found = _records(draw)
    pairs = [(versioned_key(key, ts), value) for key, ts, value in found]
    sizes, versions = RangePropertiesCollector(), MvccPropertiesCollector()
    start = 0
    while start < len(pairs):
        piece = pairs[start : start + draw.randint(1, 40)]
        columns = [ByteStrings.of(column) for column in zip(*piece, strict=True)]
        sizes.add(*columns)
        versions.add(*columns)
        start += len(piece)
    assert sizes.properties() == {"tikv.range_index": _range_index(pairs)}
    assert versions.properties() == _version_notes(found)


def _range_index(pairs: list[_Record]) -> bytes:
    index, size, noted = b"", 0, (0, 0)
    for count, (key, value) in enumerate(pairs, 1):
        size += len(key) + len(value)
        is_far = size - noted[0] >= 500 or count - noted[1] >= 9
        if count == 1 or is_far or count == len(pairs):
            numbers = [number.to_bytes(8, "big") for number in (len(key), size, count)]
            index += numbers[0] + key + numbers[1] + numbers[2]
            noted = size, count
    return index


def _version_notes(found: list[tuple[bytes, int, bytes]]) -> dict[str, bytes]:
    by_key: dict[bytes, list[int]] = {}
    for key, ts, _ in found:
        by_key.setdefault(key, []).append(ts)
    stale = [ts for versions in by_key.values() for ts in versions[1:]]
    deletes = [ts for _, ts, value in found if value[:1] == b"D"]
    numbers = {
        "num_rows": len(by_key),
        "num_puts": sum(value[:1] == b"P" for _, _, value in found),
        "num_deletes": len(deletes),
        "num_versions": len(found),
        "max_row_versions": max(map(len, by_key.values())),
        "min_ts": min(ts for _, ts, _ in found),
        "max_ts": max(ts for _, ts, _ in found),
        "oldest_stale_version_ts": min(stale, default=MAX_TS),
        "newest_stale_version_ts": max(stale, default=0),
        "oldest_delete_ts": min(deletes, default=MAX_TS),
        "newest_delete_ts": max(deletes, default=0),
    }
    return {f"tikv.{name}": number.to_bytes(8, "big") for name, number in numbers.items()}
