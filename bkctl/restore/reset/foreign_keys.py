"""Finds the foreign keys that the changes of `--as-new` may violate.

A key holds if the backup had it, and both of its tables are reset. Otherwise only SQL can tell.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from msgspec import Struct

from bkctl.repository.read.pair_batches import PairBatch
from bkctl.restore.reset.differences import span_of
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.schema.repair_statements import orphans_query
from bkctl.tidb.schema.table_info import ForeignKey, Name, read_foreign_keys, read_model
from bkctl.tidb.tablecodec import TablePart


class Link(Struct, frozen=True):
    """One end of a foreign key, whose values are in `keys`. `query` counts its orphans."""

    keys: TablePart
    is_parent: bool
    query: str


def find_links(
    current: Collection[TableInfo], reset: Collection[int], whole: Mapping[int, TableInfo]
) -> Iterator[Link]:
    """Yield the ends of the `current` tables' foreign keys at which a change can make orphans.

    `reset` has the IDs of the tables that are written to. `whole` has the backup's definitions of
    those that are reset entirely.
    """
    by_name = {(each.database.name.lower(), each.name.lower()): each for each in current}
    for child in current:
        for key in _enforced_keys(child):
            database = key.database.text or child.database.name
            if (parent := by_name.get((database.lower(), key.table.text.lower()))) is None:
                continue
            old_keys = _enforced_keys(whole[child.id]) if child.id in whole else ()
            if parent.id in whole and any(e.name.folded == key.name.folded for e in old_keys):
                continue
            query = orphans_query(key, (child.database.name, child.name), (database, parent.name))
            if child.id in reset:
                yield Link(_keys_with(child, key.cols or ()), False, query)
            if parent.id in reset:
                yield Link(_keys_with(parent, key.ref_cols or ()), True, query)


def _enforced_keys(table: TableInfo) -> list[ForeignKey]:
    keys = read_foreign_keys(table) if b'"ref_table"' in table.stored else ()
    return [each for each in keys if each.is_enforced]


def _keys_with(table: TableInfo, columns: Sequence[Name]) -> TablePart:
    """Return an index that has the whole values of `columns` for every row, or else the rows."""
    stored, wanted = {each.id for each in table.indexes}, {each.folded for each in columns}
    model = read_model(table.document, table.full_name)
    for index in model.indexes:
        has_all = wanted <= {each.name.folded for each in index.columns if each.length == -1}
        is_rows = index.is_primary and model.is_clustered
        if has_all and index.id in stored and not (index.condition or is_rows):
            return TablePart(table.id, index.id)
    return TablePart(table.id)


class OrphanWatch:
    """Collects the `queries` of the foreign keys whose children are written or parents deleted."""

    def __init__(self, links: Iterable[Link]) -> None:
        self._links = list(links)
        self.queries: list[str] = []

    def add(self, changes: PairBatch) -> None:
        """Examine a non-empty batch of changes."""
        for link in self._links:
            is_deleted = changes.is_deleted[span_of(link.keys, changes)]
            if (is_deleted == link.is_parent).any() and link.query not in self.queries:
                self.queries.append(link.query)
