"""Tests finding the differences between a store and a backup chain, against a dictionary model."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError, NoBaseError
from bkctl.mvcc.entries.key_digest import KeySum
from bkctl.mvcc.format.keys import versioned_key
from bkctl.mvcc.scan.changed_records import RAW_PAIRS, WRITES, ChangedRecords, RecordCallbacks
from tests.support.handmade_backups import write_record
from tests.support.soak import rounds

Versions = dict[int, bool]
"""Whether there is a put at a timestamp, or a delete."""
Record = tuple[bytes, bytes]

END = 100
"""Where the chain ended: its versions are of before, and deletes are shown of after."""


def record(ts: int, is_put: bool) -> bytes:
    return write_record(b"P", ts - 1, b"v") if is_put else write_record(b"D", ts)


def raw_record(ts: int, is_put: bool) -> bytes:
    return b"value\x00" if is_put else b"\x02"


class Batches:
    """A fake scan that returns records in batches with arbitrary boundaries."""

    def __init__(self, records: Sequence[Record], cuts: Iterable[int]) -> None:
        bounds = sorted({0, *cuts, len(records)})
        parts = [records[a:b] for a, b in pairwise(bounds)]
        self._left = iter([tuple(map(ByteStrings.of, zip(*part, strict=True))) for part in parts])

    def __iter__(self) -> Iterator[tuple[ByteStrings, ByteStrings]]:
        return self._left  # type: ignore[return-value]

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        return next(self._left, None)  # type: ignore[return-value]


def changed(
    ours: Iterable[tuple[ByteStrings, ByteStrings]], chain: Batches, form: RecordCallbacks
) -> list[Record]:
    scan = ChangedRecords(iter(ours), chain, form, KeySum())
    found: list[Record] = []
    while (batch := scan.take()) is not None:
        found += zip(batch[0].tolist(), batch[1].tolist(), strict=True)
    return found


def expected(store: dict[bytes, tuple[int, bool]], chain: dict[bytes, Versions]) -> list[Record]:
    """Compute the changed records key by key; raise KeyError if the chain's version is newer."""
    found = []
    for key in store.keys() | chain.keys():
        ts, is_put = max(chain.get(key, {0: False}).items())
        if key not in store:
            if is_put:
                found.append((versioned_key(key, ts + 1), record(ts, False)))
        elif store[key] != (ts, is_put):
            if store[key][0] < ts:
                raise KeyError(key)
            found.append((versioned_key(key, store[key][0]), record(*store[key])))
    return sorted(found)


keys = st.sampled_from([b"", b"a", b"a\0", b"abcdefgh", b"abcdefgh\0", b"b", b"c", b"d", b"\xff"])
old = st.integers(1, END)
chains = st.dictionaries(keys, st.dictionaries(old, st.booleans(), min_size=1, max_size=4))
stores = st.dictionaries(
    keys,
    st.one_of(st.tuples(old, st.just(True)), st.tuples(st.integers(END + 1, 120), st.booleans())),
)
cuts = st.lists(st.integers(0, 40), max_size=8)


@pytest.mark.thorough
@settings(max_examples=rounds(30, soak=1000))
@given(stores, chains, st.booleans(), cuts, cuts)
def test_exactly_the_differing_records_are_returned(
    store: dict[bytes, tuple[int, bool]],
    chain: dict[bytes, Versions],
    is_as_chain: bool,
    our_cuts: list[int],
    their_cuts: list[int],
) -> None:
    if is_as_chain:  # but for a few keys, as stores are
        newest = {key: max(versions.items()) for key, versions in chain.items()}
        same = {key: each for key, each in newest.items() if each[1]}
        store = same | {key: each for key, each in store.items() if each[0] > END}
    shown = sorted((versioned_key(key, ts), record(ts, put)) for key, (ts, put) in store.items())
    known = sorted(
        (versioned_key(key, ts), record(ts, is_put))
        for key, versions in chain.items()
        for ts, is_put in versions.items()
    )
    our_cuts = [cut for cut in our_cuts if cut < len(shown)]
    their_cuts = [cut for cut in their_cuts if cut < len(known)]
    ours, theirs = Batches(shown, our_cuts), Batches(known, their_cuts)
    try:
        wanted = expected(store, chain)
    except KeyError:
        with pytest.raises(NoBaseError, match="is older in the store than in the base backup"):
            changed(ours, theirs, WRITES)
        return
    assert changed(ours, theirs, WRITES) == wanted


def test_a_gap_of_thousands_of_keys_is_deleted_key_by_key() -> None:
    rng = random.Random(3)
    there = [b"%05d" % number for number in range(6000)]
    chain = Batches(
        [(versioned_key(key, 10), record(10, True)) for key in there],
        [rng.randrange(6000) for _ in range(40)],
    )
    kept = [*there[:5], *there[5500:]]
    shown = Batches([(versioned_key(key, 10), record(10, True)) for key in kept], [7, 300])
    found = changed(shown, chain, WRITES)
    gone = [(versioned_key(key, 11), record(10, False)) for key in there[5:5500]]
    assert found == gone


def test_rawkv_changes_use_rawkv_delete_records() -> None:
    def pairs(*versions: tuple[bytes, int, bool]) -> Batches:
        return Batches([(versioned_key(k, ts), raw_record(ts, put)) for k, ts, put in versions], [])

    chain = pairs(
        (b"gone", 10, True), (b"kept", 10, True), (b"past", 20, False), (b"past", 10, True)
    )
    found = changed(pairs((b"kept", 10, True), (b"new", 5, True)), chain, RAW_PAIRS)
    assert found == [
        (versioned_key(b"gone", 11), b"\x02"),
        (versioned_key(b"new", 5), b"value\x00"),
    ]


def test_unreadable_chain_is_rejected_as_a_base() -> None:
    class Damaged:
        def take(self) -> None:
            raise CorruptionError("a block is damaged")

    scan = ChangedRecords(iter(()), Damaged(), WRITES, KeySum())
    with pytest.raises(NoBaseError, match="the base backup cannot be read: a block is damaged"):
        scan.take()


def test_keys_with_equal_hashes_are_distinguished(monkeypatch):
    monkeypatch.setattr(KeySum, "numbers", lambda self, keys: keys.lengths.astype("u8"))
    old, new = ([(versioned_key(b"a", ts), record(ts, True))] for ts in (10, 110))
    assert changed(Batches(new, []), Batches(old, []), WRITES) == new


def test_rawkv_value_that_was_replaced_under_its_timestamp_is_returned() -> None:
    def pairs(*values: bytes) -> list[Record]:
        return [(versioned_key(b"%d" % n, 10), each + b"\x00") for n, each in enumerate(values)]

    long = b"x" * 1000
    old, new = pairs(b"same", long, b"old", long + b"1"), pairs(b"same", long, b"new", long + b"2")
    assert changed(Batches(new, []), Batches(old, [1]), RAW_PAIRS) == new[2:]
