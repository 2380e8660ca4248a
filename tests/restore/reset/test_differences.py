"""The vectorized comparison of a backup with a cluster agrees with a comparison of dictionaries."""

from __future__ import annotations

import random

from bkctl.repository.read.pair_batches import BackedUpVersion, PairBatch
from bkctl.restore.reset.differences import Counts, differences
from tests.support.soak import rounds


def batches(draw: random.Random, pairs: dict[bytes, bytes]):
    rest = [BackedUpVersion(*pair) for pair in sorted(pairs.items())]
    while rest:
        count = draw.choice((1, 7, 100))
        yield PairBatch.of(rest[:count])
        del rest[:count]


def test_exactly_the_differing_keys_are_changed() -> None:
    for seed in range(rounds(60, soak=20_000)):
        draw = random.Random(seed)
        keys = [bytes(draw.choices(b"\0a\xff", k=draw.randint(0, 7))) for _ in range(150)]
        values = draw.sample((b"", b"\0", b"\0\0", b"a", b"ab", b"ac", b"bc", bytes(5000)), 3)
        saved, current = (
            {key: draw.choice(values) for key in draw.sample(keys, draw.choice((0, 5, 100, 150)))}
            for _ in range(2)
        )
        counts, found = Counts(), []
        for batch in differences(batches(draw, saved), batches(draw, current), counts):
            assert len(batch)
            found += [(each.key, each.value) for each in batch.versions()]
        differing = sorted(key for key in saved | current if saved.get(key) != current.get(key))
        assert found == [(key, saved.get(key)) for key in differing], seed
        both = saved.keys() & current.keys()
        equal = sum(saved[key] == current[key] for key in both)
        missing, surplus = len(saved) - len(both), len(current) - len(both)
        assert counts == Counts(missing, len(both) - equal, equal, surplus)
