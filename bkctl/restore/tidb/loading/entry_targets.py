"""Finds global indexes whose entries name the wrong partitions, while a restore loads them.

An entry of a global index has the ID of its row's partition. `br restore` gives the partitions new
IDs and leaves the old ones in the entries. An old ID can be that of another partition now, and the
fast mode of ADMIN CHECK TABLE does not compare partitions. So the keys of the rows, and the keys
that the entries point to, are hashed and added up: once in full, and once without the partition.
"""

from __future__ import annotations

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import U64
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.tidb.rewrite.rewrite_entries import NO_PARTITION
from bkctl.tidb.row.index_entries import row_keys
from bkctl.tidb.schema.table_info import Index, Table
from bkctl.tidb.tablecodec import RECORD_SIZE
from bkctl.verify.rows.value_hashes import mixed, string_hashes

_MODULUS = 1 << 63
_STRAY = np.uint64((1 << 63) + NO_PARTITION)


class TargetSums(Struct, frozen=True, array_like=True):
    """The sums of the hashes of some rows' `keys` and `handles`.

    `strays` counts the index entries that name no partition of their table.
    """

    keys: int = 0
    handles: int = 0
    strays: int = 0

    def __add__(self, other: TargetSums) -> TargetSums:
        return TargetSums(
            (self.keys + other.keys) % _MODULUS,
            (self.handles + other.handles) % _MODULUS,
            self.strays + other.strays,
        )

    def names_wrong_partitions(self, rows: TargetSums) -> bool:
        """Return whether the index with these sums must be rebuilt, given the sums of all `rows`.

        Other handles can mean that rows are lost. A rebuild would hide that from ADMIN CHECK TABLE.
        """
        return bool(self.strays) or (self.handles == rows.handles and self.keys != rows.keys)


class TargetHasher(Struct, frozen=True):
    """Hashes the keys of a table's rows or, given an `index`, those that its entries point to."""

    table: Table
    index: Index | None

    def sums(self, batch: PairBatch) -> TargetSums:
        """Return the sums of a non-empty batch that has its new IDs."""
        keys = batch.keys
        if self.index is not None:
            keys = row_keys(self.table, self.index, keys, batch.values)
        handles, ids = mixed(string_hashes(keys.trimmed(RECORD_SIZE, 0))), keys.words(1, ">")
        return TargetSums(_sum(mixed(handles + ids)), _sum(handles), int((ids == _STRAY).sum()))


def _sum(hashes: U64) -> int:
    return int(hashes.sum(dtype=np.uint64)) % _MODULUS
