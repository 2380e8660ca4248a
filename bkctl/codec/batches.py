"""Group items into batches that are limited both in number and in size."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

_T = TypeVar("_T")


def bounded_batches(
    items: Iterable[_T], size_of: Callable[[_T], int], most_bytes: int, most_items: int
) -> Iterator[list[_T]]:
    """Yield lists that end with the item that reaches `most_bytes` or `most_items`."""
    batch: list[_T] = []
    size = 0
    for item in items:
        batch.append(item)
        size += size_of(item)
        if size >= most_bytes or len(batch) == most_items:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
