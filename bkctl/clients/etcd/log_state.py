"""Reads from the etcd in PD whether a br log backup task runs.

A cluster has at most one task, which has a key in /tidb/br-stream/pause while it is paused.
Source: TiDB's br/pkg/streamhelper.
"""

from __future__ import annotations

from bkctl.clients.etcd.keys import read_pairs
from bkctl.clients.etcd.log_task import read_tasks
from bkctl.clients.pd import PdClient


def read_idle_state(pd: PdClient, start_ts: int, end_ts: int) -> str:
    """Return "stopped" or "paused" for the task of a log with these times, or "" if it may run.

    A task that is started again in the same storage begins at the checkpoint of that time.
    """
    if not any(start_ts <= info.start_ts <= end_ts for info, _ in read_tasks(pd)):
        return "stopped"
    return "paused" if any(read_pairs(pd, b"/tidb/br-stream/pause/")) else ""
