"""Group items into batches that are limited both in number and in size."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator


def bounded_batches[T](
    items: Iterable[T], size_of: Callable[[T], int], most_bytes: int, most_items: int
) -> Iterator[list[T]]:
    """Yield lists that end with the item that reaches `most_bytes` or `most_items`."""
    batch: list[T] = []
    size = 0
    for item in items:
        batch.append(item)
        size += size_of(item)
        if size >= most_bytes or len(batch) == most_items:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
