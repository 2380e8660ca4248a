"""Describe a search for the moment before a drop, and add the cluster's DDL history to it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.mvcc.format.keys import MAX_TS
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.tidb.schema.drop_jobs import JOB_COLUMN, QUEUE_KEYS, DropJobs
from bkctl.tidb.table_filter import TableFilter

if TYPE_CHECKING:
    from bkctl.security import Tls


def queued_jobs(rows: Iterable[bytes]) -> Iterator[bytes]:
    """Return the JSON of the DDL jobs in the `rows` of `QUEUE_KEYS`."""
    from bkctl.tidb.row.decode import text_in_row

    return filter(None, (text_in_row(each, JOB_COLUMN) for each in rows))


class DropRequest(Struct, frozen=True):
    """The repository, the selected tables, and the cluster that may know newer statements.

    A time in `backup` selects the statement that was running then. Without a log, it has a name
    only to repeat an interrupted run's selection.
    """

    backup: BackupChoice
    wanted: TableFilter
    pd: str | None = None
    tls: Tls | None = None

    def ask_cluster(self, jobs: DropJobs, cluster_id: int) -> bool:
        """Add the cluster's newer jobs; return False if there is none with this `cluster_id`."""
        if self.pd is None:
            return False
        from bkctl.clients.kv.reading import pages_at, pairs_of
        from bkctl.clients.pd import PdClient
        from bkctl.clients.tikv import StoreClient
        from bkctl.history.sources.cluster_locks import ClusterLocks

        with PdClient(self.pd, self.tls) as pd:
            if pd.cluster_id != cluster_id:
                return False
            ts = pd.tso()

            def values(start: bytes, end: bytes) -> Iterator[bytes]:
                ClusterLocks(pd, ts, lambda message: None).clear(start, end)
                return (value for _, value in pairs_of(pages_at(StoreClient(pd), ts, start, end)))

            jobs.read(values(*jobs.later_keys), MAX_TS, "the cluster")
            jobs.read_queue(queued_jobs(values(*QUEUE_KEYS)), "the cluster")
        return True
