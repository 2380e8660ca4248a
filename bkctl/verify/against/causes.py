"""Define the causes for which a key can differ between a backup chain and its store."""

from __future__ import annotations

from enum import StrEnum


class DifferenceCause(StrEnum):
    """The reason why a key differs between a backup chain and the store it is compared with.

    The `*_SINCE` causes do not prove that the backup is wrong: the key may have been changed,
    deleted or expired after the backup.

    `GONE` and `GONE_UNCOMMITTED` mean that the store has no version of the key. They never reach
    the user: `add_up_chain` replaces them with a final cause. That cause depends on whether GC
    could have removed a key that was deleted after the backup.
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
        """A human-readable explanation of why the key differs, or "" if this cause has none."""
        return _PHRASES.get(self, "")


COLLECTED_PAST_END = {
    DifferenceCause.GONE: DifferenceCause.GONE_SINCE,
    DifferenceCause.GONE_UNCOMMITTED: DifferenceCause.GONE_SINCE,
}
"""The final cause for keys without a trace, if the GC safe point is after the backup's end."""
COLLECTED_BEFORE_END = {
    DifferenceCause.GONE: DifferenceCause.COLLECTED,
    DifferenceCause.GONE_UNCOMMITTED: DifferenceCause.UNCOMMITTED,
}
"""The final cause for such keys if the GC safe point has not passed the backup's end."""
SINCE = (DifferenceCause.CHANGED_SINCE, DifferenceCause.GONE_SINCE, DifferenceCause.EXPIRED_SINCE)

_PHRASES = {
    DifferenceCause.COLLECTED: (
        "deleted, and the delete record was garbage-collected before a backup saw it"
    ),
    DifferenceCause.LATE: (
        "written with a timestamp older than the base backup (possibly by an import), or not yet "
        "applied when the base backup was taken"
    ),
    DifferenceCause.MISSED: "committed in the time range of the newest backup, which omits it",
    DifferenceCause.MINORITY: "a backup read its Region without a Raft quorum",
    DifferenceCause.UNCOMMITTED: (
        "a backup included a Raft log entry for it that was not yet committed"
    ),
}
