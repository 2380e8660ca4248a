"""Open a storage for a job and report its operation counts when the job ends."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from bkctl.process.events import OperationCounts
from bkctl.storage.base import Storage
from bkctl.storage.metrics import Metrics
from bkctl.storage.url import StorageSpec, open_storage


@contextmanager
def counted_storage(
    spec: StorageSpec, report_counts: Callable[[Sequence[OperationCounts]], None]
) -> Iterator[Storage]:
    """Open a storage for a `with` block, and count the calls that are made to it.

    When the block ends, `report_counts` receives the calls, failures, retries and bytes of each
    operation.
    """
    metrics = Metrics()
    try:
        with open_storage(spec, metrics) as storage:
            yield storage
    finally:
        report_counts(metrics.snapshot())
