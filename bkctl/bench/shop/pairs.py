"""Generate the key-value pairs of the shop in key order: TiDB's meta keys, indexes and rows.

                  key                                                  value
    row           t | table ID | _r | primary key                      the other columns
    index         t | table ID | _i | index ID | columns | row ID      "0", or 00 | restored data
    unique index  t | table ID | _i | index ID | columns               08 | restored data | row ID

An index with a VARCHAR column repeats its columns in the value, as "restored data" in row format.
Sorting an index takes memory for all values of its columns.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from bkctl.bench.shop import encoding, schema
from bkctl.bench.shop.encoding import Amounts, KeyValues, Texts, concatenated
from bkctl.bench.shop.tables import GeneratedTable, generated_tables
from bkctl.codec.strings import I64, ByteStrings
from bkctl.tidb.tablecodec import table_prefix

Batch = tuple[ByteStrings, ByteStrings]
"""Unencoded keys in ascending order, and their values."""

_DATABASE, _DATABASE_ID = "shop", 102
_BATCH_ROWS = 1 << 14


def key_ranges(orders: int) -> Iterator[Iterator[Batch]]:
    """Yield the generated shop database in key order, as one iterator of batches per key range.

    The ranges are TiDB's meta keys, each index, and each table's rows. `orders` is the number of
    orders to generate.
    """
    tables = generated_tables(orders)
    meta = schema.definitions(_DATABASE, _DATABASE_ID, [each.table for each in tables])
    keys, values = zip(*sorted((meta | schema.cluster_settings()).items()), strict=True)
    yield iter([(ByteStrings.of(keys), ByteStrings.of(values))])
    for generated in tables:
        for index_id, index in enumerate(generated.table.indexes, 1):
            yield _index_entries(generated, index_id, index)
        yield _rows(generated)


def _rows(generated: GeneratedTable) -> Iterator[Batch]:
    table = generated.table
    prefix, primary_key = table_prefix(table.id) + b"_r", table.primary_key
    others = [column.name for column in table.columns if column.name not in primary_key]
    for first in range(1, generated.rows + 1, _BATCH_ROWS):
        rows = np.arange(first, min(first + _BATCH_ROWS, generated.rows + 1))
        handle = [_key_values(generated, name, rows).in_key() for name in primary_key]
        if len(handle) == 1:
            handle = [handle[0].trimmed(1, 0)]  # A single integer has no type flag.
        values = {table.column_id(name): generated.values[name](rows) for name in others}
        yield concatenated(prefix, *handle), encoding.rows(values)


def _index_entries(
    generated: GeneratedTable, index_id: int, index: schema.ShopIndex
) -> Iterator[Batch]:
    """Yield the entries of an index, in a table whose primary key is the row number."""
    table = generated.table
    prefix = table_prefix(table.id) + b"_i" + encoding.sortable(np.array([index_id])).tobytes()
    every = np.arange(1, generated.rows + 1)
    order = np.lexsort([_key_values(generated, n, every).sort_key() for n in index.columns[::-1]])
    for first in range(0, len(order), _BATCH_ROWS):
        rows = every[order[first : first + _BATCH_ROWS]]
        columns = {table.column_id(n): _key_values(generated, n, rows) for n in index.columns}
        key = [each.in_key() for each in columns.values()]
        if index.is_unique:
            values = concatenated(b"\x08", encoding.rows(columns), encoding.as_bytes(rows, ">i8"))
        else:
            key.append(encoding.Integers(rows).in_key())
            if any(isinstance(each, Texts) for each in columns.values()):
                values = concatenated(b"\x00", encoding.rows(columns))
            else:
                values = ByteStrings.of([b"0"] * len(rows))
        yield concatenated(prefix, *key), values


def _key_values(generated: GeneratedTable, column: str, rows: I64) -> KeyValues:
    values = generated.values[column](rows)
    assert not isinstance(values, Amounts)
    return values
