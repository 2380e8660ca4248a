"""Keeps an undo from exhausting a table's ID counter.

A statement that writes an explicit AUTO_INCREMENT value, AUTO_RANDOM value or row ID raises the
counter to it. That has no effect unless ALTER TABLE has since lowered the counter, or has lowered
SHARD_ROW_ID_BITS, so that the shard bits of an old row ID count as a part of its number. The
definition does not always show that, so each row ID is judged by itself.
"""

from __future__ import annotations

from bkctl.export.formats.value_literals import NULL
from bkctl.history.schemas import PhysicalTable
from bkctl.history.undo.rules.live_table import LiveTables
from bkctl.history.undo.rules.row_ids import substitute
from bkctl.tidb.rewrite.expressions import Literals
from bkctl.tidb.schema.allocators import UNSHARDED_BITS, row_id_mask
from bkctl.tidb.schema.table_info import UNSIGNED
from bkctl.tidb.values import decode_column as kinds

_ROW_ID_BITS = 63
# A counter counts as exhausted in this last fraction of its range.
_RESERVE = 16


class Counters:
    """Checks whether an undo would exhaust a table's AUTO_INCREMENT, AUTO_RANDOM or row IDs.

    `live` queries the running TiDB. Without it, only the newest known table definition is used.
    """

    def __init__(self, table: PhysicalTable, live: LiveTables | None) -> None:
        self._info, self._live = table.definitions[-1].info, live
        self._model = model = table.definitions[-1].model
        self._is_random = model.auto_random_bits > 0
        column = model.primary_columns[0] if self._is_random else model.auto_increment_column
        self._column, self._limit = "", 0
        if column is not None and column.type.kind in kinds.INTEGER_BITS:
            bits = kinds.INTEGER_BITS[column.type.kind] - (not column.has(UNSIGNED))
            if self._is_random:
                bits -= model.auto_random_bits + 64 - (model.auto_random_range_bits or 64)
            self._column, self._limit = column.name.folded, (1 << bits) - 1
        self._option = "AUTO_RANDOM_BASE" if self._is_random else "AUTO_INCREMENT"
        self._bases = [
            each.model.auto_rand_id if self._is_random else each.model.auto_inc_id
            for each in (table.definitions[0], table.definitions[-1])
        ]

    @property
    def column(self) -> str:
        """The lowercase name of the AUTO_INCREMENT or AUTO_RANDOM column, or "" if it has none."""
        return self._column

    def safe_row_id(self, row_id: int) -> int:
        """Return `row_id`, or a replacement ID if inserting it would exhaust the row ID counter."""
        if row_id < 0 or not (number := self._number(row_id)) >> UNSHARDED_BITS:
            return row_id
        if self._live is None:
            next_value = self._model.auto_inc_id_extra or self._model.auto_inc_id
        else:
            next_value = self._live.next_id(self._info, ["_TIDB_ROWID"])
        is_harmful = number >= next_value and number > row_id_mask(self._model, next_value)
        return substitute(row_id) if is_harmful else row_id

    def high_id(self, literal: str, row_id: int | None) -> int:
        """Return the higher of a row's ID and row ID if it nearly exhausts the counter, or 0."""
        highest = self._id(literal)
        # Row IDs and AUTO_INCREMENT share one counter, unless AUTO_ID_CACHE is 1.
        if row_id is not None and self._model.auto_id_cache != 1:
            highest = max(highest, self._number(max(self.safe_row_id(row_id), 0)))
        return highest if self._column and highest > self._limit - self._limit // _RESERVE else 0

    def describe_harm(self, values: Literals, row_id: int | None) -> str:
        """Return why writing these columns and this row ID would exhaust a counter, or ""."""
        if not (highest := self.high_id(values.get(self._column, NULL), row_id)):
            return ""
        if self._live is not None:
            if highest < self._next_id(self._live):
                return ""
            return f"the row's ID would exhaust {self._option}, which has been lowered"
        # Only ALTER TABLE lowers a counter, and it records the value in the definition.
        if not 0 < self._bases[-1] <= highest:
            return ""
        return (
            f"the row's ID would exhaust {self._option} if that has been lowered; add --tidb to "
            "check"
        )

    def describe_exhaustion(self, after: Literals, wanted: Literals) -> str:
        """Return a warning if the row `after` exhausted the ID counter, or else "".

        Reverting the row to `wanted` does not lower the counter.
        """
        old, new = (self._id(each.get(self._column, NULL)) for each in (wanted, after))
        if not old < new == self._limit:
            return ""
        if self._live is None:
            is_lowered = self._bases[0] != self._bases[-1]
        else:
            is_lowered = 0 < self._next_id(self._live) <= self._limit
        if is_lowered:
            return ""
        return (
            "the change has exhausted the table's ID counter, so an INSERT that needs a new ID "
            f"fails; lower the counter with ALTER TABLE … FORCE {self._option} = N"
        )

    def _id(self, literal: str) -> int:
        """Return an AUTO_INCREMENT or AUTO_RANDOM value without shard bits, or 0 for NULL."""
        return 0 if literal == NULL else max(int(literal), 0) & self._limit

    def _number(self, row_id: int) -> int:
        """Return a row ID without its shard bits, which is the part that raises the ID counter."""
        if not row_id >> UNSHARDED_BITS:
            return row_id
        live = self._live
        bits = self._model.shard_row_id_bits if live is None else live.shard_bits(self._info)
        return row_id & ((1 << (_ROW_ID_BITS - bits)) - 1)

    def _next_id(self, live: LiveTables) -> int:
        if self._is_random:
            return live.next_id(self._info, ["AUTO_RANDOM"])
        # TiDB lists both counters, also if they are one.
        shared = [] if self._model.auto_id_cache == 1 else ["_TIDB_ROWID"]
        return live.next_id(self._info, [*shared, "AUTO_INCREMENT"])
