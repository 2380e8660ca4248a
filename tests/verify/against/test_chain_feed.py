"""Tests that merging the backups of a chain gives the same records as updating a dictionary."""

from __future__ import annotations

import random
from collections.abc import Iterator
from functools import partial

import pytest

from bkctl.mvcc.format.keys import TS_SIZE, versioned_key
from bkctl.verify.against.batches import Batch
from bkctl.verify.against.chain_feed import ChainFeed
from bkctl.verify.against.compare_chain import visible_records
from bkctl.verify.against.segments import SnapshotSpec
from tests.support.soak import rounds
from tests.support.verify.batches import Record, batch_of, records_of

IS_VISIBLE = partial(visible_records, SnapshotSpec(0, 100, is_raw=False))


def in_batches(records: list[Record], rng: random.Random) -> Iterator[Batch]:
    while records:
        count = rng.choice((0, 1, 4, 50))
        yield batch_of(records[:count])
        records = records[count:]


@pytest.mark.parametrize("seed", range(rounds(30, 3000)))
def test_the_newest_backup_of_each_key_supplies_its_record_and_value(seed: int) -> None:
    rng = random.Random(seed)
    raw_keys = sorted({b"%02d" % i * rng.choice((1, 1, 1, 6)) for i in range(60)})
    writes: list[list[Record]] = []
    defaults: list[list[Record]] = []
    newest: dict[bytes, Record] = {}
    long_values: dict[bytes, Record] = {}
    for number in range(rng.randint(1, 4)):
        writes.append([])
        defaults.append([])
        share = rng.choice((0, 0.1, 0.9))
        for raw_key in (key for key in raw_keys if rng.random() < share):
            key, kind = versioned_key(raw_key, rng.randint(1, 99)), rng.choice(("long", "P", "D"))
            user_key = key[:-TS_SIZE]
            writes[-1].append((key, b"D" if kind == "D" else b"P%d" % number))
            newest[user_key] = writes[-1][-1]
            long_values.pop(user_key, None)
            if kind == "long":
                defaults[-1].append((key, b"value %d" % number))
                long_values[user_key] = defaults[-1][-1]
        # A value without a write record must be passed on, so that it is reported.
        stray = versioned_key(b"%02d-%d" % (rng.randrange(70), number), 5), b"stray"
        defaults[-1] = sorted([*defaults[-1], stray])
        long_values[stray[0]] = stray
    feed = ChainFeed(
        [in_batches(each, rng) for each in writes],
        [in_batches(each, rng) for each in defaults],
        TS_SIZE,
        IS_VISIBLE,
    )
    records: list[Record] = []
    values: list[Record] = []
    done = b""
    while (bound := feed.buffered_up_to()) is not None:
        # The store's buffer may end earlier.
        bound = min(bound, max(done, versioned_key(rng.choice(raw_keys), 0)[:-TS_SIZE]))
        records += records_of(feed.take(bound))
        values += records_of(*feed.long_values(bound))
        assert all(feed.newest(key) == newest[key] for key in newest if done < key <= bound)
        assert feed.newest(bound + b"?") is None
        done = bound
    values += records_of(*feed.long_values(b"\xff"))
    assert records == sorted(record for record in newest.values() if record[1] != b"D")
    assert values == sorted(long_values.values())
