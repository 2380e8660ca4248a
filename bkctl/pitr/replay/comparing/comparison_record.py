"""Record what a comparison of a base backup plus a log with a later backup has found.

The record is kept under the later backup, and is removed with it. It is not encrypted, so it has
IDs and times, but no key and no name of a table.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from msgspec import Struct
from msgspec.structs import replace

from bkctl.keys import KeyRange, KeySet
from bkctl.pitr.log.backup import LogBackup
from bkctl.repository.catalog.checks import CheckRecords
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.listing import Catalog
from bkctl.tidb.tablecodec import META_KEYS, TablePart, table_of, table_prefix


class Difference(Struct, frozen=True, omit_defaults=True):
    """A table's rows, index or meta keys that differ; the rest is as in `GroupDifferences`."""

    table_id: int
    index_id: int = 0
    is_meta: bool = False
    last_ts: int = 0
    lost_ts: int = 0
    extra_ts: int = 0
    is_undated: bool = False
    is_suspected: bool = False


class Parts(Struct, frozen=True):
    """The IDs of the tables and partitions whose rows, or all of whose indexes, are meant.

    The rows of ID 0 stand for TiDB's meta keys.
    """

    rows: tuple[int, ...] = ()
    indexes: tuple[int, ...] = ()

    @classmethod
    def within(cls, keys: KeySet, ids: Iterable[int]) -> Parts:
        """Return the parts of the tables `ids`, and of the meta keys, that `keys` has in full."""
        own = sorted({0, *ids})
        return cls(
            tuple(each for each in own if keys.has(_rows(each))),
            tuple(each for each in own if each and keys.has(_indexes(each))),
        )

    @property
    def keys(self) -> KeySet:
        return KeySet.of((*map(_rows, self.rows), *map(_indexes, self.indexes)))

    def __or__(self, other: Parts) -> Parts:
        rows, indexes = {*self.rows, *other.rows}, {*self.indexes, *other.indexes}
        return Parts(tuple(sorted(rows)), tuple(sorted(indexes)))


class ComparisonRecord(Struct, frozen=True):
    """The result of applying the log's commits in (`start_ts`, `end_ts`] to a base backup.

    - `base`, `later`: the hashes of the two chains.
    - `log`: the digest of the log's metadata for that time.
    - `through`: the time up to which the later backup has all commits of the `compared` keys.
    - `absent`: the IDs of the tables that the later backup does not have.

    The definitions of all tables have been compared too.
    """

    base: str
    later: str
    log: str
    start_ts: int
    end_ts: int
    through: int
    compared: Parts = Parts()
    absent: tuple[int, ...] = ()
    differences: tuple[Difference, ...] = ()

    def is_current(self, log: LogBackup) -> bool:
        """Return whether `log` has the same files as at the comparison."""
        return self.log == log.metadata_digest(self.start_ts, self.end_ts)

    def extended(self, more: ComparisonRecord) -> ComparisonRecord:
        """Return this record with the results for further keys."""
        return replace(
            self,
            through=min(self.through, more.through),
            compared=self.compared | more.compared,
            absent=tuple(sorted({*self.absent, *more.absent})),
            differences=tuple(dict.fromkeys((*self.differences, *more.differences))),
        )


def chain_hash(catalog: Catalog, backup: BackupSummary) -> str:
    """Return the `ChainReader.sha256` of the chain that ends with `backup`, without opening it."""
    chain = reversed(list(catalog.chains.ancestry(backup)))
    return hashlib.sha256(b"".join(each.facts.sha256 for each in chain)).hexdigest()


def read_record(records: CheckRecords, later: BackupSummary, base: str) -> ComparisonRecord | None:
    """Return the record of comparing the chain with the hash `base` with `later`, if it exists."""
    return records.read(later.subject, _kind(base), ComparisonRecord, is_sealed=True)


def write_record(records: CheckRecords, later: BackupSummary, record: ComparisonRecord) -> None:
    """Store `record`, in place of any earlier one for the same two backups."""
    records.write(later.subject, _kind(record.base), record, is_sealed=True)


def parts_of(ids: Iterable[int]) -> KeySet:
    """Return the keys of the rows and indexes of the tables `ids`; 0 stands for the meta keys."""
    own = tuple(ids)
    return Parts(own, tuple(filter(None, own))).keys


def ids_in(keys: KeySet) -> set[int]:
    """Return the IDs of the tables in a subset of `parts_of`."""
    return {table_of(each.start_key) or 0 for each in keys.ranges}


def _rows(table_id: int) -> KeyRange:
    part = TablePart(table_id)
    return KeyRange(part.prefix, part.end) if table_id else META_KEYS.span


def _indexes(table_id: int) -> KeyRange:
    return KeyRange(table_prefix(table_id) + b"_i", table_prefix(table_id) + b"_j")


def _kind(base: str) -> str:
    return f"compared_{base[:16]}"
