"""Has PD keep garbage collection from what a backup reads, and from what the next one goes on from.

A service's safe point bounds that of the whole cluster until its time is over. PD takes none that
the cluster is beyond already. So once it has taken one, nothing later is gone, and a store that was
pinned before that has it all. Sources: br's `StartServiceSafePointKeeper`, and PD's
`UpdateServiceGCSafePoint`.
"""

from __future__ import annotations

import threading
import time
import uuid
from collections.abc import Callable
from typing import TYPE_CHECKING

from bkctl.backup.incremental.base_selection import check_gc_safe_point
from bkctl.errors import ClusterError, UsageError

if TYPE_CHECKING:
    from typing_extensions import Self

    from bkctl.backup.dispatch.resolve_locks import LivingCluster
    from bkctl.tikv.pd import PdClient

HELD_SECONDS = 300
"""How long PD is to hold it each time while a backup goes on: a restart of PD is no matter."""

_PD_SECONDS = 10.0
# PD counts whole seconds.
_MARGIN_SECONDS = 2.0
_NOT_HELD = "garbage collection is not held back from what the next backup needs"


class GcHold:
    """A context manager: collection is held back from `begin` to the block's end, and on.

    After that for `seconds` more, by PD's own clock. Where PD cannot be had to do it, the backup
    goes on without, and `notify` is told.
    """

    def __init__(self, cluster: LivingCluster, seconds: int, notify: Callable[[str], None]) -> None:
        self._cluster, self._seconds, self._notify = cluster, seconds, notify
        self._service = f"bkctl-{uuid.uuid4()}"
        self._window = (0, 0)
        self._point, self._held_until = 0, 0.0
        self._is_from_start = False
        self._pd: PdClient | None = None
        self._ended, self._lock = threading.Event(), threading.Lock()
        self._thread = threading.Thread(target=self._renew, daemon=True, name="gc-hold")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._ended.set()
        if self._pd is None:
            return
        with self._pd:
            if self._thread.ident is None:
                return
            with self._pd.ending():
                self._thread.join()
            try:
                self._pd.hold_gc(self._service, self._point, self._seconds)
            except ClusterError as e:
                self._notify(
                    f"garbage collection is held back for up to {HELD_SECONDS} s only: {e}"
                )

    def begin(
        self, cluster_id: int, start_ts: int, end_ts: int, *, may_compare: bool = False
    ) -> bool:
        """Hold it back from a window whose store is pinned; once more is as good as once.

        Gives whether that is from the window's start on: if it has passed that and the backup
        `may_compare`, all that is needed is there at the end. Raises UsageError where collection
        has reached into what is needed, and for the PD of another cluster.
        """
        if self._pd is not None:
            return self._is_from_start
        from bkctl.tikv.pd import PdClient

        try:
            self._pd = PdClient(self._cluster.pd, self._cluster.tls, seconds=_PD_SECONDS)
        except UsageError as e:
            self._notify(f"{_NOT_HELD}: {e}")
            return False
        if cluster_id and self._pd.cluster_id != cluster_id:
            raise UsageError(
                f"--pd {self._cluster.pd} is of cluster {self._pd.cluster_id}, the store of "
                f"cluster {cluster_id}; give the PD of the store's own"
            )
        try:
            self._hold_from(start_ts, end_ts)
            self._is_from_start = True
        except UsageError:
            if not (start_ts and may_compare):
                raise
            self._hold_from(0, end_ts)
        except ClusterError as e:
            self._notify(f"{_NOT_HELD}: {e}")
            return False
        self._thread.start()
        return self._is_from_start

    def _hold_from(self, start_ts: int, end_ts: int) -> None:
        assert self._pd is not None
        self._window, self._point = (start_ts, end_ts), max(0, (start_ts or end_ts) - 1)
        self._hold()
        # There are collectors that go by no service's safe point.
        check_gc_safe_point(self._pd.gc_safe_point(), start_ts, end_ts)

    def confirm(self) -> None:
        """Make sure of a store that was pinned just now; ClusterError if something may be gone."""
        if self._thread.ident is None or time.monotonic() < self._held_until:
            return
        try:
            self._hold()
        except UsageError as e:
            raise ClusterError(f"PD did not hold garbage collection back any more: {e}") from None

    def move_on(self) -> None:
        """The backup is published: what is kept from now on is what the next one needs."""
        self._point = max(self._point, self._window[1] - 1)

    def _hold(self) -> None:
        """Hold it for a while from now; UsageError if it is too late for that."""
        assert self._pd is not None
        with self._lock:
            begun = time.monotonic()
            while (
                found := self._pd.hold_gc(self._service, self._point, HELD_SECONDS)
            ) > self._point:
                check_gc_safe_point(found, *self._window)
                self._point = found  # right where the window begins: nothing is gone yet
            self._held_until = begun + HELD_SECONDS - _MARGIN_SECONDS

    def _renew(self) -> None:
        while not self._ended.wait(HELD_SECONDS / 3):
            try:
                self._hold()
            except (ClusterError, UsageError) as e:
                if not self._ended.is_set():
                    self._notify(f"PD does not go on holding garbage collection back: {e}")
