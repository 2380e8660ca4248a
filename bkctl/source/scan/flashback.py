"""Treat all keys of a Region as locked while a flashback rewrites it.

A flashback locks only one key of each Region, and writes the other keys' versions in many steps,
all with one commit timestamp. TiDB takes that timestamp after it has marked every Region. So a
replica without the mark has either all of these versions, or none that the read could see.

Source: TiKV's flashback_to_version.rs, and TiDB's `onFlashbackCluster`.
"""

from __future__ import annotations

from collections.abc import Sequence

from bkctl.keys import KeySet
from bkctl.regions.plan import BackupRange
from bkctl.source.dispatch.coalesce_ranges import members_of
from bkctl.source.model.context import Reading
from bkctl.source.results import LOCKED, RangeFailure


def without_flashbacks(
    ranges: Sequence[BackupRange], reading: Reading
) -> tuple[Sequence[BackupRange], list[RangeFailure]]:
    """Return the ranges that can be read from their stores, and a failure for each other one."""
    begun = [
        [each for each in source.flashbacks if each.start_ts <= reading.scope.end_ts]
        for source in reading.stores.sources
    ]
    if reading.scope.is_raw or not any(begun):
        return ranges, []
    start_ts = min(each.start_ts for own in begun for each in own)
    message = (
        "the Region is locked by an unfinished flashback; run the command again after it, or read "
        f"the data from before it with {f'--end-ts {start_ts - 1}' if start_ts else '--end-ts'}"
    )
    locked = [KeySet.of(each.keys for each in own) for own in begun]

    def is_locked(brange: BackupRange) -> bool:
        return locked[brange.store_index].meets(brange.encoded_keys)

    parts = [part for each in ranges for part in (members_of(each) if is_locked(each) else [each])]
    failures = [RangeFailure(each, LOCKED, message) for each in parts if is_locked(each)]
    return [each for each in parts if not is_locked(each)], failures
