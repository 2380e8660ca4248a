"""Provide the retries of a scan to commands that take new store snapshots themselves.

`scan_plan` applies all of them, so only per-store backups and histories need these. They are
apart from `planning_steps`, which loads no NumPy.
"""

from __future__ import annotations

from bkctl.source.dispatch.retry_gate import RetryGate
from bkctl.source.plan.open_stores import can_repair
from bkctl.source.scan.retry.by_cause import cluster_asker, open_gate, retry_locked
from bkctl.source.scan.retry.released_files import have_released, require_gc_held

__all__ = [
    "RetryGate",
    "can_repair",
    "cluster_asker",
    "have_released",
    "open_gate",
    "require_gc_held",
    "retry_locked",
]
