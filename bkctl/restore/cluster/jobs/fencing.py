"""Fences off an unreachable host, so that it cannot ingest files after the restore continues.

Such a host may be cut off or frozen, and continue its job at any time. Its file would then replace
a later backup of the chain, or rows that users have changed since. Jobs therefore carry a lease in
PD, which the coordinator renews. A worker looks it up before each ingest request, and limits the
request to the time that is left. Once the lease has expired, none of its jobs writes any more.

Like TiKV's leader leases, this assumes that a host's monotonic clock runs during a request.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from bkctl.clients.etcd import leases
from bkctl.clients.pd import PdClient
from bkctl.errors import ClusterError
from bkctl.restore.cluster.checkpoint import Checkpoint
from bkctl.verdict.notice import Notify, routine

LEASE_SECONDS = 60
_RENEWAL_SECONDS = 5.0
# Each election in PD starts the lease's time again.
_MOST_WAITING_SECONDS = 5 * LEASE_SECONDS


class Fence:
    """Manages the PD leases that hosts need to write, and records them in the checkpoint."""

    def __init__(self, pd: PdClient, checkpoint: Checkpoint[Any], warn: Notify) -> None:
        self._pd, self._checkpoint, self._warn = pd, checkpoint, warn

    @contextmanager
    def leased(self) -> Iterator[int]:
        """Yield a lease for jobs, and renew it during the `with` block.

        The lease of an earlier run must have been ended with `expire`.
        """
        pd, lease, ended = self._pd, self._checkpoint.lease, threading.Event()
        if not lease or not leases.renew(pd, lease):
            lease = self._checkpoint.lease = leases.grant(pd, LEASE_SECONDS)
            self._checkpoint.save()

        def keep() -> None:
            while not ended.wait(_RENEWAL_SECONDS):
                # If PD stays unreachable, the jobs report that the lease has expired.
                with suppress(ClusterError):
                    leases.renew(pd, lease)

        thread = threading.Thread(target=keep, daemon=True, name="lease")
        thread.start()
        try:
            yield lease
        finally:
            ended.set()
            with pd.ending():
                thread.join()

    def expire(self, holders: str) -> None:
        """Wait until the PD lease in the checkpoint, if any, expires, so that no old job can write.

        `holders` names the workers that may still have the lease, for messages.
        """
        pd, lease = self._pd, self._checkpoint.lease
        if not lease:
            return
        until = time.monotonic() + _MOST_WAITING_SECONDS
        if (left := leases.seconds_left(pd, lease)) > 1:
            self._warn(routine(f"waiting {left} s until {holders} can no longer write"))
        while left >= 0:
            if time.monotonic() > until:
                raise ClusterError(
                    f"{holders} can still write, because their lease {lease:x} in PD does not "
                    "expire. Make sure that no other run of this restore is running"
                )
            pd.wait(min(left + 1, LEASE_SECONDS))
            left = leases.seconds_left(pd, lease)
        leases.revoke(pd, lease)
        self._checkpoint.lease = 0


def writable_until(pd: PdClient, lease: int) -> float:
    """Return the monotonic time until which a job may write, or raise ClusterError."""
    asked_at = time.monotonic()
    left = leases.seconds_left(pd, lease)
    if left <= 0:
        raise ClusterError(
            "the restore's lease in PD has expired: the machine that runs the restore has not "
            f"reached PD for {LEASE_SECONDS} s"
        )
    return asked_at + min(left, LEASE_SECONDS)
