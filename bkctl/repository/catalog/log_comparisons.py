"""Record how the last comparison of a log with its backups has ended, for `status`."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from bkctl.errors import ReadError
from bkctl.repository.catalog.checks import CheckRecords
from bkctl.repository.catalog.log_backup import LogRange
from bkctl.repository.catalog.summary import BackupSummary
from bkctl.storage.base import DeniedError

_KIND = "last_comparison"
# A daily check gets two chances, because a backup can end after that day's run.
_OVERDUE_SECONDS = 48 * 3600


class Extent(StrEnum):
    """How much of a log's comparison was made. It says nothing about differences."""

    COMPLETE = "complete"
    INCOMPLETE = "incomplete"
    """It was skipped or cut short, as for lack of a key."""
    NO_BACKUPS = "no_backups"
    """The log did not span the backups to compare it with."""


class LastComparison(Struct, frozen=True):
    """The last attempt to compare a log, at the Unix time `at`.

    `end_ts` is the latest time at which any attempt has compared it with a backup, or 0.
    """

    extent: Extent
    at: Annotated[float, Meta(ge=0, le=1 << 36)]
    end_ts: Annotated[int, Meta(ge=0)] = 0


def write_last_comparison(records: CheckRecords, subject: str, last: LastComparison) -> None:
    """Store `last` for the log `subject`, in place of the attempt before."""
    end_ts = max(last.end_ts, compared_up_to(records, subject))
    records.write(subject, _KIND, replace(last, end_ts=end_ts))


def compared_up_to(records: CheckRecords, subject: str) -> int:
    """Return the latest time at which the log `subject` was compared with a backup, or 0."""
    last = read_last_comparison(records, subject)
    return 0 if last is None else last.end_ts


def read_last_comparison(records: CheckRecords, subject: str) -> LastComparison | None:
    """Return the last attempt for the log `subject`. An unreadable record proves none."""
    try:
        return records.read(subject, _KIND, LastComparison)
    except (DeniedError, ReadError):
        return None


def overdue_warning(
    last: LastComparison | None, log: LogRange, backups: Iterable[BackupSummary], now: float
) -> str:
    """Return a warning if no scheduled check seems to compare a log with one job's `backups`."""
    ends = {ts: e for e in backups if log.start_ts <= (ts := e.facts.end_ts or 0) <= log.end_ts}
    due = [ends[ts] for ts in sorted(ends)[1:] if last is None or ts > last.end_ts]
    if not due or (last is not None and now - due[0].created <= _OVERDUE_SECONDS):
        return ""
    return (
        f"the log has not been compared with backup {due[0].name} or a later one, so lost commits "
        "may go unnoticed; run bkctl verify with --storage and --log every day"
    )
