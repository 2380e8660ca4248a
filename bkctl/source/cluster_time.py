"""Check, without PD, that a running cluster's time has passed an end timestamp.

An end timestamp from a clock that is minutes ahead is still in the cluster's future. A later commit
in any snapshot rules that out. If there is none, the cluster is idle or the clock is wrong, and a
second set of snapshots tells which: an idle cluster has no new commit in it. A new commit shows
the cluster's own time, which then limits the end timestamp.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from operator import attrgetter
from typing import TYPE_CHECKING

from bkctl.codec.tso import IN_FLIGHT, compose
from bkctl.mvcc.format.keys import MAX_TS, TS_SIZE, decode_ts
from bkctl.source.dispatch.unchanged_files import recorded_max_ts

if TYPE_CHECKING:
    from bkctl.raft.stores import Stores
    from bkctl.source.plan.open_stores import RenewableStores
    from bkctl.store.open_store import Source

_MAX_CLOCK_ERROR_SECONDS = 86400


def limit_by_commits(opened: RenewableStores, end_ts: int, started_at: float) -> int:
    """Return the latest end timestamp if the cluster still commits before `end_ts`, else MAX_TS.

    `started_at` is when the snapshots began. They are replaced if they have no later commit.
    """
    if end_ts < compose(int((started_at - _MAX_CLOCK_ERROR_SECONDS) * 1000)):
        return MAX_TS
    proof = _proving_ts(end_ts, started_at)
    if (before := newest_commit(opened.stores, proof)) >= proof:
        return MAX_TS
    started_at = time.time()
    opened.renew()
    proof = _proving_ts(end_ts, started_at)
    if not before < (newest := newest_commit(opened.stores, proof)) < proof:
        return MAX_TS
    # Either commit gives a time that the cluster had reached when the new snapshots began.
    return max(before, newest - _since(started_at)) - IN_FLIGHT


def _since(started_at: float) -> int:
    return compose(max(0, int((time.time() - started_at) * 1000)))


def _proving_ts(end_ts: int, started_at: float) -> int:
    """Return the commit timestamp that shows that `end_ts` had passed when the snapshots began."""
    return end_ts + min(_since(started_at), IN_FLIGHT // 2)


def newest_commit(stores: Stores, enough: int) -> int:
    """Return the stores' newest commit timestamp, or the first one that is at least `enough`."""
    newest = 0
    for source in stores.sources:
        if newest < enough:
            newest = max(newest, source.run_on_host(_newest_commit_in, enough))
    return newest


def _newest_commit_in(source: Source, enough: int) -> int:
    newest = 0
    for ts in _commit_timestamps(source):
        if newest < ts < MAX_TS and (newest := ts) >= enough:
            break
    return newest


def _commit_timestamps(source: Source) -> Iterator[int]:
    """Yield commit timestamps that include the newest one, starting with the newest files."""
    # Imported late, because it loads NumPy.
    from bkctl.sst.read.reader import SstReader

    files = (each for each in source.live_files() if each.family == "write")
    for file in sorted(files, key=attrgetter("largest_sequence"), reverse=True):
        if not source.is_replayed(file):
            yield recorded_max_ts(source, file)
            continue
        with source.open_live(file) as reader:
            sst = SstReader(reader, file.name, ingested=True)
            for handle in sst.blocks():
                yield max(decode_ts(key[-TS_SIZE:]) for key in sst.read_entries(handle, [])[0])
