"""Refuses a time range that GC has reached, and keeps GC away from one that is being read."""

from __future__ import annotations

import contextlib
import threading
import uuid
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from bkctl.codec.tso import format_ts
from bkctl.errors import ClusterError, GcPassedError
from bkctl.source.gc_hold import HELD_SECONDS

if TYPE_CHECKING:
    from bkctl.tikv.pd import PdClient


def check_safe_point(safe_point: int | None, start_ts: int) -> None:
    """Raise GcPassedError if GC may have removed versions that were current at `start_ts`."""
    if safe_point is not None and safe_point > start_ts:
        error = GcPassedError(
            f"cannot read the changes since {format_ts(start_ts)}: the GC safe point is "
            f"{safe_point} ({format_ts(safe_point)}), so older versions may have been removed. "
            "Start at the safe point or later, or read a log backup with --storage and --log"
        )
        error.safe_point = safe_point
        raise error


@contextlib.contextmanager
def holding_gc(pd: PdClient, start_ts: int, notify: Callable[[str], None]) -> Iterator[None]:
    """Keep a service GC safe point at `start_ts` during the block.

    Raise GcPassedError if it is too late for that. If a renewal fails, `notify` receives a warning;
    the reader finds out whether GC has advanced by checking PD's safe point after it has read.
    """
    service, ended = f"bkctl-{uuid.uuid4()}", threading.Event()

    def renew() -> None:
        while not ended.wait(HELD_SECONDS / 3):
            try:
                pd.hold_gc(service, start_ts, HELD_SECONDS)
            except ClusterError as e:
                if not ended.is_set():
                    notify(
                        f"cannot renew the service GC safe point in PD: {e}. If this lasts, GC "
                        "may remove the versions that are being read; check that PD is reachable"
                    )

    check_safe_point(pd.gc_safe_point(), start_ts)
    check_safe_point(pd.hold_gc(service, start_ts, HELD_SECONDS), start_ts)
    thread = threading.Thread(target=renew, daemon=True, name="gc-hold")
    thread.start()
    try:
        yield
    finally:
        ended.set()
        with pd.ending():
            thread.join()
        try:
            pd.hold_gc(service, start_ts, 0)
        except ClusterError as e:
            notify(
                f"cannot remove the service GC safe point, which expires in {HELD_SECONDS} s: "
                f"{e}. No action is needed"
            )
