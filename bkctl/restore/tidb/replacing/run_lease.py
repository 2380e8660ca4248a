"""Lets a `restore --replace` tell whether the run that has left a temporary table is still alive.

Each such run holds a lease in PD, whose ID follows from the stamp in its temporary names. The
checkpoint's lock cannot serve, because a job in a container leaves no checkpoint behind.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from bkctl.clients.etcd import leases
from bkctl.clients.pd import PdClient
from bkctl.errors import ClusterError
from bkctl.restore.tidb.objects.create_tables import STAMPS
from bkctl.verdict.notice import Notify, routine

_SECONDS, _RENEWAL_SECONDS = 30, 5.0
_FIRST_ID = int.from_bytes(b"bkctl") * STAMPS


@contextmanager
def showing_life(pd: PdClient, stamp: int) -> Iterator[None]:
    """Hold the lease of the run with this `stamp` during the `with` block."""
    lease, ended = _FIRST_ID + stamp % STAMPS, threading.Event()

    def hold() -> None:
        if not leases.renew(pd, lease):
            leases.grant(pd, _SECONDS, lease)

    def keep() -> None:
        while not ended.wait(_RENEWAL_SECONDS):
            with suppress(ClusterError):  # It is tried again.
                hold()

    hold()
    thread = threading.Thread(target=keep, daemon=True, name="run-lease")
    thread.start()
    try:
        yield
    finally:
        ended.set()
        with pd.ending():
            thread.join()
            with suppress(ClusterError):  # It also expires by itself.
                leases.revoke(pd, lease)


def is_alive(pd: PdClient, stamp: int, tell: Notify) -> bool:
    """Return whether the run with this `stamp` renews its lease. Wait for a dead run's to end."""
    lease = _FIRST_ID + stamp
    if (left := leases.seconds_left(pd, lease)) < 0:
        return False
    tell(routine(f"waiting {left + 2} s to see whether an earlier restore is still running"))
    pd.wait(left + 2)
    return leases.seconds_left(pd, lease) >= 0
