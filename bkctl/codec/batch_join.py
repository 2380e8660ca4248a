"""Walk several sorted streams of record batches together, one key interval at a time."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Protocol

from bkctl.codec.strings import ByteStrings

# Comparing keys pads them to the longest one, so a step has fewer records if keys are long.
_PADDED_BYTES = 8 << 20


class SortedBatch(Protocol):
    """A non-empty batch of records whose keys are strictly ascending."""

    @property
    def keys(self) -> ByteStrings:
        """The key of each record."""

    def slice[Batch: SortedBatch](self: Batch, start: int, stop: int) -> Batch:
        """Return the records at positions `[start, stop)`."""


def aligned[Batch: SortedBatch](streams: Sequence[Iterator[Batch]]) -> Iterator[dict[int, Batch]]:
    """Yield the records of all streams for consecutive key intervals, by the stream's index.

    A stream that has no key in an interval is omitted from it. A stream is advanced only after all
    its earlier records were yielded, so its error does not hide any of them.
    """
    buffers: dict[int, Batch] = {}
    longest: dict[int, int] = {}
    empty = list(range(len(streams)))
    while True:
        for number in empty:
            if (batch := next(streams[number], None)) is not None:
                buffers[number], longest[number] = batch, int(batch.keys.lengths.max())
        if not buffers:
            return
        most = max(1, _PADDED_BYTES // (max(longest.values()) + 1) // len(buffers))
        bound = min(each.keys[min(most, len(each.keys)) - 1] for each in buffers.values())
        step, empty = {}, []
        for number, batch in sorted(buffers.items()):
            size = len(batch.keys)
            if batch.keys[0] > bound:
                continue
            count = bisect_right(batch.keys, bound, 0, size)
            step[number] = batch.slice(0, count)
            if count < size:
                buffers[number] = batch.slice(count, size)
            else:
                del buffers[number], longest[number]
                empty.append(number)
        yield step
