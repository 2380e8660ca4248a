"""Estimates the memory that TiDB needs to insert exported rows in one transaction.

A transaction holds every row and index entry in memory until it commits, and by default TiDB
cancels it at 1 GiB (`tidb_mem_quota_query`). An INSERT is one transaction, and so is the LOAD DATA
of a CSV file. Narrow rows with many indexes need hundreds of times the size of their text.
"""

from __future__ import annotations

import numpy as np

from bkctl.codec.strings import I64
from bkctl.export.model.row_batch import RowBatch
from bkctl.tidb.rewrite.write_rules import WriteRules

TRANSACTION_BYTES = 256 << 20
"""The estimate at which a transaction ends. TiDB allocates in blocks of up to 128 MiB."""

_ENTRY = 128
"""The key prefix and row ID of a row or an index entry, with its node in TiDB's buffer."""
_FIELD = 10
"""What the encoding of a value can add, such as for a number with one digit."""
_KEY_GROWTH = 4
"""An index entry can have both a text and its padded sort key, with two bytes per character."""
_LEAST_COMPUTED, _LONGEST_KEY = 64, 3072
_ARRAY_ELEMENT = 6
"""The size of a short element in a stored JSON array."""


def memory_beyond_text(rules: WriteRules, rows: RowBatch) -> I64:
    """Return the bytes that each row needs in a transaction, in addition to its exported text."""
    total = np.full(len(rows), _ENTRY + _FIELD * len(rules.columns))
    sizes: dict[str, I64] = {}
    for name, column in rules.columns.items():
        if column.generated_stored:
            total += _sizes(rules, rows, name, sizes)
    indexes = [each for each in rules.table.indexes if not each.is_columnar]
    is_clustered = rules.table.is_common_handle
    handle = [one for each in indexes if each.is_primary and is_clustered for one in each.columns]
    for index in indexes:
        entry, count = np.full(len(rows), _ENTRY), np.ones(len(rows), np.int64)
        for part in index.columns + handle * (not index.is_primary):
            if (name := part.name.folded) not in rules.columns:
                continue
            size = _sizes(rules, rows, name, sizes)
            if index.mv_index and rules.columns[name].hidden:
                count = np.maximum(count, size // _ARRAY_ELEMENT)
                total += _KEY_GROWTH * size
            else:
                longest = 4 * part.length if part.length > 0 else _LONGEST_KEY
                entry += _FIELD + _KEY_GROWTH * np.minimum(size, longest)
        total += entry * count
    return total


def _sizes(rules: WriteRules, rows: RowBatch, name: str, known: dict[str, I64]) -> I64:
    """Return the sizes of a column's values. Those of a virtual column come from its inputs."""
    if name not in known:
        if (column := rules.columns[name]).is_virtual:
            inputs = (_sizes(rules, rows, each, known) for each in rules.inputs(name))
            known[name] = sum(inputs, np.full(len(rows), _LEAST_COMPUTED))
        else:
            known[name] = rows.cells(column).values.lengths
    return known[name]
