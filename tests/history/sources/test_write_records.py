"""Tests key histories against a model, however the records are cut into batches."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.codec.varint import encode_uvarint
from bkctl.errors import CorruptionError
from bkctl.history.model import KeyHistory, Version
from bkctl.history.sources import write_records
from bkctl.history.sources.write_records import MvccRecords, key_histories, visible_pairs
from bkctl.mvcc.format.keys import versioned_key
from bkctl.pitr.log import sorting

KEYS = (b"", b"a", b"a\0", b"12345678", b"123456789", b"\xff" * 20)
Stored = dict[bytes, list[tuple[int, int, bytes, bytes, int]]]
"""For each key, its records as (commit_ts, start_ts, type, value, GC fence), oldest first."""


def draw(rng: random.Random) -> Stored:
    stored: Stored = {}
    for key in sorted(rng.sample(KEYS, rng.randint(1, len(KEYS)))):
        commits = sorted(rng.sample(range(20, 40), rng.randint(1, 8)))
        stored[key] = [
            (
                commit_ts,
                start_ts,
                rng.choice([b"P", b"P", b"P", b"D", b"L", b"R"]),
                rng.randbytes(rng.choice([0, 3, 255, 256, 300])),
                rng.choice([0, 0, 0, commit_ts + 3]),
            )
            for commit_ts, start_ts in zip(commits, rng.sample(range(1, 20), 8), strict=False)
        ]
    return stored


def records_of(stored: Stored, size: int) -> MvccRecords:
    writes, defaults, last = [], {}, b""
    for key, records in stored.items():
        for commit_ts, start_ts, kind, value, fence in reversed(records):
            record = kind + encode_uvarint(start_ts)
            if kind == b"P" and len(value) > 255:
                defaults[versioned_key(key, start_ts)] = value
            elif kind in b"PR":
                short = value if kind == b"P" else b"p"
                record += b"v" + bytes([len(short)]) + short
            if fence:
                record += b"RF" + fence.to_bytes(8, "big")
            writes.append((versioned_key(key, commit_ts), record))

    def fetch(keys: ByteStrings):
        nonlocal last
        wanted = keys.tolist()
        for key in wanted:
            assert key > last
            last = key
        for at in range(0, len(wanted), step := 1 + size % 3):
            some = wanted[at : at + step]
            yield ByteStrings.of(some), ByteStrings.of([defaults[key] for key in some])

    batches = [zip(*writes[at : at + size], strict=True) for at in range(0, len(writes), size)]
    return MvccRecords([tuple(map(ByteStrings.of, batch)) for batch in batches], fetch)


def value_at(records, ts: int) -> bytes | None:
    for commit_ts, _, kind, value, fence in reversed(records):
        if commit_ts <= ts and (kind in b"PD" or 0 < fence <= ts):
            return value if kind == b"P" and not 0 < fence <= ts else None
    return None


@pytest.mark.thorough
@pytest.mark.parametrize("limit", ["", "MOST_VERSIONS", "MOST_BYTES"])
def test_histories_match_the_model(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if limit:
        monkeypatch.setattr(write_records, limit, 3)
        monkeypatch.setattr(write_records, "_MOST_RECORDS", 5)
        monkeypatch.setattr(sorting, "RUN_BYTES", 150)
    for seed in range(60 if limit == "MOST_VERSIONS" else 300):
        rng = random.Random(seed)
        stored, size = draw(rng), rng.choice([1, 2, 3, 7, 100])
        start_ts, end_ts = sorted(rng.choices(range(18, 42), k=2))
        expected = []
        for key, records in stored.items():
            versions = [
                Version(commit_ts, txn, value if kind == b"P" else None, kind == b"L")
                for commit_ts, txn, kind, value, _ in records
                if start_ts < commit_ts <= end_ts and kind != b"R"
            ]
            if versions:
                expected.append(KeyHistory(key, value_at(records, start_ts), versions))
        found = key_histories(records_of(stored, size), start_ts, end_ts)
        assert [replace(each, versions=list(each.versions)) for each in found] == expected, seed
        pairs = [(key, value_at(records, end_ts)) for key, records in stored.items()]
        assert list(visible_pairs(records_of(stored, size), end_ts)) == [
            each for each in pairs if each[1] is not None
        ], seed


@pytest.mark.parametrize("record", [b"", b"X\x01", b"P\x01v\x09short"])
@pytest.mark.parametrize("commit_ts", [5, 15])
def test_a_corrupt_record_of_a_changed_key_is_an_error(record: bytes, commit_ts: int) -> None:
    keys = ByteStrings.of([versioned_key(b"k", ts) for ts in (16, commit_ts)])
    records = MvccRecords([(keys, ByteStrings.of([b"D\x01", record]))], lambda keys: ())
    with pytest.raises(CorruptionError, match="in the write column family"):
        list(key_histories(records, 10, 20))
