"""Mutate Raft log files, and write invalid batches."""

from __future__ import annotations

import random

from tests.raft.raft_log.writer import Batch, varint


def mutate(data: bytearray, rng: random.Random) -> None:
    """Damage a file in a random way."""
    if not data:
        return
    place = rng.randrange(len(data))
    size = rng.choice((1, 2, 8, 100, 1000))
    what = rng.randrange(6)
    if what == 0:
        data[place] = rng.randrange(256)
    elif what == 1:
        del data[place:]
    elif what == 2:
        data[place : place + size] = bytes(size)
    elif what == 3:
        data[place:place] = rng.randbytes(size)
    elif what == 4:
        start = rng.randrange(len(data))
        data[place:place] = data[start : start + size]
    else:
        del data[place : place + size]


def hostile_batch(rng: random.Random) -> Batch:
    """Return a log batch with arbitrary numbers in its items, and a valid checksum."""

    def number() -> bytes:
        return varint(rng.choice((0, 1, 2, 5, 300, (1 << 32) - 1, (1 << 64) - 1, 1 << 63)))

    batch = Batch(bytearray(rng.randbytes(rng.choice((0, 1, 50)))))
    for _ in range(rng.randint(0, 4)):
        kind = rng.choice((b"\x01", b"\x02", b"\x03", b"\x04", b""))
        parts = [number() for _ in range(rng.randint(0, 5))]
        if rng.random() < 0.2:
            parts.append(rng.randbytes(rng.randint(0, 9)))
        batch.items.append(number() + kind + b"".join(parts))
    return batch
