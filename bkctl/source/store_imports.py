"""Read from the stores which tables IMPORT INTO was loading."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.errors import (
    BkctlError,
    CancelledError,
    ShortageError,
    StorageError,
    WorkerDiedError,
)
from bkctl.tidb.values.import_jobs import Loaders, job_keys, read_loaders
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice

if TYPE_CHECKING:
    from bkctl.source.plan.build_plan import CheckedPlan
    from bkctl.source.stores import StoreSource
    from bkctl.tidb.schema.meta_reader import TableInfo


def loaders_in_stores(
    source: StoreSource, found: CheckedPlan, ts: int, job_table: TableInfo | None
) -> Loaders:
    """Return the jobs that were loading tables at `ts`, and warn if they cannot be read."""
    if job_table is None:
        return {}
    keys, damage = job_keys(job_table), found.regions.assignment
    loaders: Loaders = {}
    is_known = damage is None or not damage.doubtful.meets(keys)
    try:
        with source.schemas(found, ts, (keys.start_key, keys.end_key)) as reader:
            loaders = read_loaders(job_table, reader.records)
    except (CancelledError, StorageError, ShortageError, WorkerDiedError):
        raise
    except BkctlError:
        is_known = False
    if not is_known:
        source.context.notify(Notice(Kind.UNKNOWN_IMPORTS))
    return loaders
