"""Recognizes the commits that `br restore txn` has loaded from another cluster's backup.

br leaves no mark and keeps both timestamps of each key's last version. An UPDATE from before the
backup therefore has the same record as an INSERT, and only the rest of the cluster can tell.
"""

from __future__ import annotations

from collections.abc import Iterator

from bkctl.codec.tso import format_ts
from bkctl.history.model import History, OfStores
from bkctl.history.undo.execution.marks import mysql_tidb_ids
from bkctl.tidb.tablecodec import TablePart

NOT_RESTORED = (
    "the selected transactions inserted the rows that are deleted; in data that br has restored, "
    "an UPDATE from before the backup looks the same"
)
_LEASE_COMMENT = b"Current GC worker leader lease."


def restored_until(history: History) -> int:
    """Return a TSO within the time range before which the commits come from a restore, or 0.

    PD puts the Unix time into the upper half of a new cluster ID. pd-recover accepts any ID, so a
    time outside the range says nothing.
    """
    if not isinstance(history, OfStores):
        return 0
    times = (history.cluster_id >> 32) * 1000 << 18, *_first_leases(history)
    return max((ts for ts in times if history.start_ts < ts <= history.end_ts), default=0)


def _first_leases(history: History) -> Iterator[int]:
    """Yield the commit of the GC leader's lease if that row seems to be new.

    TiDB inserts it when it first starts, and updates it every minute. After a restore, its first
    version is thus from the last minute before the backup.
    """
    for part in map(TablePart, mysql_tidb_ids(history)):
        for row in history.changed(part.prefix, part.end):
            first = next((each for each in row.versions if not each.is_lock), None)
            if row.before is None and first and _LEASE_COMMENT in (first.value or b""):
                yield first.commit_ts


def describe_older_commits(until: int) -> str:
    """Return why the commits before `until`, a result of `restored_until`, are not reverted."""
    return (
        f"commits before {format_ts(until)} are older than the cluster's ID or its first GC lease, "
        "so they are assumed to come from a restore, which keeps no history and makes an UPDATE "
        "look like an INSERT; select later commits, or read the original cluster's backups with "
        "--storage or --log"
    )
