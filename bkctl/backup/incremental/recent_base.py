"""Wait until an incremental backup without PD can end after the newest backup.

It ends some time ago (`bkctl.source.consistent_end`). A backup that was just taken with PD, or of
stopped stores, can end later than that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.codec.tso import IN_FLIGHT, physical_ms
from bkctl.errors import CancelledError
from bkctl.repository.catalog.listing import read_catalog
from bkctl.source.locks import Timeout, pause_for
from bkctl.storage.base import NotFoundError
from bkctl.verdict.notice import routine

if TYPE_CHECKING:
    from bkctl.backup.request import BackupRequest
    from bkctl.source.stores import StoreSource
    from bkctl.storage.base import Storage


def waited_for_base(
    request: BackupRequest, end_ts: int, source: StoreSource, storage: Storage
) -> bool:
    """Wait if a backup ends between `end_ts` and the requested end; return whether one does.

    The caller must then take new snapshots.
    """
    if not request.incremental or end_ts >= request.scope.end_ts:
        return False
    try:
        backups = read_catalog(storage, fills_cache=True, trusts_cache=True).backups
    except NotFoundError:
        return False  # The first backup creates the repository.
    own = source.stores.ident.cluster_id, request.scope.mode, request.filter_rules
    ends = [
        each.facts.end_ts or 0
        for each in backups
        if each.is_whole
        and (each.facts.cluster_id, each.facts.mode, each.facts.filter_rules) == own
    ]
    # A clock that is ahead can leave much more time between the two ends.
    now = min(request.scope.end_ts, end_ts + 2 * IN_FLIGHT)
    newest = max((ts for ts in ends if ts < now), default=0)
    if newest < end_ts:
        return False
    seconds, context = (physical_ms(newest - end_ts) + 2) / 1000, source.context
    context.notify(routine(f"waiting {seconds:.0f} s, so that this backup ends after the last one"))
    pause_for(seconds, Timeout(seconds), context.is_cancelled)
    if context.is_cancelled():
        raise CancelledError(0)
    return True
