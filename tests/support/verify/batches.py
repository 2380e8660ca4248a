"""Convert between records and batches."""

from __future__ import annotations

from collections.abc import Iterable

from bkctl.codec.strings import ByteStrings
from bkctl.verify.against.batches import Batch

Record = tuple[bytes, bytes]


def batch_of(records: Iterable[Record]) -> Batch:
    pairs = list(records)
    return Batch(*(ByteStrings.of([pair[side] for pair in pairs]) for side in (0, 1)))


def records_of(*batches: Batch) -> list[Record]:
    return [
        record
        for batch in batches
        for record in zip(batch.keys.tolist(), batch.values.tolist(), strict=True)
    ]
