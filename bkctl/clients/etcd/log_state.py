"""Reads from the etcd in PD whether a br log backup task runs.

A cluster has at most one task, which has a key in /tidb/br-stream/pause while it is paused.
Source: TiDB's br/pkg/streamhelper.
"""

from __future__ import annotations

from bkctl.clients.etcd.keys import read_pairs
from bkctl.clients.etcd.log_task import read_task_ranges
from bkctl.clients.pd import PdClient


def read_idle_state(pd: PdClient, start_ts: int) -> str:
    """Return "stopped" or "paused" for the task that started at `start_ts`, or "" if it runs."""
    if read_task_ranges(pd, start_ts) is None:
        return "stopped"
    return "paused" if any(read_pairs(pd, b"/tidb/br-stream/pause/")) else ""
