"""Summarize the rows and index entries of one key range, in a worker.

1. `Summing` decodes all rows, and sums up the fingerprints of every index.
2. `Sketching` finds some fingerprints without a match, in the indexes whose sums differ.
3. `Listing` returns the rows and entries that have them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

import msgspec
import numpy as np

from bkctl.codec.strings import U64, ByteStrings
from bkctl.errors import BkctlError
from bkctl.mvcc.entries.entry_values import merge_values
from bkctl.mvcc.entries.table_boundaries import by_part
from bkctl.mvcc.format.raw_keys import decode_raw_keys
from bkctl.process.bugs import describe_bug
from bkctl.source.consumer import RangeSummary
from bkctl.tidb.row.cells import DamagedRowError
from bkctl.verify.rows.fingerprints import IndexBatch, Rows
from bkctl.verify.rows.messages import MOST_EXAMPLES, ROWS, FirstPassTotals, ListedRow, PartId
from bkctl.verify.rows.report import FaultExample, RowFault
from bkctl.verify.rows.sketch import Sketch, shortened

if TYPE_CHECKING:
    from bkctl.mvcc.entries.entry_batch import EntryBatch
    from bkctl.mvcc.scan.default_cf_values import LongValues
    from bkctl.source.consumer import PendingFile
    from bkctl.tidb.tablecodec import TablePart
    from bkctl.verify.rows.tables import CheckedIndex, CheckedTable, CheckedTables

_BATCH_BYTES = 16 << 20
_MOST_ENTRIES_OF_ROW = 4


class _Pass(RangeSummary):
    """The base class of scans that pass each batch of table rows or index entries to `take`."""

    room = _BATCH_BYTES

    def __init__(self, tables: CheckedTables, *, reads_all: bool = False) -> None:
        self._tables, self._reads_all = tables, reads_all
        self.total_kvs = self.total_bytes = 0

    def write(self, batch: EntryBatch, long_values: LongValues) -> None:
        for part, piece in by_part(batch):
            known = None if part is None else self._find(part)
            for segment in piece.segments if known or self._reads_all else ():
                for entries, long in long_values.of(segment):
                    if known:
                        self.take(
                            *known, decode_raw_keys(entries.keys), merge_values(entries, long)
                        )
                    self.total_kvs += len(entries)
                    self.total_bytes += int(entries.plain_sizes().sum() + long.lengths.sum())

    def _find(self, part: TablePart) -> tuple[CheckedTable, int, CheckedIndex | None] | None:
        if (table := self._tables.of(part.table_id)) is None:
            return None
        checked = next((each for each in table.indexes if each.index.id == part.index_id), None)
        if checked is None and part.index_id is not None:
            return None
        is_global = checked is not None and checked.index.is_global
        owners = (table.model.id,) if is_global else table.row_ids
        return (table, part.table_id, checked) if part.table_id in owners else None

    def take(
        self,
        table: CheckedTable,
        physical_id: int,
        checked: CheckedIndex | None,
        keys: ByteStrings,
        values: ByteStrings,
    ) -> None:
        """Process a batch of entries of the index `checked`, or of rows if `checked` is None."""
        raise NotImplementedError

    def finish(self) -> list[PendingFile]:
        return []

    def abandon(self) -> None:
        """Do nothing: unlike a backup, this scan has no unfinished output files to delete."""

    def discard(self) -> None:
        """Do nothing: unlike a backup, this scan has no output files to delete."""


class Summing(_Pass):
    """A scan that counts rows and index entries and sums their hashes, as `FirstPassTotals`.

    After a few keys of a table or index fail to decode, the rest of its keys are skipped.
    """

    def __init__(self, tables: CheckedTables, *, reads_all: bool) -> None:
        super().__init__(tables, reads_all=reads_all)
        self._totals = FirstPassTotals()

    def take(
        self,
        table: CheckedTable,
        physical_id: int,
        checked: CheckedIndex | None,
        keys: ByteStrings,
        values: ByteStrings,
    ) -> None:
        part = physical_id, ROWS if checked is None else checked.index.id
        undecodable = self._totals.undecodable
        while len(keys) and len(undecodable.get(part, ())) < MOST_EXAMPLES:
            try:
                if checked is None:
                    self._add_rows(table, physical_id, Rows(table.model, keys, values))
                elif checked.only_counted:
                    self._totals.tally(part).add(0, len(keys), 0)
                else:
                    self._add_entries(part, IndexBatch(table, checked, keys, values))
            except DamagedRowError as e:
                row_key, entry_key = (keys[e.row], b"") if checked is None else (b"", keys[e.row])
                example = FaultExample(RowFault.UNDECODABLE, row_key, entry_key, str(e))
                undecodable.setdefault(part, []).append(example)
                others = np.arange(len(keys)) != e.row
                keys, values = keys.take(others), values.take(others)
            except MemoryError:
                raise
            except Exception as e:  # noqa: BLE001
                # The doctor must still print its rescue command, which does not run this check.
                why = str(e) if isinstance(e, BkctlError) else describe_bug(e)
                self._totals.errors[table.model.id] = f"cannot check table {table.model.id}: {why}"
                return
            else:
                return

    def _add_rows(self, table: CheckedTable, physical_id: int, rows: Rows) -> None:
        sums = [0 if each.only_counted else _sum(rows.fingerprints(each)) for each in table.indexes]
        highest = [rows.highest(each) for each in table.counters]
        rows.check_columns()
        totals, count = self._totals, len(rows.keys)
        totals.tally((physical_id, ROWS)).add(count, 0, 0)
        for each, total in zip(table.indexes, sums, strict=True):
            totals.tally((table.owner(each.index, physical_id), each.index.id)).add(count, 0, total)
        for number, value in enumerate(highest):
            totals.note_highest((table.model.id, number), value)

    def _add_entries(self, part: PartId, entries: IndexBatch) -> None:
        fingerprints = entries.fingerprints()[entries.current]
        self._totals.tally(part).add(0, len(fingerprints), -_sum(fingerprints))

    def summary(self) -> bytes:
        self._totals.kvs, self._totals.size = self.total_kvs, self.total_bytes
        return msgspec.msgpack.encode(self._totals) if self.total_kvs else b""


class _Examining(_Pass):
    """A scan that hashes the `wanted` indexes' entries and rows, and passes them to `examine`."""

    def __init__(self, tables: CheckedTables, wanted: Collection[PartId]) -> None:
        super().__init__(tables)
        self._wanted = wanted

    def take(
        self,
        table: CheckedTable,
        physical_id: int,
        checked: CheckedIndex | None,
        keys: ByteStrings,
        values: ByteStrings,
    ) -> None:
        if checked is None:
            rows = Rows(table.model, keys, values)
            for each in table.indexes:
                if (part := (table.owner(each.index, physical_id), each.index.id)) in self._wanted:
                    self.examine(part, rows, rows.fingerprints(each))
        elif (part := (physical_id, checked.index.id)) in self._wanted:
            entries = IndexBatch(table, checked, keys, values)
            self.examine(part, entries, entries.fingerprints())

    def examine(self, part: PartId, batch: Rows | IndexBatch, fingerprints: U64) -> None:
        """Process a batch of rows or entries of the index `part`, with one hash for each."""
        raise NotImplementedError


class Sketching(_Examining):
    """A scan that builds a `Sketch` per index: a fixed-size summary that reveals unmatched rows."""

    def __init__(self, tables: CheckedTables, wanted: Collection[PartId]) -> None:
        super().__init__(tables, wanted)
        self._sketches: dict[PartId, Sketch] = defaultdict(Sketch)

    def examine(self, part: PartId, batch: Rows | IndexBatch, fingerprints: U64) -> None:
        if isinstance(batch, Rows):
            self._sketches[part].add(batch.targets, fingerprints, 1)
        else:
            own = batch.current
            self._sketches[part].add(batch.targets[own], fingerprints[own], -1)

    def summary(self) -> bytes:
        return msgspec.msgpack.encode({k: each.encode() for k, each in self._sketches.items()})


class Listing(_Examining):
    """A scan that lists suspect rows as `ListedRow`, each with only a few of its index entries."""

    def __init__(self, tables: CheckedTables, targets: Mapping[PartId, tuple[int, ...]]) -> None:
        super().__init__(tables, targets)
        self._targets, self._listed = targets, list[ListedRow]()
        self._entries = Counter[tuple[PartId, int]]()

    def examine(self, part: PartId, batch: Rows | IndexBatch, fingerprints: U64) -> None:
        targets = shortened(batch.targets)
        for target in self._targets[part]:
            numbers = np.flatnonzero(targets == target)
            if isinstance(batch, Rows):
                keys = [(batch.keys[each], b"") for each in numbers.tolist()]
            else:
                numbers = numbers[: _MOST_ENTRIES_OF_ROW - self._entries[part, target]]
                self._entries[part, target] += len(numbers)
                keys = [(batch.row_key(each), batch.keys[each]) for each in numbers.tolist()]
            found = zip(keys, fingerprints[numbers].tolist(), strict=True)
            self._listed += (ListedRow(part, *own, fingerprint) for own, fingerprint in found)

    def summary(self) -> bytes:
        return msgspec.msgpack.encode(self._listed) if self._listed else b""


def _sum(fingerprints: U64) -> int:
    return int(np.add.reduce(fingerprints))
