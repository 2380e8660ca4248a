"""Check a log against the commit timestamps in the running cluster.

It keeps the commit timestamp of a row, also of an ingested one. A row that was committed within
the log's time range, but is not in the log, proves a gap. Only a table's first rows are examined,
so the load does not grow with the table. That finds imports, which fill an empty one.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from itertools import islice
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.codec.memcomparable import encode
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.keys import DATA_PREFIX, split_versioned
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.pitr.log.backup import LogBackup
from bkctl.pitr.replay.versions import LogWindow

if TYPE_CHECKING:
    from bkctl.security import Tls

_MOST_CHECKED = 4096

Commits = Iterator[tuple[bytes, int]]
"""Raw user keys in ascending order, each with the timestamp of a put or delete."""


class Witness(Struct, frozen=True):
    """The running cluster, whose commit timestamps can reveal gaps in a log.

    - `commits`: yields some of the commits of a key range that are after a timestamp.
    - `observed`: the keys that the log backup task observes, if they are known.
    """

    name: str
    commits: Callable[[KeyRange, int], Commits]
    observed: KeySet | None = None

    def unlogged(self, log: LogWindow, keys: KeyRange, after_ts: int) -> list[int]:
        """Return the commit timestamps that the cluster has, but `log` is missing.

        Only commits to `keys` after `after_ts` and within the log's time range count.
        """
        seen = (each for each in self.commits(keys, after_ts) if each[1] <= log.end_ts)
        missing = set(islice(seen, _MOST_CHECKED))
        if not missing:
            return []
        times = [ts for _, ts in missing]
        window = LogWindow(log.log, min(times) - 1, max(times), log.work_dir)
        for version in window.versions(min(missing)[0], max(missing)[0] + b"\0"):
            missing.discard((version.key, version.commit_ts))
        return sorted({ts for _, ts in missing})


@contextlib.contextmanager
def running_cluster(
    endpoints: str | None, tls: Tls | None, log: LogBackup
) -> Iterator[Witness | None]:
    """Yield the cluster at the PD `endpoints`, or None if there is none or it is not the log's."""
    if endpoints is None:
        yield None
        return
    from bkctl.clients.etcd.log_task import read_task_ranges
    from bkctl.clients.health.blocked_stores import check_stores
    from bkctl.clients.kv.reading import pairs_of, raw_pages
    from bkctl.clients.pd import PdClient
    from bkctl.clients.tikv import StoreClient

    with PdClient(endpoints, tls) as pd:
        if pd.cluster_id != log.cluster_id:
            yield None
            return
        check_stores(pd, lambda message: None)  # A read from a blocked store reports it.
        stores = StoreClient(pd, is_raw=True)

        def commits(keys: KeyRange, after_ts: int) -> Commits:
            pages = raw_pages(stores, "write", encode(keys.start_key), encode(keys.end_key))
            for key, record in islice(pairs_of(pages), _MOST_CHECKED):
                raw_key, ts = split_versioned(DATA_PREFIX + key)
                if ts > after_ts and record[0] in (PUT, DELETE):
                    yield raw_key, ts

        ranges = read_task_ranges(pd, log.task_start_ts)
        observed = None if ranges is None else KeySet.of(KeyRange(*each) for each in ranges)
        yield Witness("the cluster", commits, observed)
