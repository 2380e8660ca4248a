"""Decode the key-value pairs read from a backup chain into TiDB table rows."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import pairwise, repeat
from typing import TYPE_CHECKING

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import I64, ByteStrings
from bkctl.errors import CorruptionError, StorageError, UsageError
from bkctl.repository.read.chain_reader import Answer, ChainReader
from bkctl.repository.read.pair_batches import BackedUpVersion, PairBatch
from bkctl.tidb.tablecodec import MAX_TABLE_ID, RECORD_SIZE, TablePart, row_of, table_of
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.tidb.schema.table_info import Table
    from bkctl.tidb.values.table_decoder import ShownColumn

Row = Mapping[str, bytes | None]
"""A row's values by column name, in SQL text form; None is NULL."""

# The limits of a batch. The byte limit applies to the stored rows, and again to their text.
_MAX_ROWS, _MAX_CELLS, _MAX_BYTES = 16_000, 1 << 18, 2 << 20
# If a column cannot be decoded, at most this many rows around it are shown as stored bytes.
_ROWS_PER_FAILURE = 1000
_ID_SIZE = 8


class Entry(Struct, frozen=True):
    """A key that was read from a backup, with its value decoded as a TiDB table row.

    - `answer`: the key, its stored value and its status.
    - `table`: the name of the row's table or partition.
    - `row`: the column values, or None if the key is not a row or cannot be decoded.
    """

    answer: Answer
    table: str | None = None
    row: Row | None = None


class DecodedPairs(Struct, frozen=True):
    """Consecutive key-value pairs from a backup, decoded into columns if they are table rows.

    The pairs are all rows of one table, all non-row keys of one table, or all outside any table.

    - `table`: the name of the rows' table or partition.
    - `columns`: the values by column name, or None if the pairs are not rows or cannot be decoded.
    - `why_not`: the reason why the rows cannot be decoded.
    """

    pairs: PairBatch
    table: str | None = None
    columns: Mapping[str, ShownColumn] | None = None
    why_not: str = ""

    def slice(self, start: int, stop: int) -> DecodedPairs:
        """Return the pairs `[start, stop)`."""
        columns = self.columns and {
            name: column.take(slice(start, stop)) for name, column in self.columns.items()
        }
        return DecodedPairs(self.pairs.slice(start, stop), self.table, columns, self.why_not)

    def rows(self) -> Iterator[Row | None]:
        """Yield the decoded table row of each key-value pair, or None if it was not decoded."""
        if self.columns is None:
            return repeat(None, len(self.pairs))
        from bkctl.tidb.values.table_decoder import as_rows

        return as_rows(self.columns, len(self.pairs))


class _TableSchema(Struct, frozen=True):
    """A table's name and schema; if the schema is unavailable, `model` is None."""

    name: str | None = None
    model: Table | None = None
    why_not: str = ""


class RowReader:
    """Decodes key-value pairs that were read from a backup into TiDB table rows.

    The schemas are looked up through the backup's `ChainReader`, which as a side effect caches the
    names of the tables that the keys belong to.
    """

    def __init__(self, reader: ChainReader, report: Callable[[bytes, str], None]) -> None:
        """Create a decoder; `report` receives the first key of undecodable rows, and the reason."""
        self._reader, self._report = reader, report
        self._tables: dict[int, _TableSchema] = {}

    def read(self, batches: Iterable[PairBatch]) -> Iterator[DecodedPairs]:
        """Decode key-value pairs into table rows, in order, in non-empty, size-limited batches."""
        for batch in batches:
            for start, stop in _runs(batch.keys):
                for found in self._read_run(batch.slice(start, stop)):
                    if found.why_not:
                        self._report(found.pairs.keys[0], found.why_not)
                    yield found

    def entry(self, answer: Answer) -> Entry:
        """Return the result of a key lookup, with its value decoded if it is a table row."""
        if answer.value is None:
            self._table_of(answer.key)  # for the table's name
            return Entry(answer)
        (found,) = self.read([PairBatch.of([BackedUpVersion(answer.key, answer.value)])])
        return Entry(answer, found.table, next(found.rows()))

    def _read_run(self, run: PairBatch) -> Iterator[DecodedPairs]:
        table = self._table_of(run.keys[0])
        if row_of(run.keys[0]) is None:
            table = _TableSchema()
        width = 1 if table.model is None else max(len(table.model.columns), 1)
        sizes = run.keys.lengths + run.values.lengths
        for start, stop in _limited(sizes, min(_MAX_ROWS, _MAX_CELLS // width + 1)):
            pairs = run.slice(start, stop)
            if table.model is None:
                yield DecodedPairs(pairs, why_not=table.why_not)
            else:
                yield from _decode(table.name, table.model, pairs)

    def _table_of(self, raw_key: bytes) -> _TableSchema:
        table_id = table_of(raw_key)
        if table_id is None or not 0 < table_id < MAX_TABLE_ID:
            return _TableSchema()
        if table_id not in self._tables:
            try:
                self._tables[table_id] = self._find(table_id)
            except (CorruptionError, StorageError) as e:
                self._tables[table_id] = _TableSchema(why_not=str(e))
        return self._tables[table_id]

    def _find(self, table_id: int) -> _TableSchema:
        from bkctl.tidb.values.encode_default import with_read_time
        from bkctl.tidb.values.supported_features import UnsupportedTableError, read_known_model

        table = self._reader.table(table_id)
        if table is not None:
            try:
                model = read_known_model(table.document)
            except UnsupportedTableError as e:
                return _TableSchema(why_not=f"table {private(table.full_name)}: {e}")
            name = table.physical_names[table_id]
            return _TableSchema(name, with_read_time(model, self._reader.end_ts))
        if problem := self._reader.found_tables.problem:
            return _TableSchema(why_not=problem)
        has_tables = bool(self._reader.found_tables.names.tables)
        return _TableSchema(
            why_not="the table does not exist at the backup's end timestamp" if has_tables else ""
        )


def _runs(keys: ByteStrings) -> Iterator[tuple[int, int]]:
    """Split sorted keys into groups of one kind, and yield each group's start and stop index.

    A group has the rows of one table, the non-row keys of one table, or keys outside any table.
    """
    heads = np.zeros((len(keys), RECORD_SIZE), np.uint8)
    padded = ByteStrings(keys.data, keys.starts, np.minimum(keys.lengths, RECORD_SIZE)).padded()
    heads[:, : padded.shape[1]] = padded
    prefix = TablePart(0).prefix
    ids = heads[:, 1 : 1 + _ID_SIZE].copy().view(">u8")[:, 0] ^ np.uint64(1 << 63)
    in_table = (keys.lengths > _ID_SIZE) & (heads[:, 0] == prefix[0])
    in_table &= (ids > 0) & (ids < MAX_TABLE_ID)
    is_row = (keys.lengths > RECORD_SIZE) & (heads[:, -2] == prefix[-2])
    is_row &= heads[:, -1] == prefix[-1]
    kinds = np.where(in_table, 2 * ids + is_row, 0)
    cuts = np.flatnonzero(kinds[1:] != kinds[:-1]) + 1
    return pairwise([0, *cuts.tolist(), len(keys)] if len(keys) else ())


def _limited(sizes: I64, most: int) -> Iterator[tuple[int, int]]:
    """Split items with the byte `sizes` into batches; yield each batch's start and stop index.

    A batch ends after `most` items, or once it reaches `_MAX_BYTES`.
    """
    ends, start = np.cumsum(sizes), 0
    while start < len(sizes):
        last = int(np.searchsorted(ends, ends[start] - sizes[start] + _MAX_BYTES))
        stop = min(last + 1, start + most, len(sizes))
        yield start, stop
        start = stop


def _decode(name: str | None, model: Table, pairs: PairBatch) -> Iterator[DecodedPairs]:
    """Decode rows of the table with this name and schema.

    If a row is corrupt, the batch is split until that row is alone, so the others stay readable.
    """
    from bkctl.tidb.row.decode import DamagedRowError
    from bkctl.tidb.values.table_decoder import shown_columns

    count = len(pairs)
    try:
        # Decoding may copy the buffers, which can be far larger than these rows.
        handles = pairs.keys.trimmed(RECORD_SIZE, 0).compact()
        columns = shown_columns(model, handles, pairs.values.compact())
    except DamagedRowError as e:
        step, why_not = (count + 1) // 2, f"the row is corrupt: {e}"
    except (CorruptionError, UsageError) as e:
        step, why_not = _ROWS_PER_FAILURE, str(e)
    else:
        # Defaults and the members of an ENUM can be much longer than the stored rows.
        sizes = sum((each.texts.lengths for each in columns.values()), pairs.keys.lengths)
        decoded = DecodedPairs(pairs, name, columns)
        yield from (decoded.slice(*bounds) for bounds in _limited(sizes, count))
        return
    if count <= step:
        yield DecodedPairs(pairs, name, why_not=why_not)
        return
    for start in range(0, count, step):
        yield from _decode(name, model, pairs.slice(start, min(start + step, count)))
