"""Set a service GC safe point in PD to protect the versions that a read or a later backup needs.

A service safe point limits TiDB's GC until its TTL expires. PD rejects one that TiDB has already
passed. Other applications may ignore it, so `bkctl.source.plan.pd_safe_point` checks each snapshot.
Sources: br's `StartServiceSafePointKeeper`, and PD's `UpdateServiceGCSafePoint`.
"""

from __future__ import annotations

import contextlib
import threading
import time
import uuid
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from bkctl.codec.tso import format_ts
from bkctl.errors import ClusterError, GcPassedError, UsageError
from bkctl.process import progress
from bkctl.process.deadline import ELECTION_SECONDS
from bkctl.verdict.notice import Notify, routine

if TYPE_CHECKING:
    from typing import Self

    from bkctl.clients.pd import PdClient
    from bkctl.source.locks import OnlineCluster

HELD_SECONDS = 300
"""The TTL of each renewal during a backup, long enough to survive a restart of PD."""

_PD_SECONDS = ELECTION_SECONDS
# PD counts whole seconds.
_MARGIN_SECONDS = 2.0
_CANNOT_SET_SAFE_POINT_WARNING = (
    "cannot set a service GC safe point, so GC may remove versions that are still needed"
)


def check_gc_safe_point(safe_point: int, start_ts: int, end_ts: int) -> None:
    """Raise UsageError if GC may have removed versions that the backup needs."""
    safe_point_text = f"{safe_point} ({format_ts(safe_point)})"
    if start_ts and safe_point > start_ts:
        raise UsageError(
            f"the GC safe point {safe_point_text} is later than the start timestamp {start_ts} "
            f"({format_ts(start_ts)}), so GC may have removed deletes since then, and there is no "
            "base backup to compare with. Take a full backup (--start-ts 0)"
        )
    if safe_point > end_ts:
        error = GcPassedError(
            f"the GC safe point {safe_point_text} is later than --end-ts {end_ts} "
            f"({format_ts(end_ts)}), so GC may have removed versions that the backup needs. "
            "Specify a later --end-ts"
        )
        error.safe_point = safe_point
        raise error


class GcHold:
    """A context manager that sets a service GC safe point in PD to protect a read from GC.

    Call `reserve` before the stores are opened, and `begin` once the time range is final. After
    `begin`, the safe point expires `seconds` after the `with` statement ends, by PD's clock; before
    it, there is nothing to resume, so the safe point is removed. If PD cannot set it, the read
    continues unprotected and `notify` receives a warning.
    """

    def __init__(self, cluster: OnlineCluster, seconds: int, notify: Notify) -> None:
        self._cluster, self._seconds, self._notify = cluster, seconds, notify
        self._service, self._least_ttl = f"bkctl-{uuid.uuid4()}", 0
        self._window = (0, 0)
        self._point, self._held_until = 0, 0.0
        self._is_reserved = self._has_begun = self._is_set = self._is_from_start = False
        self._pd: PdClient | None = None
        self._ended, self._lock = threading.Event(), threading.RLock()
        self._thread = threading.Thread(target=self._renew, daemon=True, name="gc-hold")

    @property
    def seconds(self) -> int:
        """How long the safe point is kept after the backup."""
        return self._seconds

    @property
    def is_set(self) -> bool:
        """Whether PD has accepted the safe point for the time range that `begin` was given."""
        return self._is_set

    @property
    def _ttl(self) -> int:
        return max(HELD_SECONDS, self._least_ttl)

    def protects(self, ts: int) -> bool:
        """Return whether PD has accepted this service GC safe point at or before `ts`.

        The provisional safe point that `reserve` sets counts too.
        """
        return (self._is_reserved or self._is_set) and self._point <= ts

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
            if not self._is_set:
                self.release()
                return
            try:
                self._pd.hold_gc(self._service, self._point, self._seconds)
            except ClusterError as e:
                if 0 < self._seconds <= self._least_ttl:
                    return  # the last renewal had this TTL
                self._notify(
                    "cannot extend the service GC safe point to --gc-ttl, so it expires within "
                    f"{HELD_SECONDS} s and GC may then remove versions that the next incremental "
                    f"backup needs: {e}. Check that PD is reachable at --pd"
                    if self._seconds
                    else routine(
                        f"cannot remove the service GC safe point, which expires in {self._ttl} s: "
                        f"{e}"
                    )
                )

    def reserve(self, timestamps: Iterable[int]) -> int:
        """Set a provisional service GC safe point, which applies until `begin` is called.

        It protects the oldest of `timestamps` that GC has not passed; zeros are ignored. The safe
        point of an earlier call stays if it is older. Return PD's cluster ID, or 0 if PD is
        unavailable. Problems are left for `begin` to report.
        """
        try:
            pd = self._connect()
            with self._lock:
                lowest = 0
                for ts in sorted(filter(None, timestamps)):
                    while ts >= lowest and not (self._is_reserved and self._point <= ts):
                        point = max(ts - 1, lowest)
                        if (lowest := pd.hold_gc(self._service, point, HELD_SECONDS)) <= point:
                            self._point, self._is_reserved = point, True
                            self._keep_renewing()
        except (ClusterError, UsageError):
            return 0
        return pd.cluster_id

    def release(self) -> None:
        """Remove the safe point that `reserve` has set, if `begin` has not taken it over."""
        with self._lock:
            if self._is_reserved and self._pd is not None:
                self._is_reserved = False
                with contextlib.suppress(ClusterError):  # It also expires by itself.
                    self._pd.hold_gc(self._service, self._point, 0)

    def begin(
        self, cluster_id: int, start_ts: int, end_ts: int, *, may_compare: bool = False
    ) -> bool:
        """Set a service GC safe point in PD, so that GC keeps the versions that the backup reads.

        Call this after the store snapshot is taken. Return True if all versions from `start_ts` on
        are protected. Repeated calls return the first result.

        Raise UsageError if PD belongs to another cluster, or if GC has already passed `start_ts` or
        `end_ts`. There is one exception: with `may_compare`, changes can be found by comparing with
        the base backup, so GC may have passed `start_ts`. Only `end_ts` is then protected.
        """
        if self._has_begun:
            return self._is_from_start
        self._has_begun = True
        try:
            pd = self._connect()
        except UsageError as e:
            self._notify(
                f"{_CANNOT_SET_SAFE_POINT_WARNING}: {e}. Check that PD is reachable at --pd"
            )
            return False
        if cluster_id and pd.cluster_id != cluster_id:
            raise UsageError(
                f"--pd {self._cluster.pd} belongs to cluster {pd.cluster_id}, but the store "
                f"belongs to cluster {cluster_id}; specify the PD of the store's cluster"
            )
        try:
            self._hold_from(start_ts, end_ts)
            self._is_from_start = True
        except UsageError:
            self._has_begun = False  # If this fails, the caller may try a later time range.
            if not (start_ts and may_compare):
                raise
            self._hold_from(0, end_ts)
            self._has_begun = True
        except ClusterError as e:
            self._notify(
                f"{_CANNOT_SET_SAFE_POINT_WARNING}: {e}. Check that PD is reachable at --pd"
            )
            return False
        self._is_set, self._is_reserved = True, False
        self._keep_renewing()
        return self._is_from_start

    @contextlib.contextmanager
    def handed_over(self, service: str, seconds: int) -> Iterator[GcHold]:
        """Set a second service GC safe point for the same time range, and yield its `GcHold`.

        It replaces any safe point with the service ID `service`. PD keeps it for `seconds` after
        the `with` block ends, even if the process is killed.
        """
        with GcHold(self._cluster, seconds, self._notify) as heir:
            heir._service, heir._least_ttl = service, seconds
            heir.begin(0, *self._window)
            yield heir

    def discard(self) -> None:
        """Have the safe point removed as soon as the `with` statement ends."""
        self._seconds = 0

    def _connect(self) -> PdClient:
        from bkctl.clients.pd import PdClient

        if self._pd is None:
            self._pd = PdClient(self._cluster.pd, self._cluster.tls, seconds=_PD_SECONDS)
        return self._pd

    def _keep_renewing(self) -> None:
        if self._thread.ident is None:
            self._thread.start()

    def _hold_from(self, start_ts: int, end_ts: int) -> None:
        assert self._pd is not None
        with self._lock:
            reserved = self._point
            self._window, self._point = (start_ts, end_ts), max(0, (start_ts or end_ts) - 1)
            try:
                self._hold()
                # Some GC implementations ignore service safe points.
                check_gc_safe_point(self._pd.gc_safe_point(), start_ts, end_ts)
            except (ClusterError, UsageError):
                self._point = reserved
                raise

    def confirm(self) -> None:
        """Raise ClusterError unless the service GC safe point still protects a new snapshot."""
        if not self._is_set or time.monotonic() < self._held_until:
            return
        try:
            self._hold()
        except UsageError as e:
            raise ClusterError(
                f"the service GC safe point expired in PD and cannot be set again: {e}"
            ) from None

    def move_on(self) -> None:
        """Advance the service GC safe point to just before the finished backup's end timestamp.

        This keeps only the versions that the next incremental backup needs. PD receives the new
        value at the next renewal, or when the `with` statement ends.
        """
        self._point = max(self._point, self._window[1] - 1)

    def _hold(self) -> None:
        """Set or renew the safe point; raise UsageError if GC has passed it."""
        assert self._pd is not None
        with self._lock:
            requested_at = time.monotonic()
            while (found := self._pd.hold_gc(self._service, self._point, self._ttl)) > self._point:
                check_gc_safe_point(found, *self._window)
                self._point = found  # exactly at the start of the time range: nothing is lost
            self._held_until = requested_at + HELD_SECONDS - _MARGIN_SECONDS

    def _renew(self) -> None:
        progress.ignore_this_thread()
        has_warned = False
        while not self._ended.wait(HELD_SECONDS / 3):
            try:
                with self._lock:
                    if self._is_set:
                        self._hold()
                    elif self._is_reserved:
                        self._connect().hold_gc(self._service, self._point, HELD_SECONDS)
            except (ClusterError, UsageError) as e:
                if not (self._ended.is_set() or has_warned):
                    has_warned = True
                    self._notify(
                        f"cannot renew the service GC safe point in PD: {e}. If this lasts, GC "
                        "may remove versions that are being read; check that PD is reachable"
                    )
