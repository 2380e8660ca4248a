"""Record how the last comparison of a log with its backups has ended, for `status`."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

from msgspec import Meta, Struct

from bkctl.errors import ReadError
from bkctl.repository.catalog.checks import CheckRecords
from bkctl.storage.base import DeniedError

_KIND = "last_comparison"


class Extent(StrEnum):
    """How much of a log's comparison was made. It says nothing about differences."""

    COMPLETE = "complete"
    INCOMPLETE = "incomplete"
    """It was skipped or cut short, as for lack of a key."""
    NO_BACKUPS = "no_backups"
    """The log did not span the backups to compare it with."""


class LastComparison(Struct, frozen=True):
    """The last attempt to compare a log, at the Unix time `at`."""

    extent: Extent
    at: Annotated[float, Meta(ge=0, le=1 << 36)]


def write_last_comparison(records: CheckRecords, subject: str, last: LastComparison) -> None:
    """Store `last` for the log `subject`, in place of the attempt before."""
    records.write(subject, _KIND, last)


def read_last_comparison(records: CheckRecords, subject: str) -> LastComparison | None:
    """Return the last attempt for the log `subject`. An unreadable record proves none."""
    try:
        return records.read(subject, _KIND, LastComparison)
    except (DeniedError, ReadError):
        return None
