"""Compares the pairs of a backup with those of a cluster, in batches."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.batch_join import aligned
from bkctl.codec.sorted_strings import search, unequal
from bkctl.codec.strings import I64, ByteStrings, Mask
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.tidb.tablecodec import TablePart


class Counts(Struct):
    """Key counts from comparing a backup with the cluster.

    `missing` keys are only in the backup, and `surplus` keys only in the cluster. `changed` and
    `equal` keys are in both.
    """

    missing: int = 0
    changed: int = 0
    equal: int = 0
    surplus: int = 0

    @property
    def different(self) -> int:
        """The number of keys that differ between the backup and the cluster."""
        return self.missing + self.changed + self.surplus

    def add(self, other: Counts) -> None:
        self.missing += other.missing
        self.changed += other.changed
        self.equal += other.equal
        self.surplus += other.surplus


def differences(
    in_backup: Iterator[PairBatch], in_cluster: Iterator[PairBatch], counts: Counts
) -> Iterator[PairBatch]:
    """Yield non-empty batches of the changes that make the cluster's pairs equal to the backup's.

    A change is a pair of the backup, or the deletion of a key that only the cluster has. The keys
    are added to `counts`, which is complete once the iterator is exhausted.
    """
    for step in aligned([in_backup, in_cluster]):
        saved, current = step.get(0), step.get(1)
        if saved is not None and current is not None:
            at, is_found = _positions(current.keys, saved.keys)
            is_equal, is_kept = is_found.copy(), np.zeros(len(current), np.bool_)
            is_equal[is_found] = ~unequal(
                saved.values.take(is_found), current.values.take(at[is_found])
            )
            is_kept[at[is_found]] = True
            found, equal = int(np.count_nonzero(is_found)), int(np.count_nonzero(is_equal))
            counts.add(Counts(len(saved) - found, found - equal, equal))
            saved, current = saved.without(is_equal), current.without(is_kept)
        elif saved is not None:
            counts.missing += len(saved)
        if current:
            counts.surplus += len(current)
            deletes = replace(current, is_deleted=np.ones(len(current), np.bool_))
            yield saved.overlaid(deletes) if saved else deletes
        elif saved:
            yield saved


def span_of(part: TablePart, changes: PairBatch) -> slice:
    """Return the positions of the `changes` to a table's rows, or to one of its indexes."""
    keys = changes.keys
    if part.end <= keys[0] or keys[len(keys) - 1] < part.prefix:
        return slice(0, 0)
    return slice(bisect_left(keys, part.prefix), bisect_left(keys, part.end))


def _positions(keys: ByteStrings, sought: ByteStrings) -> tuple[I64, Mask]:
    """Return the position in `keys` of each sought key, and a mask of the keys that were found."""
    if len(keys) == len(sought) and not unequal(keys, sought).any():
        return np.arange(len(keys)), np.ones(len(keys), np.bool_)
    return search(keys, sought)
