"""Advises the user how to continue a failed restore into a cluster."""

from __future__ import annotations

from collections.abc import Callable

from bkctl.clients.store_states import describe_stores
from bkctl.errors import ClusterError
from bkctl.pitr.replay.backup import NAME_PREFIX as LOG_PREFIX
from bkctl.restore.plan import RestorePlan, RestoreRequest
from bkctl.security import Tls

_SILENT = ("Disconnected", "Down")


def selection_of(what: RestoreRequest, plan: RestorePlan) -> str:
    """Return `--name` and `--at` options that select this backup even after newer ones exist."""
    names = [each.name for each in plan.chain]
    if not what.backup.storage.overlay:
        return f"--name {names[-1]}"
    # The last backup is a temporary one, of --log or --fill-from.
    at = f" --at {plan.end_ts}" if names[-1].startswith(LOG_PREFIX) else ""
    return f"--name {names[-2]}{at}"


def how_to_resume(what: RestoreRequest, plan: RestorePlan) -> str:
    """Return the advice for continuing an unfinished restore."""
    return (
        f"repeat the command with --resume, and select the backup with {selection_of(what, plan)}"
    )


def warn_of_stopped_stores(
    pd: str, tls: Tls | None, warn: Callable[[str], None], failure: BaseException | None = None
) -> None:
    """Print the remedy for stores that are down, before a restore or after its `failure`."""
    if failure is not None and not isinstance(failure, ClusterError):
        return
    # PD does not show whether a store that is being removed still runs.
    states = _SILENT if failure is None else (*_SILENT, "Offline")
    if stores := describe_stores(pd, tls, states):
        warn(
            f"{', '.join(stores)}, and a Region takes restored data only while all its replicas "
            "run. Start the store again. If it is lost, remove it (pd-ctl store delete ID), add "
            "a store if fewer remain than a Region has replicas, and wait until the lost store "
            "has no Regions"
        )
