"""Read the versions that remain before the GC safe point, if the user accepts uncertain rows.

Old versions often stay on disk until compaction, but nothing shows which of them are gone. A row
can therefore be missing, or have an older value, and all keys are uncertain.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import Advice, GcPassedError
from bkctl.keys import KeyRange
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.verdict.kinds import Flag

if TYPE_CHECKING:
    from bkctl.source.model.request import SourceRequest


_ALL_UNCERTAIN = UncoveredKeys(
    KeyRange(b"", b""),
    0,
    "the GC safe point is later than the requested time, so rows may be missing or outdated",
)


def accept_gc_passed[Request: SourceRequest](request: Request, error: GcPassedError) -> Request:
    """Handle `error`, which says that GC has passed the timestamp to read at.

    With --skip-damaged, return `request` with all keys marked as possibly missing or outdated.
    Otherwise raise `error`.
    """
    if not request.source.salvages:
        purpose = "To get the versions that are still on disk, as uncertain keys"
        raise GcPassedError(str(error)).advising(
            Advice(purpose, {Flag.SKIP_DAMAGED: True})
        ) from None
    return replace(request, uncertain=(*request.uncertain, _ALL_UNCERTAIN), gc_hold=None)


def has_accepted_gc(request: SourceRequest) -> bool:
    """Return whether `request` already accepts that GC may have removed versions of any key."""
    return _ALL_UNCERTAIN in request.uncertain
