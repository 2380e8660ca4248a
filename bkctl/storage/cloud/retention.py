"""Parse the cloud URL options that protect a backup's files from deletion.

retain        the retention period, counted from when the backup is published: 30d, 12w
retain-mode   governance   a privileged user can end the retention early; the default
              compliance   no user can end it early, not even the account's owner

These are S3's names. GCS calls the modes Unlocked and Locked, and Azure unlocked and locked.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from msgspec import Struct

from bkctl.codec.text.duration import parse_duration
from bkctl.errors import UsageError
from bkctl.storage.spec import StorageSpec

GOVERNANCE, COMPLIANCE = "governance", "compliance"
KEPT = "a retention policy or legal hold protects the object; wait until it ends, or change it"
"""The remedy for an object that cannot be deleted or replaced."""

_MAX_DAYS = 36500  # the maximum that the services accept


class Retention(Struct, frozen=True):
    """The setting that protects backup files in a cloud bucket from deletion for a period of time.

    The mode is GOVERNANCE or COMPLIANCE, as in S3 Object Lock.
    """

    span: timedelta
    mode: str = GOVERNANCE

    def until(self) -> datetime:
        """Return the time until which a file written now must be protected from deletion."""
        return datetime.now(UTC) + self.span


class ObjectLock(Struct, frozen=True):
    """The retention of one object."""

    until: datetime
    mode: str

    def at_least(self, other: ObjectLock | None) -> ObjectLock:
        """Return the lock with the later end and the stricter mode of the two."""
        if other is None:
            return self
        mode = COMPLIANCE if COMPLIANCE in (self.mode, other.mode) else GOVERNANCE
        return ObjectLock(max(self.until, other.until), mode)


def parse_lock(until: datetime | None, mode: str | None) -> ObjectLock | None:
    """Return the lock that a service reports with its own name for the mode, or None."""
    is_final = (mode or "").lower() in (COMPLIANCE, "locked")
    return None if until is None else ObjectLock(until, COMPLIANCE if is_final else GOVERNANCE)


def retention_option(spec: StorageSpec) -> Retention | None:
    """Parse the storage URL options `retain` and `retain-mode` into a Retention.

    Returns None if neither is set. Raises UsageError if they are invalid.
    """
    text, mode = spec.option("retain"), spec.option("retain-mode")
    if text is None:
        if mode is not None:
            raise UsageError(
                f"{spec.display}: retain-mode requires the option retain, such as retain=30d"
            )
        return None
    try:
        seconds = parse_duration(text)
    except UsageError as e:
        raise UsageError(f"{spec.display}: invalid storage URL option retain: {e}") from None
    if not 0 < seconds <= _MAX_DAYS * 86400:
        raise UsageError(f"{spec.display}: the option retain must be between 1s and {_MAX_DAYS}d")
    mode = GOVERNANCE if mode is None else mode.lower()
    if mode not in (GOVERNANCE, COMPLIANCE):
        raise UsageError(
            f"{spec.display}: the storage URL option retain-mode must be {GOVERNANCE} or "
            f"{COMPLIANCE}"
        )
    return Retention(timedelta(seconds=seconds), mode)
