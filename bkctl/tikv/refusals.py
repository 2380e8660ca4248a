"""Why a region's peer did not do what it was asked for, and what is to be done about it.

Source: what client-go (internal/locate/region_request.go) does at each of errorpb's errors.
"""

from __future__ import annotations

from bkctl.codec.proto import errorpb_pb2
from bkctl.errors import ClusterError
from bkctl.regions.region import Region
from bkctl.tikv.deadline import RetryCause


class RegionRefusedError(ClusterError):
    """One try at a region that failed; another may not, once `cause` has been waited for.

    `is_changed` says that the region is another one now, or that what was sent to it is gone: all
    that was made ready for it has to be so again. `at_least` is the wait, in seconds, that the
    store asks for.
    """

    def __init__(
        self, what: str, cause: RetryCause, *, is_changed: bool = False, at_least: float = 0.0
    ) -> None:
        super().__init__(what)
        self.cause = cause
        self.is_changed = is_changed
        self.at_least = at_least


class AnswerTooLargeError(ClusterError):
    """An answer that is too large to be sent: less has to be asked for."""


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
    """The error that stands for a region error; no RegionRefusedError if no try can help."""
    where = f"region {region.id} on store {store_id}"
    kind = next((field.name for field, _ in error.ListFields() if field.name != "message"), "")
    what = f"{where}: {kind.replace('_', ' ') or error.message or 'refused'}"
    if error.HasField("server_is_busy"):
        reason = error.server_is_busy.reason
        return RegionRefusedError(
            f"{what} ({reason})" if reason else what,
            RetryCause.BUSY,
            at_least=error.server_is_busy.backoff_ms / 1000,
        )
    if error.HasField("disk_full"):
        stores = ", ".join(map(str, error.disk_full.store_id)) or str(store_id)
        return RegionRefusedError(f"{where}: the disk of store {stores} is full", RetryCause.BUSY)
    if error.HasField("raft_entry_too_large"):
        return ClusterError(f"{what}: {error.message}")
    if kind in _WAITING:
        return RegionRefusedError(what, RetryCause.BUSY)
    return RegionRefusedError(what, RetryCause.MOVED, is_changed=kind in _CHANGED)
