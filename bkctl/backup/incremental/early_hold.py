"""Hold back GC as soon as a backup's end timestamp is known, before its stores are opened.

Which backup is continued or resumed is known only once the stores are open. Until then, the service
safe point covers the newest candidate of each store. It does not simply cover all that GC has left:
runs that overlap would then hand the same safe point to each other, and GC would never advance.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

from bkctl.errors import StorageError
from bkctl.process.events import Listener
from bkctl.repository.catalog.entries.summary import BackupState
from bkctl.repository.catalog.listing import Catalog, read_catalog
from bkctl.source import stores
from bkctl.storage.counted import counted_storage

if TYPE_CHECKING:
    from bkctl.backup.request import BackupRequest


@contextlib.contextmanager
def holding_gc(
    request: BackupRequest, listener: Listener, *, in_round: bool = False
) -> Iterator[None]:
    """Keep the request's service GC safe point, if it has one, during the block.

    Enter the block before any store is opened. `in_round` means that the backup may adopt the time
    range of a `--part` backup that another store has started. `listener` counts the downloads.
    """
    hold = request.gc_hold
    with stores.holding_gc(request) as cluster_id:
        is_open = request.incremental or request.start_is_time or request.resume_newest or in_round
        if hold is not None and cluster_id and is_open:
            # The backup itself reports a repository that cannot be read.
            with (
                contextlib.suppress(StorageError),
                counted_storage(request.storage, listener.storage_used) as storage,
            ):
                catalog = read_catalog(storage, fills_cache=True, trusts_cache=True)
                hold.reserve(
                    (
                        *_base_timestamps(catalog, request, cluster_id),
                        *_unfinished_timestamps(catalog, request, cluster_id, in_round=in_round),
                    )
                )
        yield


def _base_timestamps(catalog: Catalog, request: BackupRequest, cluster_id: int) -> Iterator[int]:
    """Yield the end timestamps of the backups that an incremental backup may continue from."""
    if not (request.incremental or request.start_is_time):
        return
    latest = request.scope.end_ts if request.incremental else request.scope.start_ts
    rules = request.filter_rules
    newest: dict[object, int] = {}
    for backup in catalog.backups:
        facts = backup.facts
        is_alike = (facts.cluster_id, facts.filter_rules) == (cluster_id, rules)
        if backup.is_whole and is_alike and (facts.end_ts or 0) <= latest:
            data = facts.store_id, facts.mode, facts.window, facts.key_check
            newest[data] = max(newest.get(data, 0), facts.end_ts or 0)
    yield from newest.values()


def _unfinished_timestamps(
    catalog: Catalog, request: BackupRequest, cluster_id: int, *, in_round: bool
) -> Iterator[int]:
    """Yield the start and end timestamps of the unfinished backups that this run may continue."""
    if not (request.resume_newest or in_round):
        return
    rules = request.filter_rules
    claims = [
        backup.claim
        for backup in catalog.backups
        if backup.state is BackupState.UNFINISHED
        and backup.claim is not None
        and (backup.claim.cluster_id, backup.claim.is_parted) == (cluster_id, in_round)
        and request.name in (None, backup.name)
        and backup.claim.filter_rules == rules
    ]
    claims.sort(key=lambda claim: claim.started_at)
    for claim in {(each.store_id, each.mode, each.window): each for each in claims}.values():
        yield from (claim.start_ts or 0, claim.end_ts or 0)
