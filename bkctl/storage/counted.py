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
    """Open a storage for a `with` block; on exit, pass its operation counts to `report_counts`.

    Raises the same errors as `open_storage`.
    """
    metrics = Metrics()
    try:
        with open_storage(spec, metrics) as storage:
            yield storage
    finally:
        report_counts(metrics.snapshot())
