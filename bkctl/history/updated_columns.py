"""Finds the columns that the updates of a transaction changed, without formatting their values."""

from __future__ import annotations

from collections.abc import Sequence
from operator import ne

import numpy as np
import numpy.typing as npt

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.history.changes import Change, decoding
from bkctl.history.schemas import Definition
from bkctl.tidb.values.decode_column import texts
from bkctl.tidb.values.supported_features import UnsupportedTableError
from bkctl.tidb.values.table_decoder import data_columns

# Longer values are compared one by one, because a matrix is as wide as the longest of them.
_MAX_PADDED = 128
_FORMAT_2 = b"\x80"


def updated_columns(
    definition: Definition, updates: Sequence[Change]
) -> dict[int, list[str]] | None:
    """Return by start timestamp the names of the columns that differ in any of its updates.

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
        with decoding(definition, [each.key for each in updates] * 2, images) as rows:
            for column in data_columns(definition.model):
                cells = rows.cells(column)
                values = texts(column, cells.values) if has_format_1 else cells.values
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
