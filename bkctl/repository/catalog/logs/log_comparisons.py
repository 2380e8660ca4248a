"""Record how the last comparison of a log with its backups has ended, for `status`."""

from __future__ import annotations

from collections.abc import Iterable, Set
from enum import StrEnum
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from bkctl.errors import ReadError
from bkctl.repository.catalog.checks import CheckRecords
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.logs.log_backup import LogRange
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
    `skipped` has the end timestamps of the backups that were passed over, or whose attempt failed.
    """

    extent: Extent
    at: Annotated[float, Meta(ge=0, le=1 << 36)]
    end_ts: Annotated[int, Meta(ge=0)] = 0
    skipped: tuple[int, ...] = ()

    def lacks(self, end_ts: int) -> bool:
        """Return whether the backup that ends at `end_ts` is still to be compared."""
        return end_ts > self.end_ts or end_ts in self.skipped


def write_last_comparison(
    records: CheckRecords, subject: str, last: LastComparison, done: Set[int], log_start_ts: int
) -> None:
    """Store `last` for the log `subject`, in place of the attempt before.

    What an earlier attempt has skipped stays due, until it is `done` or the log no longer has it.
    """
    before = read_last_comparison(records, subject) or last
    skipped = sorted(ts for ts in {*before.skipped, *last.skipped} - done if ts > log_start_ts)
    end_ts = max(last.end_ts, before.end_ts)
    records.write(subject, _KIND, replace(last, end_ts=end_ts, skipped=tuple(skipped)))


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
    due = [ends[ts] for ts in sorted(ends)[1:] if last is None or last.lacks(ts)]
    if not due or (last is not None and now - due[0].created <= _OVERDUE_SECONDS):
        return ""
    return (
        f"the log has not been compared with backup {due[0].name}, so lost commits may go "
        "unnoticed; run bkctl verify with --storage and --log every day"
    )
