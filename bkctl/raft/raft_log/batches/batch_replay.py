"""Replays log batches to rebuild the current content of the log, as Raft Engine does on opening.

The rewrite queue is replayed first, file by file, and then the append queue on top of it:

- Entries in the append queue follow the previous entries, or replace them from their first index
  on. A gap is corruption. The rewrite queue may have gaps, and entries before a gap are dropped:
  they were compacted, which only the append queue recorded.
- Commands and deletes in the append queue also apply to rewritten data. A Region that was not
  cleaned has its rewritten data, overlaid with its data from the append queue.
- A rewrite that spans several batches is an atomic group, valid only once its last batch is read.
  Each batch sets the group's key "__" 01 to one byte: 0 for first, 1 for middle, 2 for last.

Source: raft-engine's src/memtable.rs and src/purge.rs. Raft Engine reads files in parallel and
merges them, with the same result.
"""

from __future__ import annotations

from collections.abc import Mapping

from bkctl.errors import CorruptionError
from bkctl.raft.raft_log.batches.batch import CLEAN, COMPACT, DELETE, ENTRIES, PUT, Item
from bkctl.raft.raft_log.batches.region_index import HoleError, RegionTable
from bkctl.raft.raft_log.unsupported import unknown_number

_GROUP_KEY = b"__\x01"
_BEGIN, _MIDDLE, _END = 0, 1, 2

_Tables = dict[int, RegionTable]


class BatchReplay:
    """Rebuilds the index of a Raft Engine log by replaying its log batches in order.

    The batches of the rewrite queue must be replayed before those of the append queue.
    """

    def __init__(
        self,
        keep_from: Mapping[int, int],
        *,
        keeps_compacted: bool = True,
        keep_others: int | None = None,
    ) -> None:
        """Create an empty index of where each Region's Raft entries are in the log files.

        `keep_from` maps a Region ID to the first Raft index that the caller will read. If
        `keeps_compacted` is set, the entries from there on stay readable even if the log records
        that TiKV has since compacted (discarded) them. `keep_others` is that index for the Regions
        that are not in `keep_from`.
        """
        self._keep_from, self._keeps_compacted = keep_from, keeps_compacted
        self._keep_others = keep_others
        self._rewritten: _Tables = {}
        self._appended: _Tables = {}
        self.cleaned: set[int] = set()
        """The IDs of the Regions whose entire log TiKV has removed at some time."""
        # The batches (items, place) of atomic groups that have started but not ended.
        self._groups: dict[int, list[tuple[list[Item], int]]] = {}

    def rewrite(self, items: list[Item], place: int) -> None:
        """Add one log batch from Raft Engine's rewrite queue to the index of the Raft log.

        `items` are the batch's operations, and `place` encodes its file and offset. Batches that
        Raft Engine wrote as one atomic group take effect only with the group's last batch. Raise
        UnsupportedLogError if the batch has an unknown group marker.
        """
        mark = next(filter(_is_mark, items), None)
        if mark is None:
            self._apply(self._rewritten, items, place)
            return
        step = mark.value[0]
        if step == _BEGIN:
            self._groups[mark.region_id] = [(items, place)]
        elif step in (_MIDDLE, _END):
            # If a group's first batch was purged with its file, the group was rewritten again.
            group = self._groups.get(mark.region_id)
            if group is not None:
                group.append((items, place))
                if step == _END:
                    del self._groups[mark.region_id]
                    for part, part_place in group:
                        self._apply(self._rewritten, part, part_place)
        else:
            raise unknown_number("Raft Engine atomic group marker", step, "0 to 2")

    def append(self, items: list[Item], place: int) -> None:
        """Add one log batch from Raft Engine's append queue to the index of the Raft log.

        `items` are the batch's operations, and `place` encodes its file and offset. Raise
        CorruptionError if the batch leaves a gap in a Region's entries.
        """
        try:
            self._apply(self._appended, items, place, older=self._rewritten)
        except HoleError as e:
            raise CorruptionError(str(e)) from None

    def finish(self) -> _Tables:
        """End the replay, and return by Region ID the index of each Region's data in the Raft log.

        Regions without any data are omitted.
        """
        tables = self._rewritten
        for region_id, newer in self._appended.items():
            older = tables.get(region_id)
            if older is None:
                tables[region_id] = newer
            else:
                older.overlay(newer)
        self._appended = {}
        for table in tables.values():
            table.trim()
        return {region_id: table for region_id, table in tables.items() if not table.is_empty()}

    def _apply(
        self, tables: _Tables, items: list[Item], place: int, *, older: _Tables | None = None
    ) -> None:
        """Apply the operations of one Raft Engine log batch to the per-Region indexes in `tables`.

        `place` encodes the batch's file and offset. For a batch of the append queue, pass the
        indexes of the rewrite queue as `older`, because removals apply to them too.
        """
        for item in items:
            kind, region_id, log_index, entry_count, key, value = item
            if kind in (ENTRIES, PUT):
                table = tables.get(region_id)
                if table is None:
                    table = self._new_table(tables, region_id)
                if kind == PUT:
                    if key != _GROUP_KEY:
                        table.put(key, value)
                elif entry_count:
                    table.append(log_index, entry_count, place, hole_ok=older is None)
            elif key != _GROUP_KEY:
                if kind == CLEAN:
                    self.cleaned.add(region_id)
                _remove(tables, item, rewritten=older is None)
                if older is not None:
                    _remove(older, item, rewritten=True)

    def _new_table(self, tables: _Tables, region_id: int) -> RegionTable:
        table = tables[region_id] = RegionTable(
            region_id,
            self._keep_from.get(region_id, self._keep_others),
            keeps_compacted=self._keeps_compacted,
        )
        return table


def _remove(tables: _Tables, item: Item, *, rewritten: bool) -> None:
    table = tables.get(item.region_id)
    if table is None:
        return
    if item.kind == CLEAN:
        del tables[item.region_id]
    elif item.kind == COMPACT:
        # Rewritten entries may have been replaced since, in files that are now purged.
        table.compact(item.log_index, all_of_them=rewritten)
    elif item.kind == DELETE:
        table.delete(item.key)


def _is_mark(item: Item) -> bool:
    return item.kind == PUT and item.key == _GROUP_KEY and len(item.value) == 1
