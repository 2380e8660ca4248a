"""Determine which ID counters a table has, and which part of a row each one allocates.

TiDB stores the end of a batch of IDs before it uses any of them, and raises the counter before it
commits a row with a greater ID of the user's. At any timestamp, a counter is therefore ahead of
all rows. Shard bits and negative values are not allocated from a counter.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from bkctl.tidb.schema.allocators import auto_random_mask, row_id_mask
from bkctl.tidb.schema.counters import MAX_SIGNED, MAX_UNSIGNED
from bkctl.tidb.schema.table_info import Table
from bkctl.tidb.values.decode_column import INTEGER_TYPES

AUTO_INCREMENT, AUTO_RANDOM, ROW_ID = "AUTO_INCREMENT", "AUTO_RANDOM", "_tidb_rowid"
HANDLE = 0
"""The `column_id` of the hidden row ID."""


class Counter(Struct, frozen=True, array_like=True):
    """A table's ID allocator, such as AUTO_INCREMENT, and the column that it fills.

    In every row, `column value & mask` must be less than `next_value`.
    """

    name: str
    column_id: int
    mask: int
    next_value: int

    def is_behind(self, highest: int) -> bool:
        """Return whether `highest`, the greatest ID in the rows, has reached the next value.

        Return False for an exhausted counter, because it allocates no more IDs.
        """
        return highest >= self.next_value and self.next_value not in (MAX_SIGNED, MAX_UNSIGNED)


def counters_of(table: Table, *, has_separate: bool) -> list[Counter]:
    """Return a table's ID counters, except those whose next value is not recorded in `table`.

    With `has_separate`, AUTO_INCREMENT does not share the counter of the row IDs.
    """
    # 0 means that br recorded no value.
    return [each for each in _counters(table, has_separate) if each.next_value > 0]


def _counters(table: Table, has_separate: bool) -> Iterator[Counter]:
    column = table.auto_increment_column
    if column is not None and column.type.kind in INTEGER_TYPES:
        yield Counter(AUTO_INCREMENT, column.id, MAX_UNSIGNED, table.auto_inc_id)
    if not table.is_clustered:
        next_value = table.auto_inc_id_extra if has_separate else table.auto_inc_id
        yield Counter(ROW_ID, HANDLE, row_id_mask(table, next_value), next_value)
    if table.auto_random_bits:
        column = table.primary_columns[0]
        yield Counter(AUTO_RANDOM, column.id, auto_random_mask(table), table.auto_rand_id)
