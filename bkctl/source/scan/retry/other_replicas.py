"""Read a corrupt range from another replica in the same snapshots.

This gets around invalid records, which checking the files does not reveal.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from bkctl.keys import KeySet
from bkctl.source.locks import Again
from bkctl.source.results import RangeFailure, RunResult
from bkctl.source.scan.retry.loop import Remedy, ranges_of


def other_replicas(current: Sequence[KeySet], again: Again) -> list[Remedy]:
    """Return one retry strategy per store, which reads corrupt key ranges from that store.

    `current` lists, by store index, the keys for which the store is up to date. `again` is the
    function that scans ranges.
    """
    return [_OtherReplica(store_index, keys, again) for store_index, keys in enumerate(current)]


class _OtherReplica(Struct):
    store_index: int
    keys: KeySet
    again: Again
    is_used: bool = False

    def treats(self, failure: RangeFailure) -> bool:
        brange = failure.backup_range
        return (
            not self.is_used
            and failure.needs_other_replica
            and brange.store_index != self.store_index
            and self.keys.has(brange.raw_keys)
        )

    def apply(self, failed: list[RangeFailure], so_far: RunResult) -> RunResult:
        self.is_used = True
        result = self.again(
            [replace(each, store_index=self.store_index) for each in ranges_of(failed)]
        )
        result.repairs += (
            f"{each.message}; the range was read again from another replica" for each in failed
        )
        return result
