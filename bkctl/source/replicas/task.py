"""Define the worker task of a comparison of replicas."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec import msgpack

from bkctl.source.replicas.digests import summarize_replica
from bkctl.source.replicas.messages import Detail
from bkctl.source.worker.summaries import StoredRangeTask

if TYPE_CHECKING:
    from bkctl.regions.plan import BackupRange
    from bkctl.store.db.database import Database


class ReplicaTask(StoredRangeTask, frozen=True):
    """A worker task that describes the data visible at `end_ts`, and the locks that block it."""

    detail: Detail = Detail.RANGE

    def summarize(
        self, brange: BackupRange, database: Database, advance: Callable[[int, int], None]
    ) -> bytes:
        return msgpack.encode(summarize_replica(self, self.detail, brange, database, advance))
