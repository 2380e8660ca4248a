"""Find the keys for which a base backup and a log together do not have all data.

A log lacks the SST files that ADD INDEX, imports and restores ingest, unless a restore has copied
them there, and the keys that its task's filter excludes. It has all data of a table only if the
table was created after the base backup. The evidence for missing rows comes from these modules:

    loads             records of a load: DDL jobs, import jobs, and the record of `restore --as-new`
    restored_tables   the restores whose files are in the log, which are no such loads
    point_restores    the definitions that `br restore point` writes
    task_scope        the task's filter
    row_audit         index entries, ID counters, statistics, and deletes of unknown rows
    later_backups     a comparison with the backups after the base
    witnesses         the running cluster
    loss_signs        traces of lost files, which are only a suspicion
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import islice
from pathlib import Path

from msgspec.structs import replace

from bkctl.codec.tso import format_ts
from bkctl.errors import CorruptionError, DamagedBackupError
from bkctl.keys import ALL_KEYS, NO_KEYS, KeySet
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.part_reader import DamagedLogError
from bkctl.pitr.log.schemas import FinishedJob
from bkctl.pitr.replay.evidence.commit_counts import CommitCounts
from bkctl.pitr.replay.evidence.loads import Load
from bkctl.pitr.replay.evidence.point_restores import loader_in
from bkctl.pitr.replay.evidence.row_audit import (
    MOST_INDEXES,
    AuditedTable,
    AuditResult,
    Recent,
    RowAuditor,
)
from bkctl.pitr.replay.evidence.witnesses import Witness
from bkctl.pitr.replay.log_gap import LogGap, describe_index, describe_table
from bkctl.pitr.replay.logged_tables import (
    LogBaseChain,
    LoggedTables,
    LookAhead,
    keys_of_parts,
    shape_of,
)
from bkctl.pitr.replay.lost_commits import LossFinder
from bkctl.pitr.replay.range_passes import RangePasses, Replayed
from bkctl.pitr.replay.table_events import TableShape
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.schema.table_info_header import PUBLIC
from bkctl.tidb.tablecodec import TablePart, table_of
from bkctl.verdict.kinds import Kind


class GapFinder(LossFinder):
    """Finds the rows and indexes that replaying `log` onto a base backup would miss.

    To the commits that a log has lost, it adds the data that never enters a log.

    `log` ends at the time to restore to. `cluster` is the log's running cluster. If the log skips
    damage, so does the finder in the base backup: `unaudited` then has the keys of the tables that
    it could not check.
    """

    def __init__(
        self,
        log: LogWindow,
        base: LogBaseChain,
        cluster: Witness | None = None,
        first_ts: int | None = None,
    ) -> None:
        super().__init__(LookAhead(LoggedTables(log, base), cluster, self._had_rows), first_ts)
        self._cluster, self.unaudited = cluster, NO_KEYS
        self._why_unobserved: dict[tuple[int, int], str] = {}

    @property
    def followed_jobs(self) -> tuple[list[FinishedJob], int]:
        return self._logged.followed_jobs

    def new_keys(self, in_base: KeySet) -> KeySet:
        return self._logged.new_keys(in_base)

    def unallocated_keys(self) -> KeySet:
        return self._logged.unallocated_keys()

    @cached_property
    def counts(self) -> CommitCounts:
        """The counts of commits that the audits use, which `count_ahead` fills."""
        return CommitCounts(self._log.log.index.records)

    def count_ahead(self, passes: RangePasses, keys: KeySet, new: KeySet, folder: Path) -> Replayed:
        """Replay `keys` into `folder`, and count what their audits are likely to need.

        `new` are the keys of the tables that are newer than the base backup.
        """
        rows, entries, of_new = list[TablePart](), list[TablePart](), list[TablePart]()
        for table in self._logged.tables:
            ids = [each.id for each in table.partitions] or [table.id]
            if table.database.is_system or not (keys_of_ids(ids) & keys) or self._has_files(ids):
                continue
            indexes = shape_of(table).complete_indexes[:MOST_INDEXES]
            own = [TablePart(id, index) for id in ids for index in indexes]
            is_empty = not keys_of_ids(ids) - new or self._began_empty(ids, keys)
            if is_empty and self._ahead.window != self._log:  # Its audit looks ahead.
                of_new += *map(TablePart, ids), *own
            elif is_empty or indexes:
                rows += map(TablePart, ids)
                entries += own
        done = passes.run(self._log, keys, keys_of_parts([*rows, *entries]) & keys, folder)
        grown = {
            id for id in self.counts.with_inserts() if keys.has(keys_of_parts([TablePart(id)]).span)
        }
        others = keys_of_parts(each for each in entries if each.table_id in grown) - keys
        passes.run(self._log, others, others)
        self._ahead.run(
            lambda: passes.run(self._ahead.window, keys_of_parts(of_new), keys_of_parts(of_new))
        )
        return done

    def _has_files(self, ids: Iterable[int]) -> bool:
        """Return whether the log has a restore's files for any of these tables or partitions."""
        ingested = self._log.ingested
        return bool(ingested) and any(map(ingested.within, keys_of_ids(ids).ranges))

    def _began_empty(self, ids: Sequence[int], keys: KeySet) -> bool:
        """Return whether `keys` has all rows of `ids`, and only the log has any such rows."""
        rows, log = keys_of_parts(map(TablePart, ids)), self._log
        if rows - keys or not self._ahead.run(
            lambda: any(
                log.log.has_parts(log.start_ts, self._ahead.window.end_ts, each, 1)
                for each in rows.ranges
            )
        ):
            return False
        try:
            return not any(next(self._auditor.base_keys(each), None) for each in ids)
        except (CorruptionError, DamagedBackupError):
            return False  # The audit reports this, if it needs the table.

    def indexes(self) -> Iterator[LogGap]:
        """Yield the indexes that have entries in neither the base backup nor the log."""
        ingested, unsaved = (
            self._logged.ingested_indexes(),
            self._logged.indexes_unfinished_at_base(),
        )
        is_complete = self._ahead.run(lambda: self._ahead.scope.is_complete)
        for table in self._logged.tables:
            shape = shape_of(table)
            for index in shape.index_info or ():
                is_stored = not ((index.is_primary and shape.is_common_handle) or index.is_columnar)
                parts = [TablePart(each, index.id) for each in table.physical_ids]
                keys, is_inferred, kind = keys_of_parts(parts), False, Kind.LOG_GAP
                if index.backfill_state and index.state != PUBLIC:
                    why = "was being added at that time"
                elif not ingested.isdisjoint(parts):
                    why = "was ingested by ADD INDEX after the base backup"
                elif not unsaved.isdisjoint(parts):
                    why = "was being added during the base backup"
                elif is_stored and not is_complete and self._has_writes(table):
                    if not keys - self.passed(keys):
                        continue
                    why = "is not observed by a log backup task with a --filter"
                    if not self._ahead.scope.is_filtered:
                        why += ", which a log without any index entry may have"
                        kind = Kind.LOG_UNOBSERVED
                    is_inferred = True
                else:
                    continue
                gap = LogGap(
                    keys,
                    f"{describe_index(index.name.text, table)} {why}, so the log does not have "
                    "all of its entries (restore --tidb rebuilds indexes)",
                    (table.id, index.id),
                    kind=kind,
                )
                yield from self._unless_salvaged(gap) if is_inferred else [gap]

    def _has_writes(self, table: TableInfo) -> bool:
        log, parts = self._log, map(TablePart, table.physical_ids)
        return any(log.log.has_keys(log.start_ts, log.end_ts, p.prefix, p.end) for p in parts)

    def excluded(self, physical_id: int) -> str:
        """Return the log's own evidence that its task's filter excludes a table, or ""."""
        return self._ahead.run(lambda: self._ahead.scope.excludes(physical_id))

    def unobserved(self, physical_id: int) -> str:
        """Return why the task's filter may have kept a table's writes out of the log, or ""."""
        if (physical_id, self._ahead.window.end_ts) not in self._why_unobserved:
            reason = self._ahead.run(lambda: self._unobserved(physical_id))
            self._why_unobserved[physical_id, self._ahead.window.end_ts] = reason
        return self._why_unobserved[physical_id, self._ahead.window.end_ts]

    def _unobserved(self, physical_id: int) -> str:
        if self._log.start_ts >= self._log.end_ts or self._ahead.scope.is_complete:
            return ""
        owner = self._ahead.events.owner(physical_id)
        if owner is not None and not any(
            shape.row_ids for _, shape in self._ahead.events.shapes(owner)
        ):
            return ""  # a view or a sequence
        rows = keys_of_parts([TablePart(physical_id)])
        reason = self._ahead.scope.excludes(physical_id)
        return reason if reason and rows - self.passed(rows) else ""

    def is_overwritten(self, physical_id: int) -> bool:
        """Return whether ingested rows may have replaced existing rows of a table or partition.

        The evidence is a logged import or restore, a later backup, or the running cluster.
        """
        rows = keys_of_parts([TablePart(physical_id)])
        return any(each.overwrites for each in self.loads(physical_id)) or self._ahead.run(
            lambda: any(each.ts <= self._log.end_ts for each in self._witnessed(rows, ALL_KEYS))
        )

    def audited_with(self, physical_id: int) -> tuple[int, ...]:
        """Return the partition IDs that are checked for ingested rows together with this ID."""
        return self._ahead.run(lambda: self._subject(physical_id, MAX_TS).ids)

    def verdict(
        self,
        physical_id: int,
        known: KeySet,
        wanted: KeySet = ALL_KEYS,
        recent: Recent | None = None,
    ) -> AuditResult:
        """Return the evidence that a table or partition has ingested rows, which the log lacks.

        `known` has the keys that the base backup covers, and the keys of tables created after it.
        `wanted` has the keys that the caller reads. `recent` limits the commits to examine in a
        table that has never been empty.
        """
        return self._ahead.run(lambda: self._verdict(physical_id, known, wanted, recent))

    def _verdict(
        self, physical_id: int, known: KeySet, wanted: KeySet, recent: Recent | None
    ) -> AuditResult:
        if any(each.id == physical_id for each in self._ahead.events.system_tables.values()):
            return AuditResult()
        log, ids = self._log, self.audited_with(physical_id)
        rows = keys_of_parts(map(TablePart, ids))
        loads = [load for each in ids for load in self._ahead.loads.by_id.get(each, ())]
        loads += self._witnessed(rows & known, wanted)
        # Later signs of ingested rows say nothing once a later load explains them.
        last = min(
            [self._ahead.window.end_ts, *(each.ts - 1 for each in loads if each.ts > log.end_ts)]
        )
        verdict = AuditResult()
        try:
            # An audit would only find the rows of the restore.
            if not self._has_files(ids) or any(each.ts <= log.end_ts for each in loads):
                base_rows = None if rows - known else self._auditor.count_base_rows(log, ids)
                verdict = self._auditor.audit(
                    log if base_rows is None else replace(self._ahead.window, end_ts=last),
                    replace(
                        self._subject(physical_id, last),
                        copied_until=max(self._ahead.loads.logged.get(each, 0) for each in ids),
                    ),
                    base_rows,
                    rows & known & wanted if base_rows is None else rows,
                    log.end_ts,
                    recent,
                )
        except DamagedBackupError as e:
            if log.log.salvage is None or isinstance(e, DamagedLogError):
                raise
            self.unaudited |= keys_of_ids(
                {self._ahead.events.owner(physical_id) or physical_id, *ids}
            )
            verdict = AuditResult(proven_until=0)
        if not (loads := [each for each in loads if each.ts <= log.end_ts]):
            return verdict
        overwritten = [each.ts for each in loads if each.overwrites]
        return replace(
            verdict,
            evidence=loads[0].evidence,
            overwritten_until=max([verdict.overwritten_until, *overwritten]),
            proven_until=0 if overwritten else min(verdict.proven_until, *(e.ts for e in loads)),
        )

    def rows(
        self, table: TableInfo, known: KeySet, wanted: KeySet, *, audits: bool = True
    ) -> Iterator[LogGap]:
        """Yield the key ranges of `table` that may have rows missing from base backup and log.

        Only partitions with keys in both `wanted` and `known` are examined. `known` has the keys
        that the base backup covers, and the keys of tables created after it. Only with `audits` are
        the rows themselves read.
        """
        ids = [each.id for each in table.partitions] or [table.id]
        ids = [each for each in ids if keys_of_ids([each]) & wanted & known]
        if not ids or not (shape := shape_of(table)).row_ids:
            return
        name = describe_table(table)
        if shape.mode:
            reason = f"{loader_in(shape.mode)} was still loading {name} at that time"
            yield LogGap(keys_of_ids(table.physical_ids), reason)
            return
        audited: set[int] = set()
        for each in ids:
            keys = keys_of_ids([each])
            if (reason := self.unobserved(each)) and (keys & wanted) - self.passed(keys & wanted):
                reason = f"the log may lack writes to {name}, because {reason}"
                is_proven = self.loads(each) or any(e.is_of_rows for e in self._mismatches(each))
                kind = Kind.LOG_GAP if is_proven else Kind.LOG_UNOBSERVED
                yield from self._unless_salvaged(LogGap(keys, reason, kind=kind))
            elif loads := self.loads(each):
                yield _ingested(table, table.physical_ids, loads[0].loader, loads[0].evidence)
                return
            elif audits and (found := [e for e in self._mismatches(each) if e.is_of_rows]):
                gap = _ingested(table, [each], "", evidence := found[0].evidence(self._log.end_ts))
                if found[0].is_of_deletes:
                    gap = replace(gap, reason=f"{name} has outdated rows: {evidence}")
                yield from self._unless_salvaged(gap)
            elif audits and each not in audited:
                audited.update(group := self.audited_with(each))
                if evidence := self.verdict(each, known, wanted).evidence:
                    yield from self._unless_salvaged(_ingested(table, group, "", evidence))

    @cached_property
    def _auditor(self) -> RowAuditor:
        return RowAuditor(self._base.chain, self._base.values, self.counts)

    def _witnessed(self, rows: KeySet, wanted: KeySet) -> Iterator[Load]:
        """Yield the commits that a later backup or the cluster has, and the log has not."""
        at, cluster = self._log.end_ts, self._cluster
        for keys in (rows & wanted).ranges:
            # A restore's rows can have any commit time before its end.
            restore = self._ahead.loads.restored.by_id.get(table_of(keys.start_key) or 0)
            after_ts = max(self._base.chain.end_ts, restore.times.last if restore else 0)
            if cluster and (times := cluster.unlogged(self._ahead.window, keys, after_ts)):
                evidence = f"{cluster.name} has rows that were committed at {format_ts(times[0])}"
                # Under a filter, such a commit may have replaced others that the log lacks too.
                later = times[0] if self._ahead.scope.is_complete else at
                before = max((ts for ts in times if ts <= at), default=later)
                yield Load(before, evidence, overwrites=True)
            for each in self._compared.mismatches.get(table_of(keys.start_key) or 0, ()):
                if each.is_of_rows and (since := self._since(each)) < MAX_TS:
                    ts = max(since, min(each.difference.last_ts or at, at))
                    yield Load(ts, each.evidence(at), overwrites=True)

    def _subject(self, physical_id: int, last_ts: int) -> AuditedTable:
        """Collect the definitions, ID counter changes and statistics of a table up to `last_ts`.

        The result is the input for checking the table or partition for ingested rows.
        """
        events, owner = self._ahead.events, self._ahead.events.owner(physical_id)
        shapes = [] if owner is None else events.shapes(owner)
        if owner is None or not shapes:
            return AuditedTable((physical_id,), [(0, TableShape(physical_id))])
        if self._ahead.scope.is_filtered:
            shapes = [(ts, replace(shape, index_info=None)) for ts, shape in shapes]
        # Rows that came from another table say nothing about the other partitions.
        ids = tuple(each for each in shapes[-1][1].row_ids if each not in self._logged.exchanged_in)
        if physical_id not in ids:
            return AuditedTable((physical_id,), shapes)
        is_created = any(
            each.job.creates_tables for each in self._logged.jobs_by_table.get(owner, ())
        )
        # A table that appears without being created was a partition, or was recovered.
        if (shapes[0][0] and not is_created) or any(s.row_ids != ids for _, s in shapes):
            return AuditedTable(ids, shapes)
        jobs = self._logged.jobs_by_table.get(owner, ())
        allocations = (
            each
            for each in events.allocations(owner)
            if each.ts <= last_ts
            and not any(j.job.start_ts <= each.ts <= j.commit_ts for j in jobs)
        )
        return AuditedTable(
            ids,
            shapes,
            next(allocations, None),
            lambda: [each for each in events.statistics(owner) if each.ts <= last_ts],
        )

    def _had_rows(self, physical_id: int, ts: int) -> bool:
        """Return whether the base backup is older than `ts`, and has rows of a table."""
        return self._base.chain.end_ts < ts and any(islice(self._auditor.base_keys(physical_id), 1))


def _ingested(table: TableInfo, ids: Iterable[int], loader: str, evidence: str) -> LogGap:
    name = describe_table(table)
    reason = f"{name} has rows that are in neither the base backup nor the log: {evidence}"
    if loader:
        reason = (
            f"{loader} loaded {name} after the base backup, and the log does not have ingested rows"
        )
    return LogGap(keys_of_ids({table.id, *ids}), reason)
