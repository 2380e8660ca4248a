"""Counts the rows that each transaction inserted, updated and deleted in each table."""

from __future__ import annotations

import heapq
import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, compress, groupby
from operator import ne

import msgspec
import numpy as np
import numpy.typing as npt
from msgspec import Struct

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.history.changes import DELETE, INSERT, UPDATE, Change, ChangeBatch, decoding
from bkctl.history.schemas import Definition
from bkctl.tidb.values.decode_column import texts
from bkctl.tidb.values.supported_features import UnsupportedTableError
from bkctl.tidb.values.table_decoder import data_columns

# Longer values are compared one by one, because a matrix is as wide as the longest of them.
_MAX_PADDED = 128
_FORMAT_2 = b"\x80"


class RowCounts(Struct, frozen=True):
    """The numbers of rows that a transaction changed in one table.

    `columns` names the columns that its updates changed, or is None if they cannot be decoded.
    """

    table: str
    inserted: int
    updated: int
    deleted: int
    columns: list[str] | None


class CommittedTransaction(Struct, frozen=True):
    """A committed transaction, whose ID is its start timestamp."""

    commit_ts: int
    start_ts: int
    tables: list[RowCounts]

    @property
    def rows(self) -> int:
        """The number of changed rows in all tables."""
        return sum(each.inserted + each.updated + each.deleted for each in self.tables)


class Transactions:
    """The transactions in a stream of row changes, with their row counts, stored in SQLite."""

    def __init__(
        self, database: sqlite3.Connection, batches: Iterable[ChangeBatch], net_ts: int | None
    ) -> None:
        """Count the row changes in `batches` per transaction, and store the counts in `database`.

        If `net_ts` is set, all changes count as a single transaction that committed at that time.
        """
        self._database = database
        database.execute(
            "CREATE TABLE counts (commit_ts, start_ts, name, operation, columns, rows,"
            " PRIMARY KEY (commit_ts, start_ts, name, operation, columns)) WITHOUT ROWID"
        )
        for batch in batches:
            database.executemany(
                "INSERT INTO counts VALUES (?, ?, ?, ?, ?, ?)"
                " ON CONFLICT (commit_ts, start_ts, name, operation, columns)"
                " DO UPDATE SET rows = rows + excluded.rows",
                _counts(batch, net_ts),
            )

    def __iter__(self) -> Iterator[CommittedTransaction]:
        """Yield the transactions in the order of their commits."""
        rows = self._database.execute("SELECT * FROM counts ORDER BY commit_ts, start_ts, name")
        for (commit_ts, start_ts), own in groupby(rows, lambda row: row[:2]):
            tables = []
            for name, group in groupby(own, lambda row: row[2]):
                counts = {INSERT: 0, UPDATE: 0, DELETE: 0}
                lists = []
                for _, _, _, operation, columns, count in group:
                    counts[operation] += count
                    if operation == UPDATE:
                        lists.append(msgspec.json.decode(columns))
                names = None if None in lists else list(dict.fromkeys(chain(*lists)))
                tables.append(
                    RowCounts(name, counts[INSERT], counts[UPDATE], counts[DELETE], names)
                )
            yield CommittedTransaction(commit_ts, start_ts, tables)

    def median_rows(self) -> int:
        """Return the number of rows that a typical transaction changed, or 0 if there is none."""
        sizes = Counter(each.rows for each in self)
        remaining = (sizes.total() + 1) // 2
        for rows in sorted(sizes):
            remaining -= sizes[rows]
            if remaining <= 0:
                return rows
        return 0

    def largest(self, count: int) -> list[CommittedTransaction]:
        """Return the transactions that changed the most rows, the largest first."""
        return heapq.nlargest(count, self, key=lambda each: each.rows)


def _counts(batch: ChangeBatch, net_ts: int | None) -> Iterator[tuple[object, ...]]:
    """Count a batch's row changes by transaction and operation.

    Yield (commit_ts, start_ts, table name, operation, updated columns as JSON, number of rows).
    `net_ts`, if set, replaces each commit_ts.
    """
    name = batch.definition.info.full_name
    operations = [each.operation for each in batch.changes]
    updates = list(compress(batch.changes, map(UPDATE.__eq__, operations)))
    columns = updated_columns(batch.definition, updates) if updates else None
    counted = Counter(
        (net_ts or each.commit_ts, each.start_ts, operation)
        for each, operation in zip(batch.changes, operations, strict=True)
    )
    for (commit_ts, start_ts, operation), rows in counted.items():
        names = columns[start_ts] if columns and operation == UPDATE else None
        yield commit_ts, start_ts, name, operation, msgspec.json.encode(names), rows


def updated_columns(
    definition: Definition, updates: Sequence[Change]
) -> dict[int, list[str]] | None:
    """Map each transaction's start timestamp to the names of the columns that it updated.

    Return None if the rows cannot be decoded, which does not prevent listing their transactions.
    """
    count = len(updates)
    txns, txn_of = np.unique(
        np.array([each.start_ts for each in updates], np.uint64), return_inverse=True
    )
    found: dict[int, list[str]] = {each: [] for each in txns.tolist()}
    images = [each.before or b"" for each in updates] + [each.after or b"" for each in updates]
    # The two row formats can encode the same value differently.
    has_format_1 = min(images) < _FORMAT_2
    try:
        # A key has its values in another form than the rows that MODIFY COLUMN copies them into.
        primary = definition.model.primary_columns
        with decoding(definition, [each.key for each in updates] * 2, images) as rows:
            for column in data_columns(definition.model):
                cells = rows.cells(column)
                has_two_forms = has_format_1 or column in primary
                values = texts(column, cells.values) if has_two_forms else cells.values
                differs = _differ(values.slice(0, count), values.slice(count, 2 * count))
                was_null, is_null = cells.is_null[:count], cells.is_null[count:]
                differs = (differs & ~is_null) | (was_null != is_null)
                for txn in txns[np.flatnonzero(np.bincount(txn_of[differs]))].tolist():
                    found[txn].append(column.name.text)
    except (UnsupportedTableError, CorruptionError):
        return None
    return found


def _differ(before: ByteStrings, after: ByteStrings) -> npt.NDArray[np.bool_]:
    differs: npt.NDArray[np.bool_] = before.lengths != after.lengths
    short = np.flatnonzero(~differs & (before.lengths > 0) & (before.lengths <= _MAX_PADDED))
    if len(short):
        differs[short] = (before.take(short).padded() != after.take(short).padded()).any(axis=1)
    long = np.flatnonzero(~differs & (before.lengths > _MAX_PADDED))
    if len(long):
        differs[long] = list(map(ne, before.take(long).tolist(), after.take(long).tolist()))
    return differs
