"""Compares the vectorized selection of visible versions with a reader of single records."""

import random

import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import versioned_key
from bkctl.mvcc.scan.visible_versions import Picker
from tests.support.mvcc.key_lists import Record
from tests.support.soak import rounds


def columns(records):
    keys = [versioned_key(each.key, each.ts) for each in records]
    return ByteStrings.of(keys), ByteStrings.of([each.stored for each in records])


def model(records, start_ts, end_ts, deletes_after):
    """Return the emitted records, and whether a GC fence hides one, now or later."""
    emitted, decided, has_fenced, has_later_fence = [], set(), False, False
    for each in records:
        if not start_ts < each.ts <= end_ts or each.key in decided:
            continue
        is_fenced = 0 < each.fence <= end_ts
        has_fenced |= is_fenced
        has_later_fence |= each.fence > end_ts
        if is_fenced or each.kind in "PD":
            decided.add(each.key)
        is_wanted_delete = deletes_after is not None and each.ts > deletes_after
        if not is_fenced and (each.kind == "P" or (each.kind == "D" and is_wanted_delete)):
            emitted.append(each)
    return emitted, has_fenced, has_later_fence


def entries(segment):
    """Yield each entry's key, write record, and short value or default CF key."""
    default_keys = iter(segment.default_keys.tolist())
    parts = segment.keys, segment.values, segment.short_values, segment.is_long
    for key, record, short, is_long in zip(*(each.tolist() for each in parts), strict=True):
        yield key, record, short, next(default_keys) if is_long else None
    assert next(default_keys, None) is None


def entry_of(record):
    is_long = record.kind == "P" and record.value is None
    default_key = versioned_key(record.key, record.start_ts) if is_long else None
    short = record.value or b"" if record.kind == "P" else b""
    cleared = record.stored[:-8] + bytes(8) if record.fence else record.stored
    return versioned_key(record.key, record.ts), cleared, short, default_key


def random_records(dice):
    kinds = dice.choice(["P", "PPD", "PDLLRR"])
    for key in (b"a", b"b", b"longer key")[: dice.randint(1, 3)]:
        for ts in sorted(dice.sample(range(1, 9), dice.choice([1, 1, 3, 6])), reverse=True):
            kind = dice.choice(kinds)
            value = dice.choice([None, b"", b"v"]) if kind == "P" else None
            fence = dice.choice([1, ts + 1, ts + 2]) if kind == "P" and dice.random() < 0.15 else 0
            yield Record(key, ts, kind, value, dice.randint(1, ts), fence)


def test_batches_of_any_size_give_the_versions_that_a_reader_sees():
    for seed in range(rounds(400, soak=20_000)):
        dice = random.Random(seed)
        records, found = list(random_records(dice)), []
        start_ts, end_ts = dice.choice([0, 0, 1, 3]), dice.randint(4, 8)
        deletes_after = dice.choice([None, None, 0, 4])
        picker, size = Picker(start_ts, end_ts, deletes_after), dice.choice([1, 2, 3, 99])
        for first in range(0, len(records), size):
            if segment := picker.pick(*columns(records[first : first + size])):
                found += entries(segment)
        since = (start_ts or None) if deletes_after is None else deletes_after
        emitted, *fences = model(records, start_ts, end_ts, since)
        assert found == list(map(entry_of, emitted)), seed
        assert [picker.has_fenced, picker.has_later_fence] == fences, seed
        assert picker.newest_ts == max(each.ts for each in records), seed
        assert picker.user_key == versioned_key(records[-1].key, 0)[:-8], seed


def test_a_picker_that_has_read_nothing_reports_nothing():
    picker = Picker(0, 5)
    assert (picker.newest_ts, picker.user_key, picker.has_fenced) == (0, b"", False)
    assert picker.pick(*columns([Record(b"a", 6, "P")])) is None


@pytest.mark.parametrize("stored", [b"?\1", b"P\1v\5x"], ids=["type", "value"])
def test_a_corrupt_record_is_reported_with_its_key(stored):
    keys, values = columns([Record(b"a", 9, "P"), Record(b"b", 2, "P"), Record(b"c", 2, "P")])
    with pytest.raises(CorruptionError, match=f" at key {keys[1].hex().upper()} in") as caught:
        Picker(0, 5).pick(keys, ByteStrings.of([values[0], stored, values[2]]))
    assert (caught.value.raw_key, str(caught.value).startswith("None")) == (b"b", False)


def test_a_fenced_lock_record_hides_the_older_put_and_stays_reported():
    picker = Picker(0, 5)
    picked = picker.look_at(*columns([Record(b"a", 3, "L", fence=4), Record(b"a", 2, "P")]))
    assert (picked.rows.tolist(), picked.types.tobytes()) == ([], b"LP")
    assert picker.pick(*columns([Record(b"b", 2, "P", fence=9)]))
    assert (picker.has_fenced, picker.has_later_fence) == (True, True)
