"""Makes bkctl read without vectorization, and in this process (`tests.support.inline_execution`).

The default CF is then read record by record if the store has values in blob files. Everything else
is read with RocksDB's iterator.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from bkctl.store.scan import batch_scan as column_scan
from bkctl.store.scan.batch_scan import ColumnScan
from bkctl.store.scan.decoded_blocks import UnreadableError
from tests.support.inline_execution import inline


class NotAsColumns:
    """A stand-in for the vectorized readers that always fails, to force the fallback readers."""

    def __init__(self, *_: object) -> None:
        raise UnreadableError("not as columns")


@contextmanager
def reading_rows() -> Iterator[set[str]]:
    """Disable vectorized reads in the block; yield the set of scans opened, as `family: method`."""
    told: set[str] = set()

    def noted(way: str, whole: Callable[..., None]) -> Callable[..., None]:
        def open_and_tell(scan: Any, *given: object) -> None:
            whole(scan, *given)
            told.add(f"{scan._family}: {way}")

        return open_and_tell

    with inline(), pytest.MonkeyPatch.context() as patch:
        for name in ("MergedScan", "Lookup"):
            patch.setattr(column_scan, name, NotAsColumns)
        for name, way in (("_open_rows", "rows"), ("_open_plain", "rocksdb")):
            patch.setattr(ColumnScan, name, noted(way, getattr(ColumnScan, name)))
        yield told
