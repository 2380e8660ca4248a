"""How long the files of a backup cannot be deleted, if the URL of a cloud asks for that.

retain        a span of time from when the backup is published: 30d, 12w
retain-mode   governance   who has a right to that can end it before its time; the default
              compliance   nobody can, the owner of the account neither

S3 calls these so too; they are Unlocked and Locked at Google's, unlocked and locked at Azure's.
"""

from __future__ import annotations

from datetime import datetime, timedelta, timezone

from msgspec import Struct

from bkctl.codec.duration import parse_duration
from bkctl.errors import UsageError
from bkctl.storage.url import StorageSpec

GOVERNANCE, COMPLIANCE = "governance", "compliance"
KEPT = "a retention policy or legal hold protects it; wait for its end, or change it"
"""What to do about an object that cannot be deleted or replaced."""

_MAX_DAYS = 36500  # what services take


class Retention(Struct, frozen=True):
    """What a URL asks for; `mode` is one of the two above."""

    span: timedelta
    mode: str = GOVERNANCE

    def until(self) -> datetime:
        """When what is kept from now on can be deleted."""
        return datetime.now(timezone.utc) + self.span


def retention_option(spec: StorageSpec) -> Retention | None:
    """Read the options `retain` and `retain-mode`; None without them. Raises UsageError."""
    text, mode = spec.option("retain"), spec.option("retain-mode")
    if text is None:
        if mode is not None:
            raise UsageError(f"{spec.display}: retain-mode belongs to retain, such as retain=30d")
        return None
    try:
        seconds = parse_duration(text)
    except UsageError as e:
        raise UsageError(f"{spec.display}: retain: {e}") from None
    if not 0 < seconds <= _MAX_DAYS * 86400:
        raise UsageError(f"{spec.display}: retain must be between 1s and {_MAX_DAYS}d")
    mode = GOVERNANCE if mode is None else mode.lower()
    if mode not in (GOVERNANCE, COMPLIANCE):
        raise UsageError(f"{spec.display}: retain-mode must be {GOVERNANCE} or {COMPLIANCE}")
    return Retention(timedelta(seconds=seconds), mode)
