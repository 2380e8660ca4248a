"""Decides how each table is loaded, so that subscribers get its rows and no store is harmed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from msgspec import Struct

from bkctl.restore.cluster.subscribers import ALL_TABLES, Subscribers, describe_bypass
from bkctl.restore.tidb.backed_up_tables import BackedUpTables
from bkctl.restore.tidb.create_tables import NewTables
from bkctl.restore.tidb.progress import Stage, TableProgress
from bkctl.restore.tidb.select_tables import ChosenTable
from bkctl.tidb.rewrite.rename_rules import TableName

MOST_BYTES = 4 << 30
"""The size of keys and values up to which the tables of one restore are written as transactions."""

_MOST_NAMES = 5


class LoadMethods(Struct, frozen=True):
    """Chooses between ingestion and transactions for each table, and stores that in `records`."""

    subscribers: Subscribers
    tables: NewTables
    records: Mapping[TableName, TableProgress]
    unsafe_version: str
    """The version of a store that ingestion can corrupt, or an empty string."""

    def choose(self, source: BackedUpTables) -> None:
        """Choose between SST ingestion and transactions for each table that is not created yet.

        Tables that a log backup or changefeed captures get transactions, smallest first, up to
        `MOST_BYTES` in total. So does a table whose rename a changefeed could not follow. Where
        ingestion is unsafe, the other tables get the rest of that size.
        """
        if not (self.subscribers.tasks or self.subscribers.feeds or self.unsafe_version):
            return
        sizes, counted, total = source.file_sizes(), set[str](), 0

        def priority(each: ChosenTable) -> tuple[bool, int]:
            name = each.new_name
            return not self.subscribers.of_new_table(name), sum(sizes[name].values())

        for each in sorted(self.tables.with_rows, key=priority):
            name, record = each.new_name, self.records[each.new_name]
            if is_wanted := bool(self.subscribers.of_new_table(name) or self.unsafe_version):
                total += sum(size for file, size in sizes[name].items() if file not in counted)
                counted.update(sizes[name])
            if record.stage is not Stage.NEW:
                continue
            feed = self.obstacle_to_rename(each)
            # Two rows with one unique value would stop the changefeed in its downstream.
            is_unsafe = self.is_replicated(each) and source.may_have_duplicates(each)
            if feed and is_unsafe:
                self.tables.left_out[name] = (
                    f"its damaged rows may violate a unique index, which would stop {feed}; use "
                    "--rename with a name that it does not replicate, or use bkctl export"
                )
            elif feed:
                # Ingestion would silently overwrite the application's concurrent writes.
                record.is_in_place = record.is_logged = True
                self.tables.in_place.add(name)
            else:
                record.is_logged = is_wanted and total <= MOST_BYTES and not is_unsafe

    def is_replicated(self, each: ChosenTable) -> bool:
        """Return whether a TiCDC changefeed replicates a table."""
        return any(feed.takes(each.new_name) for feed in self.subscribers.feeds)

    def obstacle_to_rename(self, each: ChosenTable) -> str:
        """Return the label of a changefeed that cannot handle the table's final rename, or ""."""
        old, new = self.tables.temporary_name(each), each.new_name
        feeds = self.subscribers.feeds if old != new else ()
        return next((feed.label for feed in feeds if not feed.follows_rename(old, new)), "")

    def early_warnings(self) -> Iterator[str]:
        """Yield the warnings that the user needs before any row is written."""
        for feed in self.subscribers.feeds:
            logged = (e for e in self.tables.with_rows if self.records[e.new_name].is_logged)
            if feed.may_skip_ddl and (taken := [e for e in logged if feed.takes(e.new_name)]):
                yield (
                    f"{feed.label} may have event filters. If it has ignored a DROP TABLE, its "
                    f"downstream still has newer rows of {_names(taken)}, which this restore "
                    "overwrites. To keep them, stop the restore, and copy them from there first"
                )
        if own := [e for e in self.tables.with_rows if e.new_name in self.tables.in_place]:
            yield (
                "a TiCDC changefeed would not follow a RENAME TABLE, so these tables have their "
                f"final names while they are loaded: {_names(own)}. Keep the application away from "
                "them until the restore has finished"
            )

    def gap_warnings(self) -> Iterator[str]:
        """Yield a warning for each log backup task or changefeed that misses restored rows."""
        tables = [e for e in self.tables.remaining if e.has_rows and not e.table.temp_table_type]
        ingested = [each for each in tables if not self.records[each.new_name].is_logged]
        for task in self.subscribers.tasks:
            if tables and ALL_TABLES - task.keys:
                yield (
                    f"{task.label} has a filter, so it observes no table that is created later. To "
                    f"log {_names(tables)}, start a new task afterwards, and take a full backup"
                )
            elif ingested:
                yield describe_bypass(task, f"the rows of {_names(ingested)}")
        for feed in self.subscribers.feeds:
            if own := [each for each in ingested if feed.takes(each.new_name)]:
                yield describe_bypass(feed, f"the rows of {_names(own)}")

    def written_for(self, each: ChosenTable) -> tuple[str, ...]:
        """Return the subscribers, or else the TiKV, for which a table is loaded in transactions."""
        if not self.records[each.new_name].is_logged:
            return ()
        labels = tuple(one.label for one in self.subscribers.of_new_table(each.new_name))
        if labels or not self.unsafe_version:
            return labels
        return (f"TiKV {self.unsafe_version}, which cannot safely ingest files",)


def _names(tables: list[ChosenTable]) -> str:
    more = len(tables) - _MOST_NAMES
    names = ", ".join(each.display_name for each in tables[:_MOST_NAMES])
    return f"{names} and {more:,} more" if more > 0 else names
