"""Classify the Region errors that TiKV returns, and decide how to retry each.

Source: what client-go (internal/locate/region_request.go) does at each of errorpb's errors.
"""

from __future__ import annotations

from bkctl.codec.proto import errorpb_pb2
from bkctl.errors import ClusterError
from bkctl.process.deadline import RetryCause
from bkctl.regions.region import Region
from bkctl.user_data import private


class RegionRefusedError(ClusterError):
    """Raised if a request to a Region failed but may succeed when it is retried.

    - `cause`: the kind of failure, which determines the backoff.
    - `at_least`: the delay in seconds that the store requested.
    - `is_changed`: the Region's epoch changed or an uploaded file is gone, so the request must
      be prepared again.
    """

    def __init__(
        self, what: str, cause: RetryCause, *, is_changed: bool = False, at_least: float = 0.0
    ) -> None:
        super().__init__(what)
        self.cause = cause
        self.is_changed = is_changed
        self.at_least = at_least


class UnknownRequestError(ClusterError):
    """Raised if a store's release does not have the requested RPC."""


_CHANGED = (
    "epoch_not_match",
    "region_not_found",
    "key_not_in_region",
    "mismatch_peer_id",
    "stale_command",
)
_WAITING = (
    "region_not_initialized",
    "read_index_not_ready",
    "proposal_in_merging_mode",
    "recovery_in_progress",
    "flashback_in_progress",
    "max_timestamp_not_synced",
)


def refusal_of(error: errorpb_pb2.Error, region: Region, store_id: int) -> ClusterError:
    """Convert a Region error from TiKV to an exception, and return it without raising it.

    The exception is a RegionRefusedError if a retry can help, and a ClusterError if it cannot.
    """
    where = f"region {region.id} on store {store_id}"
    kind = next((field.name for field, _ in error.ListFields() if field.name != "message"), "")
    what = f"{where}: {kind.replace('_', ' ') or private(error.message) or 'refused'}"
    if error.HasField("server_is_busy"):
        reason = error.server_is_busy.reason
        return RegionRefusedError(
            f"{what} ({reason})" if reason else what,
            RetryCause.BUSY,
            at_least=error.server_is_busy.backoff_ms / 1000,
        )
    if error.HasField("disk_full"):
        stores = ", ".join(map(str, error.disk_full.store_id)) or str(store_id)
        return RegionRefusedError(
            f"{where}: the disk of store {stores} is full; free some space there, or add a store",
            RetryCause.BUSY,
        )
    if error.HasField("raft_entry_too_large"):
        return ClusterError(f"TiKV rejected a write to {what}: {private(error.message)}")
    if kind in _WAITING:
        return RegionRefusedError(what, RetryCause.BUSY)
    return RegionRefusedError(what, RetryCause.MOVED, is_changed=kind in _CHANGED)
