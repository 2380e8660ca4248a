"""Why a chain does not show of a key what its store does, as far as the two can tell."""

from __future__ import annotations

from enum import Enum


class DifferenceCause(str, Enum):
    """Why a key differs; from `changed_since` on: why it may do so without a fault of the chain.

    `gone` and `gone_uncommitted` have no trace in the store, so it depends on how far garbage
    collection has come what they are: deleted since the backup, or one of those above.
    """

    COLLECTED = "collected"
    LATE = "late"
    MISSED = "missed"
    MINORITY = "minority"
    UNCOMMITTED = "uncommitted"
    UNKNOWN = "unknown"
    CHANGED_SINCE = "changed_since"
    GONE_SINCE = "gone_since"
    EXPIRED_SINCE = "expired_since"
    GONE = "gone"
    GONE_UNCOMMITTED = "gone_uncommitted"

    @property
    def phrase(self) -> str:
        """It in words, for a line about a key; empty where there is nothing to say."""
        return _PHRASES.get(self, "")


COLLECTED_PAST_END = {
    DifferenceCause.GONE: DifferenceCause.GONE_SINCE,
    DifferenceCause.GONE_UNCOMMITTED: DifferenceCause.GONE_SINCE,
}
"""What keys without a trace are where garbage collection has come past the backup's end."""
COLLECTED_BEFORE_END = {
    DifferenceCause.GONE: DifferenceCause.COLLECTED,
    DifferenceCause.GONE_UNCOMMITTED: DifferenceCause.UNCOMMITTED,
}
"""What they are where it has not."""
SINCE = (DifferenceCause.CHANGED_SINCE, DifferenceCause.GONE_SINCE, DifferenceCause.EXPIRED_SINCE)

_PHRASES = {
    DifferenceCause.COLLECTED: (
        "deleted, and the delete record was collected before a backup saw it"
    ),
    DifferenceCause.LATE: (
        "came in with a timestamp older than the base (an import?), or was not applied yet "
        "when the base was taken"
    ),
    DifferenceCause.MISSED: "committed in the time of the newest backup, which lacks it",
    DifferenceCause.MINORITY: "a backup took its region from fewer than a majority of the voters",
    DifferenceCause.UNCOMMITTED: (
        "a backup took what the raft log had of it before it was committed"
    ),
}
