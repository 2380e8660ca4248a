"""Maps the keys and IDs of a backed-up table to those of a new table with the same definition.

Columns, indexes and partitions are matched by name. The hidden columns of expression indexes are
matched by their position in the index.

A global index of version 1 has the partition ID in its keys as well as in its values:

    t | table id | _i | index id | values | 7E partition id | handle

New partition IDs can sort in another order than the old ones, and the target can use another
version than the source. Such an index is not moved; TiDB rebuilds it from the restored rows. So is
a global index of a table whose partitions were being changed: it can refer to other partitions.
So is one without exactly one entry per row, whose partition IDs a restore cannot check.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import ByteStrings
from bkctl.tidb.rewrite.compare_created import same_index
from bkctl.tidb.rewrite.rewrite_entries import EntryIds
from bkctl.tidb.rewrite.rewrite_rows import Fills, RowIds, without_checksums
from bkctl.tidb.schema.repair_statements import stored_indexes
from bkctl.tidb.schema.table_info import Column, Index, Table
from bkctl.tidb.tablecodec import TablePart
from bkctl.tidb.values.encode_default import stored_default
from bkctl.user_data import private


class MovedPart(Struct, frozen=True):
    """Describes how to rewrite a table's rows, or one index, for a restore under a new table ID.

    Fields:
    - `old`: the table (or partition) ID and index ID that the keys have in the backup.
    - `new`: the IDs that the keys must have in the restored table.
    - `renumber`: a function that replaces the column and partition IDs inside rows or index values.
    - `memory_per_pair`: about how many bytes `renumber` needs for each value, besides copies of it.
    """

    old: TablePart
    new: TablePart
    renumber: Callable[[ByteStrings], ByteStrings]
    memory_per_pair: int = 0

    @property
    def has_rows(self) -> bool:
        """Whether this object rewrites table rows rather than index entries."""
        return self.old.index_id is None

    def moved(self, raw_key: bytes) -> bytes:
        """Convert a backed-up key to a key of the new table by replacing its prefix."""
        return self.new.prefix + raw_key[len(self.old.prefix) :]

    def moved_keys(self, raw_keys: ByteStrings) -> ByteStrings:
        """Replace the prefix of each key in a non-empty batch; both prefixes are equally long."""
        rows = raw_keys.padded().copy()
        rows[:, : len(self.new.prefix)] = np.frombuffer(self.new.prefix, np.uint8)
        return ByteStrings.of_rows(rows, raw_keys.lengths)


def moved_parts(old: Table, new: Table) -> list[MovedPart]:
    """Return how to rewrite the rows and each index of the backed-up table `old` for table `new`.

    Each item has an old and a new key prefix, and the list is sorted by the new prefix. Raise
    UsageError if a default value that must be written into older rows cannot be encoded.
    """
    ids = column_ids(old, new)
    partitions = {
        each.id: other.id for each, other in zip(old.partitions, new.partitions, strict=True)
    }
    rows = _row_ids(old, new, ids)
    renumber, memory = (rows.renumber, rows.memory_per_row) if rows else (without_checksums, 0)
    entries = EntryIds(ids, partitions)
    parts = []
    for old_id, new_id in (partitions or {old.id: new.id}).items():
        parts.append(MovedPart(TablePart(old_id), TablePart(new_id), renumber, memory))
    for index, other in _stored_indexes(old, new):
        table_ids = partitions if partitions and not index.is_global else {old.id: new.id}
        for old_id, new_id in table_ids.items():
            moved = TablePart(old_id, index.id), TablePart(new_id, other.id)
            parts.append(MovedPart(*moved, entries.renumber))
    return sorted(parts, key=lambda part: part.new.prefix)


def indexes_to_rebuild(old: Table, new: Table) -> list[Index]:
    """Return the global indexes that cannot be copied from the backup and must be rebuilt."""
    return [index for index in old.indexes if _needs_rebuild(old, index, same_index(index, new))]


def describe_reordering(old: Table, new: Table) -> Iterator[str]:
    """Yield a note if the indexes of `indexes_to_rebuild` get other places in the definition."""
    rebuilt = indexes_to_rebuild(old, new)
    if rebuilt and old.indexes[-len(rebuilt) :] != rebuilt:
        names = ", ".join(ascii(each.name.text) for each in rebuilt)
        yield f"TiDB builds these indexes from the rows, so they come last: {private(names)}"


def _needs_rebuild(old: Table, index: Index, other: Index | None) -> bool:
    if other is None or not index.is_global:
        return False
    is_changing = old.partition is not None and old.partition.is_changing
    has_ids_in_keys = index.global_index_version or other.global_index_version
    return bool(is_changing or has_ids_in_keys or index.mv_index or index.condition)


def _stored_indexes(old: Table, new: Table) -> Iterator[tuple[Index, Index]]:
    """Yield the indexes whose entries a restore can copy from the backup, without rebuilding them.

    Each item is a pair: the index in the backed-up table `old`, and the same index in the newly
    created table `new`.
    """
    for index in stored_indexes(old):
        other = same_index(index, new)
        if other is not None and not _needs_rebuild(old, index, other):
            yield index, other


def column_ids(old: Table, new: Table) -> dict[int, int]:
    """Return the ID that each column of the backed-up table `old` has in table `new`."""
    by_name = {each.name.folded: each.id for each in new.columns if not each.hidden}
    ids = {each.id: by_name[each.name.folded] for each in old.columns if not each.hidden}
    for index in old.indexes:
        if (other := same_index(index, new)) is None:
            continue
        for each, counterpart in zip(index.columns, other.columns, strict=True):
            ids[(old.cols or [])[each.offset].id] = (new.cols or [])[counterpart.offset].id
    return ids


def _row_ids(old: Table, new: Table, ids: dict[int, int]) -> RowIds | None:
    """Return a rewriter that adapts stored rows of `old` to `new`, or None if they fit already.

    `ids` maps old column IDs to new column IDs.
    """
    created = {each.id: each for each in new.columns}
    fills: Fills = {
        ids[column.id]: stored_default(column)
        for column in old.columns
        if not (column.is_virtual or column.hidden) and _needs_fill(column, created[ids[column.id]])
    }
    was_changed = len(ids) != max(old.max_col_id, len(old.cols or ()))
    if fills or was_changed or any(old_id != new_id for old_id, new_id in ids.items()):
        return RowIds(ids, fills)
    return None


def _needs_fill(column: Column, created: Column) -> bool:
    """Return whether a restore must write a column's default into the rows that lack the column.

    Rows written before an ADD COLUMN do not store the new column; TiDB shows the default recorded
    by ADD COLUMN instead. That default can differ between the column in the backup (`column`) and
    in the restored table (`created`). The result is therefore True if either of them has one.
    """
    defaults = (column.origin_default, column.origin_default_bit)
    return (
        defaults != (None, None)
        or (created.origin_default, created.origin_default_bit) != (None,) * 2
    )
