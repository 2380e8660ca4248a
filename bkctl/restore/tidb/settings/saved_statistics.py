"""Reads the rows of `mysql.stats_*` that describe one table or partition from a backup chain.

The rows are found by their first key column, `table_id`, so those of other tables are not scanned.
It leads either an index or, in clusters that were created with late 8.5 releases, the clustered
primary key.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError, UsageError
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_damage import ChainDamage, keys_of
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.tidb.row.index_entries import row_keys
from bkctl.tidb.schema.table_info import Column, Table, read_model
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import RECORD_SIZE, TablePart, table_prefix
from bkctl.tidb.values.decode_column import INTEGER_TYPES, REALS
from bkctl.tidb.values.table_decoder import data_columns, shown_rows

Row = dict[str, Any]
"""The values of a row by column name: integers, floats, bytes and None."""

META, HISTOGRAMS = "stats_meta", "stats_histograms"
KEY = ("table_id", "is_index", "hist_id")
COLUMNS = {
    "stats_buckets": (*KEY, "bucket_id", "count", "repeats", "ndv", "lower_bound", "upper_bound"),
    "stats_top_n": (*KEY, "value", "count"),
    "stats_fm_sketch": (*KEY, "value"),
    HISTOGRAMS: (
        *(*KEY, "distinct_count", "null_count", "tot_col_size"),
        *("cm_sketch", "stats_ver", "correlation", "version"),
    ),
    META: ("table_id", "count", "modify_count"),
}
"""The columns that a restore uses. TiDB 6.5 to 8.5 have all of them."""

_INTEGER_DATUM = b"\x03"
_NEAR = 32  # Rows whose IDs are this close are read in one scan.


class SavedStatistics:
    """TiDB's statistics tables in the first of `chains` that has them without any `losses`."""

    def __init__(self, chains: Sequence[ChainReader], losses: ChainDamage) -> None:
        self._chains, self._losses = chains, losses

    @cached_property
    def _source(self) -> tuple[ChainReader, dict[str, Table]] | None:
        damaged = keys_of(self._losses.lost) | self._losses.doubted
        for chain in self._chains:
            found = chain.tables(TableFilter.parse([f"mysql.{name}" for name in COLUMNS]))
            keys = keys_of_ids(each.id for each in found)
            # A filtered backup has the definitions without the rows.
            is_whole = not (keys - chain.coverage.complete_keys or keys & damaged)
            if is_whole and {each.name for each in found} == COLUMNS.keys():
                return chain, {e.name: read_model(e.document, e.full_name) for e in found}
        return None

    def rows(self, name: str, table_id: int) -> Iterator[Row]:
        """Yield the rows of the statistics table `name` about a table or partition.

        Yield none unless a chain has all statistics tables. Raise UsageError for an unknown layout,
        CorruptionError, or StorageError.
        """
        if self._source is None:
            return
        chain, table = self._source[0], self._source[1][name]
        columns = [each for each in data_columns(table) if each.name.text in COLUMNS[name]]
        if len(columns) != len(COLUMNS[name]):
            raise _unknown_layout(table)
        for keys, values in _stored_rows(chain, table, table_id):
            for shown in shown_rows(table, keys.trimmed(RECORD_SIZE, 0), values):
                row = {each.name.text: _typed(each, shown[each.name.text]) for each in columns}
                if row["table_id"] != table_id:
                    raise _mismatch(table)
                yield row


def _stored_rows(
    chain: ChainReader, table: Table, table_id: int
) -> Iterator[tuple[ByteStrings, ByteStrings]]:
    """Yield the keys and values of the rows that have this `table_id`, in batches."""
    number = table_prefix(table_id)[1:]
    if table.is_clustered and table.primary_columns[0].name.text == "table_id":
        start = TablePart(table.id).prefix + _INTEGER_DATUM * table.is_common_handle + number
        yield from ((each.keys, each.values) for each in chain.batches(start, start + b"\xff"))
        return
    index = next((each for each in table.indexes if each.columns[0].name.text == "table_id"), None)
    if index is None:
        raise _unknown_layout(table)
    start = TablePart(table.id, index.id).prefix + _INTEGER_DATUM + number
    for entries in chain.batches(start, start + b"\xff"):
        missing = set(row_keys(table, index, entries.keys, entries.values).tolist())
        for first, last in _runs(sorted(missing)):
            for batch in chain.batches(first, last + b"\0"):
                keys = batch.keys.tolist()
                places = np.flatnonzero([key in missing for key in keys])
                missing.difference_update(keys)
                if len(places):
                    yield batch.keys.take(places), batch.values.take(places)
        if missing:
            raise _mismatch(table)


def _runs(keys: list[bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the first and last of each run of nearby keys. `keys` are sorted, and not empty."""
    first = last = keys[0]
    for key in keys:
        if int.from_bytes(key, "big") - int.from_bytes(last, "big") > _NEAR:
            yield first, last
            first = key
        last = key
    yield first, last


def _typed(column: Column, text: bytes | None) -> int | float | bytes | None:
    if text is not None and column.type.kind in INTEGER_TYPES:
        return int(text)
    return float(text) if text is not None and column.type.kind in REALS else text


def _mismatch(table: Table) -> CorruptionError:
    return CorruptionError(f"the rows of mysql.{table.name.text} do not match their index")


def _unknown_layout(table: Table) -> UsageError:
    return UsageError(f"mysql.{table.name.text} has an unknown layout in the backup")
