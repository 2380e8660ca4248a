"""Decides how each table is loaded, so that subscribers get its rows and no store is harmed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct

from bkctl.codec.text.size import format_size
from bkctl.keys import KeyRange, KeySet
from bkctl.restore.cluster.checks.ingest_hazards import Hazard, refuse_ingestion
from bkctl.restore.cluster.checks.subscribers import (
    ALL_TABLES,
    LogTask,
    Subscriber,
    Subscribers,
    describe_bypass,
)
from bkctl.restore.tidb.loading.log_copies import LogCopies
from bkctl.restore.tidb.objects.backed_up_tables import BackedUpTables, physical_ids
from bkctl.restore.tidb.objects.create_tables import NewTables
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.progress import Stage, TableProgress
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.tablecodec import TablePart
from bkctl.user_data import private
from bkctl.verdict.decision import Verdict
from bkctl.verdict.kinds import Overrule
from bkctl.verdict.notice import Notify, routine

MOST_BYTES = 4 << 30
"""The size of keys and values up to which `--overrule` does not replace transactions."""

_MOST_NAMES = 5


class LoadMethods(Struct, frozen=True):
    """Chooses between ingestion and transactions for each table, and stores that in `records`."""

    subscribers: Subscribers
    tables: NewTables
    records: Mapping[TableName, TableProgress]
    general: Sequence[Hazard]
    """The hazards of ingesting any table: the TiKV release, and subscribers that are unknown."""
    log: LogCopies

    def choose(
        self, source: BackedUpTables, verdict: Verdict, tell: Notify, *, is_dry_run: bool
    ) -> None:
        """Choose between SST ingestion and transactions for each table that is not loaded yet.

        A table gets transactions if its ingestion has a hazard. A log backup task is none if its
        storage gets the files. If the hazards are overruled, only the smallest tables get
        transactions, up to `MOST_BYTES` in total, and those whose rename a changefeed could not
        follow. Raise UsageError if a table must be ingested despite a hazard.
        """
        new = [e for e in self.tables.with_rows if self.records[e.new_name].stage is Stage.NEW]
        is_wanted = any(
            all(e.kind is Overrule.LOG_TASK or verdict.allows(e.kind) for e in self._hazards(each))
            for each in new
        )
        self.log.find(self.subscribers.tasks, tell, is_wanted=is_wanted, is_dry_run=is_dry_run)
        for each in new:
            self.records[each.new_name].log_task = self.log.task_id
        if not (self.subscribers.tasks or self.subscribers.feeds or self.general):
            return
        sizes, counted, total = source.file_sizes(), set[str](), 0
        slow = list[Hazard]()

        def priority(each: ChosenTable) -> tuple[bool, int]:
            name = each.new_name
            return not self.subscribers.of_new_table(name), sum(sizes[name].values())

        for each in sorted(self.tables.with_rows, key=priority):
            name, record, hazards = each.new_name, self.records[each.new_name], self._hazards(each)
            if hazards:
                total += sum(size for file, size in sizes[name].items() if file not in counted)
                counted.update(sizes[name])
            if record.stage is Stage.NEW:
                self._choose_for_new(each, source)
            if total > MOST_BYTES and record.stage < Stage.LOADED and not record.is_in_place:
                record.is_logged &= any(not verdict.allows(one.kind) for one in hazards)
                slow += hazards if record.is_logged else ()
        for record in self.records.values():
            if record.is_logged:
                record.log_task = ""
        self._check_ingested(verdict)
        if slow:
            options = " ".join(dict.fromkeys(f"--overrule {each.kind.value}" for each in slow))
            tell(
                routine(
                    f"up to {format_size(total)} are written as transactions, because "
                    f"{'; '.join(dict.fromkeys(each.harm for each in slow))}. Ingestion is faster; "
                    f"to accept that harm, run the command with {options}"
                )
            )

    def _choose_for_new(self, each: ChosenTable, source: BackedUpTables) -> None:
        name, record = each.new_name, self.records[each.new_name]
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
            record.is_logged = bool(self._hazards(each)) and not is_unsafe

    def _hazards(self, each: ChosenTable) -> list[Hazard]:
        return [*map(Hazard.of, self._missing(each)), *self.general]

    def _missing(self, each: ChosenTable) -> list[Subscriber]:
        """Return the subscribers that would not get a table's ingested rows."""
        found, own = self.subscribers.of_new_table(each.new_name), self.records[each.new_name]
        return [e for e in found if not (isinstance(e, LogTask) and e.id == own.log_task)]

    def _check_ingested(self, verdict: Verdict) -> None:
        """Raise UsageError unless the hazards of each table that is ingested are overruled."""
        new, begun, loaded = list[ChosenTable](), list[ChosenTable](), list[ChosenTable]()
        for each in self.tables.with_rows:
            record = self.records[each.new_name]
            if not record.is_logged and self._hazards(each):
                {Stage.NEW: new, Stage.CREATED: begun}.get(record.stage, loaded).append(each)
        damaged = (
            "Transactions could stop a changefeed, because damaged rows may violate a unique "
            "index. Use --rename with a name that no changefeed replicates, or use bkctl export"
        )
        names = ", ".join(quoted(*self.tables.temporary_name(each)) for each in begun)
        again = (
            "An earlier run has begun that. If the cause can pass, try again later. Otherwise, "
            f"discard that run's unfinished tables with DROP TABLE {private(names)}, and repeat "
            "this command with --resume"
        )
        for tables, advice in ((new, damaged), (begun, again), (loaded, "")):
            # A refusal cannot undo a finished ingestion.
            found = (
                e for one in tables for e in self._hazards(one) if advice or verdict.allows(e.kind)
            )
            refuse_ingestion(found, verdict, _names(tables), advice)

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

    def bypasses_subscriber(self) -> bool:
        """Return whether a log backup task or a changefeed covers a table that is ingested.

        A task with a filter counts if it observed the table that is restored under its old name.
        """
        same = (each.table for each in self.tables.remaining if each.new_name == each.old_name)
        rows = (TablePart(own) for table in same for own in physical_ids(table))
        old = KeySet.of(KeyRange(each.prefix, each.end) for each in rows)
        return any(ALL_TABLES - e.keys and e.keys & old for e in self.subscribers.tasks) or any(
            self._missing(each)
            for each in self.tables.remaining
            if each.has_rows
            and not (each.table.temp_table_type or self.records[each.new_name].is_logged)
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
            elif missed := [each for each in ingested if task in self._missing(each)]:
                yield describe_bypass(task, f"the rows of {_names(missed)}")
        for feed in self.subscribers.feeds:
            if own := [each for each in ingested if feed.takes(each.new_name)]:
                yield describe_bypass(feed, f"the rows of {_names(own)}")

    def written_for(self, each: ChosenTable) -> tuple[str, ...]:
        """Return the subscribers and the TiKV for which a table is loaded in transactions."""
        if not self.records[each.new_name].is_logged:
            return ()
        return tuple(one.label for one in self._hazards(each))

    def copied_to(self, each: ChosenTable) -> str:
        """Return the log backup task whose storage gets a table's ingested files, or ""."""
        own = self.records[each.new_name].log_task
        return next((task.label for task in self.subscribers.tasks if task.id == own), "")


def _names(tables: list[ChosenTable]) -> str:
    more = len(tables) - _MOST_NAMES
    names = ", ".join(each.display_name for each in tables[:_MOST_NAMES])
    return f"{names} and {more:,} more" if more > 0 else names
