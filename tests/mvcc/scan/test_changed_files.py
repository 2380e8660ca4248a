"""Test the proof from small SST files against a model of RocksDB and of an MVCC reader."""

import random
import re
from collections import Counter
from copy import copy
from itertools import count, pairwise

import numpy as np
import pytest
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.mvcc.format.keys import MAX_TS, split_versioned, versioned_key
from bkctl.mvcc.scan import changed_files
from bkctl.mvcc.scan.changed_files import RangeFileReader
from bkctl.sst.read.batch_decoder import Columns
from bkctl.store.format.manifest import LiveFile
from tests.support.mvcc.key_lists import Lists, Record
from tests.support.soak import rounds

KEYS = (b"a", b"b", b"a longer key")
NIGHT = 4


def visible(records, ts):
    """Return the puts that a reader sees, and whether a later GC fence affects them."""
    newest = {(each.key, each.ts): each for each in records}
    found, decided, has_later_fence = {}, set(), False
    for _, each in sorted(newest.items(), reverse=True):
        if each.kind == "X" or each.ts > ts or each.key in decided:
            continue
        has_later_fence |= each.fence > ts
        is_fenced = 0 < each.fence <= ts
        if is_fenced or each.kind in "PD":
            decided.add(each.key)
        if each.kind == "P" and not is_fenced:
            found[each.key] = shown(each)
    return found, has_later_fence


def shown(record):
    return record.ts, record.start_ts if record.value is None else record.value


class Store(RangeFileReader):
    """One large file, and a small file for each record of `overlay`, which is oldest first."""

    numbers = count(2)

    def __init__(self, bulk, overlay, end_ts, lists, secret=b"", has_max_ts=True, level=0):
        super().__init__(None, b"z", b"{", end_ts, secret, lists)
        self.bulk_ts = max(each.ts for each in bulk) if has_max_ts else MAX_TS
        self.small = {self.file(next(self.numbers), level): each for each in overlay}
        self.records, self.reads = [*bulk, *overlay], []

    @staticmethod
    def file(number, level):
        bounds = {"smallest_key": b"z", "largest_key": b"zz", "largest_sequence": 0}
        return LiveFile(number=number, family="write", level=level, size=1, **bounds)

    def record_after_scan(self):
        newest = {(each.key, each.ts): each for each in self.records}.values()
        if visible(self.records, self._end_ts)[1]:
            return None
        return self.record(max((each.ts for each in newest if each.kind != "X"), default=0))

    def _stored_sizes(self):
        return {self.file(1, 5): 1 << 30, **dict.fromkeys(reversed(self.small), 1)}

    def _identify(self, files):
        return repr([each.number for each in files]).encode()

    def _max_ts(self, files):
        return self.bulk_ts

    def parts(self, bulk_times):
        """Return a reader for each of `KEYS`, with the newest timestamp of its large file."""
        parts = [copy(self) for _ in KEYS]
        starts = sorted(versioned_key(key, MAX_TS) for key in KEYS)
        for part, bounds, ts in zip(parts, pairwise([*starts, b"{"]), bulk_times, strict=True):
            (part._lower, part._upper), part.bulk_ts = bounds, ts
        return parts

    def _read(self, files, upper):
        self.reads.append(upper)
        by_key = sorted((versioned_key(*self.small[e][:2]), e.number, self.small[e]) for e in files)
        if records := [(n, each) for key, n, each in by_key if self._lower <= key < upper]:
            yield Columns(
                keys=ByteStrings.of([versioned_key(e.key, e.ts) for _, e in records]),
                values=ByteStrings.of([e.stored for _, e in records]),
                trailers=np.array([n << 8 | (e.kind != "X") for n, e in records], np.uint64),
            )


def random_record(dice, first, last):
    kind, ts = dice.choice("PPPDLRX"), dice.randint(first, last)
    value = dice.choice([None, b"", b"1", b"2"]) if kind == "P" else None
    fence = ts + dice.randint(1, 6) if kind != "X" and dice.random() < 0.08 else 0
    return Record(dice.choice(KEYS), ts, kind, value, dice.choice([ts - 1, ts]), fence)


def next_day(dice, overlay, since):
    """Add commits, and at times drop, rewrite or import any record, which GC never would."""
    kept = [each for each in overlay if dice.random() > 0.12]
    for each in overlay:
        if dice.random() < 0.12:
            kept.append(random_record(dice, each.ts, each.ts)._replace(key=each.key))
    if dice.random() < 0.25:
        kept.append(random_record(dice, 1, since))
    return kept + [random_record(dice, since + 1, since + 5) for _ in range(dice.randrange(4))]


@pytest.mark.thorough
def test_accepted_changes_always_bring_the_chain_to_the_stores_state():
    outcomes = Counter()
    for seed in range(rounds(1000, soak=50_000)):
        dice, lists = random.Random(seed), Lists()
        settings = lists, dice.choice([b"", b"secret"]), dice.random() < 0.8
        bulk = [random_record(dice, 1, dice.choice([2, 4, 4, 5])) for _ in range(4)]
        overlay = [random_record(dice, 1, 5) for _ in range(dice.randrange(5))]
        state = Store(bulk, overlay, NIGHT, *settings).record_after_scan()
        for since in range(NIGHT, 4 * NIGHT, NIGHT):
            chain, _ = visible([*bulk, *overlay], since)
            overlay = next_day(dice, overlay, since)
            if lists and dice.random() < 0.1:
                outcomes["lost list"] += 1
                lists.update(dict.fromkeys(lists, dice.choice([b"", b"x", *lists.values()])))
            store = Store(bulk, overlay, since + NIGHT, *settings)
            found = state and store.find_additions(state, since)
            outcomes["accepted" if found else "refused"] += 1
            state = found.state if found else store.record_after_scan()
            if found:
                by_bytes = {
                    (e.key, e.ts, re.sub(rb"(?s)RF.{8}", b"RF" + bytes(8), e.stored)): e
                    for e in overlay
                }
                for key, stored in zip(*(e.tolist() for e in found.changes or ()), strict=True):
                    record = by_bytes[(*split_versioned(key), stored)]
                    chain[record.key] = shown(record) if record.kind == "P" else None
                restored = {key: value for key, value in chain.items() if value}
                assert restored == visible(store.records, since + NIGHT)[0], seed
    assert outcomes["accepted"] > outcomes.total() / 3
    assert outcomes["lost list"]


def found_in(parts, states, together):
    """Return comparable additions of each part, whose key lists have no place."""
    ranges, results = list(zip(parts, states, strict=True)), []
    for number, (part, state) in enumerate(ranges, 1):
        found = part.find_additions(state, NIGHT, later=ranges[number:] if together else ())
        if found:
            changes = found.changes and [each.tolist() for each in found.changes]
            kept = found.state and replace(found.state, list_object=b"")
            found = replace(found, changes=changes, state=kept)
        results.append(found)
    return results


@pytest.mark.thorough
def test_ranges_that_are_read_together_have_the_results_of_each_alone(monkeypatch):
    outcomes = Counter()
    for seed in range(rounds(300, soak=20_000)):
        dice, lists = random.Random(seed), Lists()
        monkeypatch.setattr(changed_files, "MAX_HELD_BYTES", dice.choice([300, 1 << 20, 1 << 20]))
        monkeypatch.setattr(changed_files, "_SHARED_BYTES", dice.choice([12, 99]))
        bulk_times = [dice.randint(1, NIGHT) for _ in KEYS]
        overlay = [random_record(dice, 1, 5) for _ in range(dice.randrange(5))]
        states = [e.record(NIGHT) for e in Store(BULK, overlay, NIGHT, lists).parts(bulk_times)]
        store = Store(BULK, next_day(dice, overlay, NIGHT), 2 * NIGHT, lists)
        together = found_in(store.parts(bulk_times), states, together=True)
        outcomes[len(store.reads)] += 1
        assert together == found_in(store.parts(bulk_times), states, together=False), seed
    assert outcomes[1] > outcomes.total() / 4
    assert outcomes[2]
    assert outcomes[4]


BULK = [Record(b"a", 1, "P", b"1"), Record(b"b", 3, "P", b"1")]


@pytest.mark.parametrize(
    ("before", "after", "is_proved"),
    [
        ([(b"a", 2, "P")], [(b"a", 6, "P")], True),
        ([(b"a", 2, "P"), (b"a", 3, "P")], [(b"a", 3, "P")], True),
        ([(b"a", 2, "L")], [(b"a", 2, "X")], True),
        ([(b"a", 4, "L")], [(b"b", 4, "R")], True),
        ([(b"a", 2, "P"), (b"c", 2, "P")], [(b"a", 6, "P")], False),
        ([], [(b"b", 3, "X")], False),
    ],
    ids=["replaced", "older", "lock", "above the bulk", "vanished", "tombstone on the bulk"],
)
def test_proof_survives_gc_in_the_small_files(before, after, is_proved):
    lists = Lists()
    state = Store(BULK, [Record(*each) for each in before], 4, lists).record_after_scan()
    found = Store(BULK, [Record(*each) for each in after], 8, lists).find_additions(state, 4)
    assert bool(found) == is_proved


def test_small_file_below_the_large_one_fails_the_proof():
    lists, overlay = Lists(), [Record(b"a", 1, "P", b"imported")]
    state = Store(BULK, overlay, 4, lists).record_after_scan()
    assert Store(BULK, overlay, 8, lists, level=4).find_additions(state, 4)
    assert not Store(BULK, overlay, 8, lists, level=6).find_additions(state, 4)


def test_later_version_behind_a_tombstone_prevents_recording():
    assert Store(BULK, [Record(b"b", 3, "X")], 2, Lists()).record_after_scan() is None


@pytest.mark.parametrize(("ts", "level"), [(4, 4), (5, 5)])
def test_large_file_with_later_versions_is_left_out_of_the_bulk(ts, level):
    store = Store(BULK, [Record(b"a", ts, "P")], 4, Lists(), level=4)
    sizes = dict.fromkeys(store._stored_sizes(), 1 << 30)
    store._stored_sizes = lambda: sizes
    store._max_ts = lambda files: ts if len(files) > 1 else 3
    assert store.record_after_scan().level == level
