"""Start the worker processes that read a source, and send them jobs."""

from __future__ import annotations

from bkctl.source.dispatch.executor import Executor, StoreJob, Workers
from bkctl.source.dispatch.local_executor import (
    LocalExecutor,
    backup_workers,
    range_workers,
    run_range_job,
)
from bkctl.source.dispatch.needed_files import TRANSACTION_DATA, UnfinishedRanges

__all__ = [
    "TRANSACTION_DATA",
    "Executor",
    "LocalExecutor",
    "StoreJob",
    "UnfinishedRanges",
    "Workers",
    "backup_workers",
    "range_workers",
    "run_range_job",
]
