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

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from itertools import islice
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.tso import compose, format_ts
from bkctl.errors import CorruptionError, DamagedBackupError, UsageError
from bkctl.keys import ALL_KEYS, NO_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.part_reader import DamagedLogError
from bkctl.pitr.log.schemas import FinishedJob, base_records, finished_jobs, ids_created_after
from bkctl.pitr.replay.comparing.comparison_record import parts_of
from bkctl.pitr.replay.comparing.cross_check import CrossCheck
from bkctl.pitr.replay.comparing.later_backups import LaterBackups
from bkctl.pitr.replay.comparing.mismatches import Mismatch
from bkctl.pitr.replay.evidence.commit_counts import CommitCounts
from bkctl.pitr.replay.evidence.loads import Load, RecordedLoads
from bkctl.pitr.replay.evidence.loss_signs import LossSign, SignFinder, settings_ids
from bkctl.pitr.replay.evidence.missing_stores import BaseStores, missing_store
from bkctl.pitr.replay.evidence.point_restores import loader_in
from bkctl.pitr.replay.evidence.row_audit import (
    MOST_INDEXES,
    AuditedTable,
    AuditResult,
    Recent,
    RowAuditor,
)
from bkctl.pitr.replay.evidence.task_scope import TaskScope
from bkctl.pitr.replay.evidence.witnesses import Witness
from bkctl.pitr.replay.range_passes import RangePasses, Replayed
from bkctl.pitr.replay.restored_tables import RestoredTables
from bkctl.pitr.replay.table_events import TableEvents, Tables, TableShape, decode_json
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.value_cursor import ChainValues
from bkctl.storage.base import Storage
from bkctl.tidb.schema.ddl_jobs import EXCHANGE_PARTITION
from bkctl.tidb.schema.identifiers import quoted
from bkctl.tidb.schema.ingest_record import TEMPORARY_SUFFIX
from bkctl.tidb.schema.meta_reader import ALL_TABLES, Needed, Records, TableInfo
from bkctl.tidb.schema.table_info_header import PUBLIC, read_head
from bkctl.tidb.tablecodec import (
    MAX_TABLE_ID,
    META_KEYS,
    SCHEMAS,
    SCHEMAS_END,
    TablePart,
    split_hash_key,
    string_key,
    table_of,
    table_prefix,
)
from bkctl.user_data import private
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice

_NEXT_ID = string_key(b"NextGlobalID")
# Some system tables have fixed IDs from here on.
_RESERVED_ID = MAX_TABLE_ID - 1001
_INDEX_BEING_FILLED = re.compile(rb'"backfill_state":[1-9]')
# A load often shows only in later writes, such as the accident after the selected time.
_LOOK_AHEAD = compose(24 * 3_600_000, 0)
# A table without writes this close to a suspected loss says nothing about it.
_NEAR = compose(600_000, 0)
_SYSTEM = Needed(database=lambda each: each.is_system)


class LogGap(Struct, frozen=True):
    """Keys that a base backup and a log cannot, or may not, restore to the selected time.

    If they are the entries of an index, `index` has the IDs of its table and of the index.
    `is_inferred` means that a corrupt log file could cause the same signs.
    """

    keys: KeySet
    reason: str
    index: tuple[int, int] | None = None
    is_inferred: bool = False
    kind: Kind = Kind.LOG_GAP

    @property
    def notice(self) -> Notice:
        """The fact for the verdict."""
        return Notice(self.kind, {"reason": self.reason}, self.keys)


class LogBaseChain(Struct, frozen=True, dict=True):
    """The backup chain onto which a log is replayed, and its repository.

    `tables` returns the table definitions at a time after the chain's end. `br_tables` has the
    definitions in backupmeta if br took the backup. `with_schemas` is read for the meta keys, if
    those of `chain` may be corrupt.
    """

    storage: Storage
    chain: ChainReader
    values: ChainValues
    tables: Tables
    br_tables: Sequence[TableInfo] = ()
    with_schemas: ChainReader | None = None

    def records(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the chain's meta keys in `[start, end)`."""
        return self._records(start, end)

    @cached_property
    def _records(self) -> Records:
        return base_records(self.with_schemas or self.chain)


class GapFinder:
    """Finds the rows and indexes that replaying `log` onto a base backup would miss.

    `log` ends at the time to restore to. `cluster` is the log's running cluster. `warnings` names
    evidence that was unreadable. If the log skips damage, so does the finder in the base backup:
    `unaudited` then has the keys of the tables that it could not check. A history also reads
    the versions from `first_ts` on.
    """

    def __init__(
        self,
        log: LogWindow,
        base: LogBaseChain,
        cluster: Witness | None = None,
        first_ts: int | None = None,
    ) -> None:
        self._log, self._base, self._br_tables = log, base, base.br_tables
        self._cluster, self.unaudited = cluster, NO_KEYS
        self.warnings: list[str] = []
        self._later = LaterBackups(base.storage, base.chain, log, self.warnings.append, first_ts)
        self._passes: RangePasses | None = None
        self._expected = self._pending = self._stated = self._empty = NO_KEYS
        self._finders: dict[int, GapFinder] = {}
        self._signs: dict[int, SignFinder] = {}
        self._judged: dict[Mismatch, bool] = {}
        self._doubted_after = MAX_TS
        self._look_until(max(log.end_ts, min(log.log.range.end_ts, log.end_ts + _LOOK_AHEAD)))

    @property
    def has_later_backups(self) -> bool:
        return bool(self._later.backups)

    def expect(self, keys: KeySet, tables: Iterable[int], passes: RangePasses | None) -> None:
        """Announce that `keys` are read, so that they are compared with later backups on demand.

        `tables` has the IDs of the tables and partitions among them. The other keys have no data
        that is used, so they pass with the rest.
        """
        if not self._later.backups or not (keys := keys - self._expected):
            return
        own = keys & parts_of((0, *tables))
        self._passes, self._expected = passes, self._expected | keys
        self._pending, self._empty = self._pending | own, self._empty | (keys - own)
        system = (id for e in self._events.system_tables.values() for id in e.physical_ids)
        self._stated |= own - META_KEYS - keys_of_ids(system)

    def check_unread(self, keys: KeySet, passes: RangePasses | None) -> list[Notice]:
        """Check the rows `keys` of tables that are not read, as far as that costs little.

        Return a suspicion about the other tables, unless a recorded comparison has checked them.
        """
        self._compared.check(keys, passes, is_unread=True)
        reason = (
            "the log may lack a part of the transaction in large tables, which have not been "
            "compared with a later backup; run bkctl verify --log first"
        )
        large = keys & self._later.too_large
        return [Notice(Kind.LOG_UNOBSERVED, {"reason": reason}, large)] if large else []

    @property
    def _compared(self) -> LaterBackups:
        if self._pending:
            self._later.check(self._pending, self._passes)
            self._pending = NO_KEYS
        return self._later

    @property
    def cross_check(self) -> CrossCheck:
        """How far later backups have proven the keys that were compared so far."""
        if self._doubted_after < MAX_TS:
            return CrossCheck(unchecked_after=self._doubted_after)
        return self._later.cross_check(self._stated)

    def unproven(self, keys: KeySet) -> list[Notice]:
        """Return what speaks against those of the expected `keys` that no later backup proves.

        A flush has the commits of all tables, so a loss in one may extend to the others.
        """
        later, found = self._compared, list[Notice]()
        for after_ts, own in later.exposed(keys).items():
            if not (losses := [each for each in self._losses() if each.end_ts > after_ts]):
                continue
            # The log cannot show that a key stayed unchanged if it lacks commits of that time.
            times = later.first_ts, self._log.end_ts + _NEAR
            if not any(each.may_span(*times) for each in losses):
                own = (own - later.passed) | later.written_again(own)
            if own:
                self._doubted_after = min(self._doubted_after, after_ts)
                found.append(Notice(Kind.LOG_UNOBSERVED, {"reason": self._spread(losses[0])}, own))
        for name, own in later.unread(keys):
            reason = f"the log may lack changes: it was not compared with the later backup {name}"
            found.append(Notice(Kind.LOG_INCOMPLETE, {"reason": reason}, own))
        return found

    def _spread(self, loss: Mismatch) -> str:
        return (
            f"the log lacks changes to {self._describe(loss.difference.table_id)} between the "
            f"backups {loss.base} and {loss.later}, so it may also lack changes to the selected "
            "rows that no backup can show. Run bkctl verify --log for details"
        )

    def _describe(self, physical_id: int) -> str:
        names = (describe_table(e) for e in self._tables if physical_id in e.physical_ids)
        return next(names, f"the table with the ID {physical_id}")

    def _losses(self) -> list[Mismatch]:
        """Return the differences in any tables that show lost commits."""
        own = (each for found in self._later.mismatches.values() for each in found)
        for each in (*own, *self._surveyed):
            if each not in self._judged:
                self._judged[each] = self._looking_ahead(partial(self._is_loss, each))
        return [each for each, is_loss in self._judged.items() if is_loss]

    @cached_property
    def _surveyed(self) -> list[Mismatch]:
        """The differences in the smallest tables, and the recorded ones in all others."""
        base, log = self._base, self._log
        jobs, until = self.followed_jobs
        ids = {id for each in self._tables for id in each.physical_ids}
        ids |= {id for each in jobs for id in each.job.resulting_ids}
        keys, in_base = parts_of(ids - {0}), base.chain.coverage.complete_keys
        if keys - in_base:
            new = ids_created_after(base.with_schemas or base.chain, log.log, log.work_dir, until)
            keys &= in_base | keys_of_ids(new)
        return self._later.survey(keys, self._passes)

    def _is_loss(self, mismatch: Mismatch) -> bool:
        """Return whether neither ingested files nor the task's filter explain a difference."""
        own = mismatch.difference
        loads = self._finder_until(mismatch)._loads.by_id.get(own.table_id, [])
        loads = [each for each in loads if each.ts <= mismatch.end_ts]
        if own.is_meta:
            return not loads and mismatch.since([]) < MAX_TS
        has_deletes = own.extra_ts and not any(each.overwrites for each in loads)
        if not (has_deletes or (own.lost_ts and not loads)):
            return False
        if own.index_id:
            return TablePart(own.table_id, own.index_id) in self._logged_indexes
        return not self._scope.excludes(own.table_id)

    @cached_property
    def _logged_indexes(self) -> set[TablePart]:
        """The indexes that were complete at the selected time, without any ingested entries."""
        if not self._scope.is_complete:
            return set()
        own = ((id, e.id) for t in self._tables for id in t.physical_ids for e in t.indexes)
        unlogged = self._ingested_indexes() | self._indexes_unfinished_at_base()
        return {TablePart(*each) for each in own} - unlogged

    def signs(
        self, keys: KeySet, *, in_rows: bool, expect: Callable[[], None] = lambda: None
    ) -> list[Notice]:
        """Return the suspicions that the log lacks changes to `keys`, which no backup has refuted.

        With `in_rows`, their own records are searched too, besides those of TiDB. `expect` is
        called if there is a sign, and may announce `keys`.
        """
        found, keys = list[Notice](), keys - META_KEYS
        if rest := keys - self.passed(keys):
            found += *self._lost_files(rest, in_rows, expect), *self._suspected_differences(rest)
        return found or self._hidden_losses(keys, in_rows)

    def _hidden_losses(self, compared: KeySet, in_rows: bool) -> list[Notice]:
        """Return a sign that no outage can cause, for keys that a backup has after a new write."""
        for after_ts, own in self._later.exposed(compared).items():
            if keys := self._later.written_again(own):
                finder = self._sign_finder(max(after_ts, self._log.start_ts))
                if sign := finder.first_of_lost_records(keys if in_rows else NO_KEYS):
                    self._doubted_after = min(self._doubted_after, after_ts)
                    return [Notice(Kind.LOG_SIGN, {"sign": sign}, keys)]
        return []

    def _suspected_differences(self, keys: KeySet) -> Iterator[Notice]:
        for each in self._compared.suspected:
            own = each.difference
            if each.since([]) > self._log.end_ts or not (own.is_meta or each.keys & keys):
                continue
            for table in (e for e in self._tables if own.table_id in e.physical_ids):
                reason = (
                    f"the log may lack deletes or DDL of {describe_table(table)}: it differs from "
                    f"the later backup {each.later}, which may itself be incomplete"
                )
                affected = keys_of_ids(table.physical_ids) if own.is_meta else each.keys
                if affected := (affected & keys) - self._later.passed:
                    yield Notice(Kind.LOG_UNOBSERVED, {"reason": reason}, affected)

    def _lost_files(self, keys: KeySet, in_rows: bool, expect: Callable[[], None]) -> list[Notice]:
        searched, start_ts = keys if in_rows else NO_KEYS, self._log.start_ts
        if not (sign := self._sign(searched, start_ts)):
            return []
        expect()
        # An undo reads up to the checkpoint, so a backup can check only the earlier part.
        if (checked := self._checked_through(keys)) > start_ts:
            sign = self._sign(searched, checked)
        return [Notice(Kind.LOG_SIGN, {"sign": sign}, keys - self.passed(keys))] if sign else []

    def _sign(self, keys: KeySet, after_ts: int) -> LossSign | None:
        store = self._missing_store if after_ts < self._log.end_ts else None
        return store or self._sign_finder(after_ts).first(keys)

    def _sign_finder(self, after_ts: int) -> SignFinder:
        if after_ts not in self._signs:
            self._signs[after_ts] = SignFinder(
                replace(self._log, start_ts=after_ts),
                lambda: settings_ids(self._base.tables(_SYSTEM)),
            )
        return self._signs[after_ts]

    @cached_property
    def _missing_store(self) -> LossSign | None:
        base = self._base.chain.chain.backups[-1]
        sequences = base.report.store_sequences if base.report else ()
        stores = BaseStores(base.backup_dir, base.meta.end_version, sequences)
        return missing_store(self._log.log, stores)

    def _checked_through(self, keys: KeySet) -> int:
        """Return the time up to which later backups have checked the expected `keys`."""
        if not keys - self.passed(keys):
            return self._log.end_ts
        # br backs up only some system tables, so the others count as checked with the user's.
        return max(map(self._later.compared_through, (self._stated, keys)))

    def passed(self, keys: KeySet) -> KeySet:
        """Return those of `keys` that equal a backup from the selected time or later."""
        passed = self._compared.passed
        return (keys & passed) | (keys & self._empty) if passed else NO_KEYS

    def difference(self, physical_id: int) -> Iterator[LogGap]:
        """Yield a gap if a later backup shows that the log lacks a table's transactions."""
        found = (each for each in self._mismatches(physical_id) if not each.difference.index_id)
        for each in found:
            # The rows of a recorded load are not transactions.
            if not (each.is_of_rows and self.loads(physical_id)) or each.difference.extra_ts:
                name = self._describe(physical_id)
                reason = f"the log lacks changes to {name}: {each.evidence(self._log.end_ts)}"
                yield LogGap(keys_of_ids([physical_id]), reason)
                return

    def differing_metadata(
        self, select: Callable[[Sequence[TableInfo]], KeySet]
    ) -> Iterator[LogGap]:
        """Yield the selected tables whose indexes or definitions differ from a later backup.

        `select` returns the selected keys of some tables, which the replay may not have.
        """
        later, at = self._compared, self._log.end_ts
        found = [e for id in list(later.mismatches) for e in self._mismatches(id)]
        if not (found := [each for each in found if not each.is_of_rows]):
            return
        theirs = list(later.tables(each for each in found if each.difference.is_meta))
        selected = select([*self._tables, *theirs]) if theirs else ALL_KEYS
        tables = {id: e for e in (*theirs, *self._tables) for id in e.physical_ids}
        for each in found:
            own, evidence = each.difference, each.evidence(at)
            table = tables.get(own.table_id)
            if not own.table_id:
                gap = LogGap(each.keys, f"the log lacks changes to TiDB's metadata: {evidence}")
            elif table is None:
                continue
            elif own.is_meta:
                reason = f"the log lacks changes to {describe_table(table)}: {evidence}"
                gap = LogGap(keys_of_ids(table.physical_ids) & selected, reason)
            elif name := next((e.name for e in table.indexes if e.id == own.index_id), ""):
                gap = LogGap(
                    _keys_of(TablePart(id, own.index_id) for id in table.physical_ids),
                    f"the log lacks entries of {_describe_index(name, table)}: {evidence}",
                    (table.id, own.index_id),
                )
            else:
                continue
            if gap.keys:
                yield from self._unless_salvaged(gap)

    def _mismatches(self, physical_id: int) -> list[Mismatch]:
        """Return the differences from later backups that concern the selected time."""
        found, at = self._compared.mismatches.get(physical_id, ()), self._log.end_ts
        return [each for each in found if self._looking_ahead(partial(self._since, each)) <= at]

    def _finder_until(self, mismatch: Mismatch) -> GapFinder:
        """Return a finder that sees the records of loads up to the later backup of `mismatch`."""
        end_ts = min(mismatch.end_ts, self._log.log.range.end_ts)
        if not self._log.end_ts < self._ahead.end_ts < end_ts:
            return self
        if end_ts not in self._finders:
            self._finders[end_ts] = GapFinder(replace(self._ahead, end_ts=end_ts), self._base)
        return self._finders[end_ts]

    def _since(self, mismatch: Mismatch) -> int:
        own, finder = mismatch.difference, self._finder_until(mismatch)
        since = mismatch.since([] if own.is_meta else finder._loads.by_id.get(own.table_id, []))
        # Under a filter, a commit may have replaced others that the log lacks too.
        return since if since == MAX_TS or self._scope.is_complete else min(since, self._log.end_ts)

    @cached_property
    def _tables(self) -> list[TableInfo]:
        return [table for table in self._base.tables(ALL_TABLES) if not table.problem]

    @property
    def _jobs(self) -> list[FinishedJob]:
        return self.followed_jobs[0]

    @cached_property
    def followed_jobs(self) -> tuple[list[FinishedJob], int]:
        """The DDL jobs that finished after the base backup, oldest first, and up to which time.

        A job takes effect before it finishes, so those that are open at the selected time are
        followed to their end.
        """
        log, end_ts = self._log, self._log.log.range.end_ts
        until = min(end_ts, log.end_ts + _LOOK_AHEAD)
        jobs = new = finished_jobs(log.log, log.start_ts, until, log.work_dir)
        awaited = self._last_ddl_steps() if until < end_ts else {}
        while until < end_ts:
            for each in new:
                for id in (each.job.table_id, *each.job.resulting_ids):
                    if awaited.get(id, MAX_TS) <= each.commit_ts:
                        del awaited[id]
            if not awaited:
                break
            after, until = until, min(end_ts, until + _LOOK_AHEAD)
            jobs = jobs + (new := finished_jobs(log.log, after, until, log.work_dir))
        return jobs, until

    def _last_ddl_steps(self) -> dict[int, int]:
        """Return, by table ID, when a job that has to finish last changed the definition."""
        # A restore's table can be older than the base backup, and shows only when it is renamed.
        steps = {each.id: 0 for each in self._tables if TEMPORARY_SUFFIX.search(each.name)}
        for version in self._log.newest(SCHEMAS, SCHEMAS_END):
            kind, _, id = split_hash_key(version.key)[1].partition(b":")
            if kind == b"Table" and id.isdigit() and version.value is not None:
                steps[int(id)] = version.commit_ts
        return steps

    @cached_property
    def counts(self) -> CommitCounts:
        """The counts of commits that the audits use, which `count_ahead` fills."""
        return CommitCounts(self._log.log.index.records)

    def count_ahead(self, passes: RangePasses, keys: KeySet, new: KeySet, folder: Path) -> Replayed:
        """Replay `keys` into `folder`, and count what their audits are likely to need.

        `new` are the keys of the tables that are newer than the base backup.
        """
        rows, entries, of_new = list[TablePart](), list[TablePart](), list[TablePart]()
        for table in self._tables:
            ids = [each.id for each in table.partitions] or [table.id]
            if table.database.is_system or not (keys_of_ids(ids) & keys) or self._has_files(ids):
                continue
            indexes = _shape(table).complete_indexes[:MOST_INDEXES]
            own = [TablePart(id, index) for id in ids for index in indexes]
            is_empty = not keys_of_ids(ids) - new or self._began_empty(ids, keys)
            if is_empty and self._ahead != self._log:  # Its audit looks ahead.
                of_new += *map(TablePart, ids), *own
            elif is_empty or indexes:
                rows += map(TablePart, ids)
                entries += own
        done = passes.run(self._log, keys, _keys_of([*rows, *entries]) & keys, folder)
        grown = {
            id for id in self.counts.with_inserts() if keys.has(_keys_of([TablePart(id)]).span)
        }
        others = _keys_of(each for each in entries if each.table_id in grown) - keys
        passes.run(self._log, others, others)
        self._looking_ahead(lambda: passes.run(self._ahead, _keys_of(of_new), _keys_of(of_new)))
        return done

    def _has_files(self, ids: Iterable[int]) -> bool:
        """Return whether the log has a restore's files for any of these tables or partitions."""
        ingested = self._log.ingested
        return bool(ingested) and any(map(ingested.within, keys_of_ids(ids).ranges))

    def _began_empty(self, ids: Sequence[int], keys: KeySet) -> bool:
        """Return whether `keys` has all rows of `ids`, and only the log has any such rows."""
        rows, log = _keys_of(map(TablePart, ids)), self._log
        if rows - keys or not self._looking_ahead(
            lambda: any(
                log.log.has_parts(log.start_ts, self._ahead.end_ts, each, 1) for each in rows.ranges
            )
        ):
            return False
        try:
            return not any(next(self._auditor.base_keys(each), None) for each in ids)
        except (CorruptionError, DamagedBackupError):
            return False  # The audit reports this, if it needs the table.

    def new_keys(self, in_base: KeySet) -> KeySet:
        """Return the keys of the tables and partitions that were empty at the base backup."""
        jobs = [each.job for each in self._jobs]
        ids = {each for table in self._tables for each in table.physical_ids}
        last_id = self._id_counter[0]
        allocated = {each for each in ids if last_id.isdigit() and each >= int(last_id)}
        # The counter's first change may have allocated several IDs, and has only the last of them.
        created = {each for job in jobs if job.creates_tables for each in job.resulting_ids}
        added = {
            partition.id
            for table in self._tables
            if self._br_tables and in_base & keys_of_ids([table.id])
            for partition in table.partitions
        }
        added -= {job.table_id for job in jobs if job.type == EXCHANGE_PARTITION}
        added -= {each for table in self._br_tables for each in table.physical_ids}
        begun_before = {
            each
            for job in jobs
            if job.backfills_rows and job.start_ts <= self._log.start_ts
            for each in job.resulting_ids
        } | {each for table in self._br_tables for each in _shape(table).adding_ids}
        return keys_of_ids(allocated | ((ids & (created | added)) - begun_before))

    @cached_property
    def _id_counter(self) -> tuple[bytes, bytes]:
        """The first and the last logged value of TiDB's ID counter, which are empty without one."""
        first = last = b""
        for version in self._log.versions(_NEXT_ID, _NEXT_ID + b"\0"):
            last = version.value or b""
            first = first or last
        return first, last

    def unallocated_keys(self) -> KeySet:
        """Return the keys of the table IDs that TiDB had not yet allocated at the selected time.

        A later `br restore point` logs rows there with their original commit timestamps. In a
        restored cluster, they would appear in the next tables that get these IDs.
        """
        in_base = (value for _, value in self._base.records(_NEXT_ID, _NEXT_ID + b"\0"))
        if not (counter := self._id_counter[1] or next(in_base, b"")).isdigit():
            return NO_KEYS
        ids = (each for table in self._tables for each in table.physical_ids)
        first = max([int(counter), *(each for each in ids if each < _RESERVED_ID)]) + 1
        if first >= _RESERVED_ID:
            return NO_KEYS
        return KeySet.of([KeyRange(table_prefix(first), table_prefix(_RESERVED_ID))])

    def indexes(self) -> Iterator[LogGap]:
        """Yield the indexes that have entries in neither the base backup nor the log."""
        ingested, unsaved = self._ingested_indexes(), self._indexes_unfinished_at_base()
        is_complete = self._looking_ahead(lambda: self._scope.is_complete)
        for table in self._tables:
            shape = _shape(table)
            for index in shape.index_info or ():
                is_stored = not ((index.is_primary and shape.is_common_handle) or index.is_columnar)
                parts = [TablePart(each, index.id) for each in table.physical_ids]
                keys, is_inferred, kind = _keys_of(parts), False, Kind.LOG_GAP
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
                    if not self._scope.is_filtered:
                        why += ", which a log without any index entry may have"
                        kind = Kind.LOG_UNOBSERVED
                    is_inferred = True
                else:
                    continue
                gap = LogGap(
                    keys,
                    f"{_describe_index(index.name.text, table)} {why}, so the log does not have "
                    "all of its entries (restore --tidb rebuilds indexes)",
                    (table.id, index.id),
                    kind=kind,
                )
                yield from self._unless_salvaged(gap) if is_inferred else [gap]

    def _has_writes(self, table: TableInfo) -> bool:
        log, parts = self._log, map(TablePart, table.physical_ids)
        return any(log.log.has_keys(log.start_ts, log.end_ts, p.prefix, p.end) for p in parts)

    def _ingested_indexes(self) -> set[TablePart]:
        """Return the indexes whose definition shows a backfill that may have ingested files.

        TiDB changes `backfill_state` after it has ingested the files, so the log has that change
        even if the backfill began before the base backup.
        """
        found: set[TablePart] = set()
        for version in self._log.versions(SCHEMAS, SCHEMAS_END):
            if version.value is None or not _INDEX_BEING_FILLED.search(version.value):
                continue
            indexes = decode_json(version.value, TableShape, self._log.log.where).index_info or ()
            filled = [index.id for index in indexes if index.backfill_state]
            head = read_head(version.value, b"TableInfo")
            if not self._was_transactional(head.id, version.commit_ts):
                ids = (head.id, *(each.id for each in head.partitions))
                found |= {TablePart(each, index) for each in ids for index in filled}
        return found

    def _was_transactional(self, table_id: int, ts: int) -> bool:
        """Return whether the DDL job on a table at `ts` is known not to have ingested SST files."""
        later = (each for each in self._index_jobs.get(table_id, ()) if each.commit_ts >= ts)
        return next((each.job.is_transactional for each in later), False)

    @cached_property
    def _index_jobs(self) -> Mapping[int, list[FinishedJob]]:
        found: dict[int, list[FinishedJob]] = {}
        for each in self._jobs:
            if each.job.backfills_indexes:
                found.setdefault(each.job.table_id, []).append(each)
        return found

    def _indexes_unfinished_at_base(self) -> set[TablePart]:
        """Return the indexes that had an ID at br's backup, but that br skipped as not public."""
        found: set[TablePart] = set()
        for table in self._br_tables:
            skipped = self._index_ids - {index.id for index in table.indexes}
            last_id = _shape(table).max_idx_id
            found |= {
                TablePart(each, index)
                for index in skipped
                if index <= last_id
                for each in table.physical_ids
            }
        return found

    @cached_property
    def _index_ids(self) -> set[int]:
        return {index.id for table in self._tables for index in table.indexes}

    def excluded(self, physical_id: int) -> str:
        """Return the log's own evidence that its task's filter excludes a table, or ""."""
        return self._looking_ahead(lambda: self._scope.excludes(physical_id))

    def unobserved(self, physical_id: int) -> str:
        """Return why the task's filter may have kept a table's writes out of the log, or ""."""
        if physical_id not in self._why_unobserved:
            reason = self._looking_ahead(lambda: self._unobserved(physical_id))
            self._why_unobserved[physical_id] = reason
        return self._why_unobserved[physical_id]

    def _unobserved(self, physical_id: int) -> str:
        if self._log.start_ts >= self._log.end_ts or self._scope.is_complete:
            return ""
        owner = self._events.owner(physical_id)
        if owner is not None and not any(shape.row_ids for _, shape in self._events.shapes(owner)):
            return ""  # a view or a sequence
        rows = _keys_of([TablePart(physical_id)])
        reason = self._scope.excludes(physical_id)
        return reason if reason and rows - self.passed(rows) else ""

    def loads(self, physical_id: int) -> list[Load]:
        """Return the imports and restores that the log records for a table or partition."""
        found = self._looking_ahead(lambda: self._loads.by_id.get(physical_id, []))
        return [each for each in found if each.ts <= self._log.end_ts]

    def is_overwritten(self, physical_id: int) -> bool:
        """Return whether ingested rows may have replaced existing rows of a table or partition.

        The evidence is a logged import or restore, a later backup, or the running cluster.
        """
        part = TablePart(physical_id)
        rows = KeySet.of([KeyRange(part.prefix, part.end)])
        return any(each.overwrites for each in self.loads(physical_id)) or self._looking_ahead(
            lambda: any(each.ts <= self._log.end_ts for each in self._witnessed(rows, ALL_KEYS))
        )

    def audited_with(self, physical_id: int) -> tuple[int, ...]:
        """Return the partition IDs that are checked for ingested rows together with this ID."""
        return self._looking_ahead(lambda: self._subject(physical_id, MAX_TS).ids)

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
        return self._looking_ahead(lambda: self._verdict(physical_id, known, wanted, recent))

    def _verdict(
        self, physical_id: int, known: KeySet, wanted: KeySet, recent: Recent | None
    ) -> AuditResult:
        if any(each.id == physical_id for each in self._events.system_tables.values()):
            return AuditResult()
        log, ids = self._log, self.audited_with(physical_id)
        rows = KeySet.of(KeyRange(part.prefix, part.end) for part in map(TablePart, ids))
        loads = [load for each in ids for load in self._loads.by_id.get(each, ())]
        loads += self._witnessed(rows & known, wanted)
        # Later signs of ingested rows say nothing once a later load explains them.
        last = min([self._ahead.end_ts, *(each.ts - 1 for each in loads if each.ts > log.end_ts)])
        verdict = AuditResult()
        try:
            # An audit would only find the rows of the restore.
            if not self._has_files(ids) or any(each.ts <= log.end_ts for each in loads):
                base_rows = None if rows - known else self._auditor.count_base_rows(log, ids)
                verdict = self._auditor.audit(
                    log if base_rows is None else replace(self._ahead, end_ts=last),
                    replace(
                        self._subject(physical_id, last),
                        copied_until=max(self._loads.logged.get(each, 0) for each in ids),
                    ),
                    base_rows,
                    rows & known & wanted if base_rows is None else rows,
                    log.end_ts,
                    recent,
                )
        except DamagedBackupError as e:
            if log.log.salvage is None or isinstance(e, DamagedLogError):
                raise
            self.unaudited |= keys_of_ids({self._events.owner(physical_id) or physical_id, *ids})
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
        if not ids or not (shape := _shape(table)).row_ids:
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

    def _unless_salvaged(self, gap: LogGap) -> Iterator[LogGap]:
        """Yield `gap`, unless corrupt log files were skipped, which could explain it.

        In that case, only record the gap's keys as possibly wrong.
        """
        salvage = self._log.log.salvage
        if salvage is None or not salvage.losses:
            yield replace(gap, is_inferred=True)
            return
        for keys in gap.keys.ranges:
            salvage.add(keys, f"the log is damaged, or else {gap.reason}")

    def _looking_ahead[T](self, work: Callable[[], T]) -> T:
        """Return the result of `work`, which may read the log beyond the time to restore to.

        If that part of the log is unreadable, add a warning, and run `work` again without it.
        """
        try:
            return work()
        except (DamagedBackupError, UsageError) as e:
            if self._ahead == self._log:
                raise
            self.warnings.append(
                f"cannot look for signs of missing rows in the log after the selected time: {e}"
            )
        self._look_until(self._log.end_ts)
        return work()

    def _look_until(self, ts: int) -> None:
        base, cluster = self._base, self._cluster
        self._ahead = self._log
        if ts > self._log.end_ts:
            # A skipped part would look like rows that were never logged.
            self._ahead = replace(self._log, log=self._log.log.strict(), end_ts=ts)
        self._events = TableEvents(self._ahead, base.records, base.tables)
        observed = None if cluster is None else cluster.observed
        self._scope = TaskScope(self._ahead, base.chain, self._events, observed, self._has_ddl)
        self._why_unobserved: dict[int, str] = {}
        self._known_loads: RecordedLoads | None = None

    def _has_ddl(self) -> bool:
        return any(each.job.seq_num and each.commit_ts <= self._ahead.end_ts for each in self._jobs)

    @cached_property
    def _auditor(self) -> RowAuditor:
        return RowAuditor(self._base.chain, self._base.values, self.counts)

    def _witnessed(self, rows: KeySet, wanted: KeySet) -> Iterator[Load]:
        """Yield the commits that a later backup or the cluster has, and the log has not."""
        at, cluster = self._log.end_ts, self._cluster
        for keys in (rows & wanted).ranges:
            # A restore's rows can have any commit time before its end.
            restore = self._loads.restored.by_id.get(table_of(keys.start_key) or 0)
            after_ts = max(self._base.chain.end_ts, restore.times.last if restore else 0)
            if cluster and (times := cluster.unlogged(self._ahead, keys, after_ts)):
                evidence = f"{cluster.name} has rows that were committed at {format_ts(times[0])}"
                # Under a filter, such a commit may have replaced others that the log lacks too.
                later = times[0] if self._scope.is_complete else at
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
        events, owner = self._events, self._events.owner(physical_id)
        shapes = [] if owner is None else events.shapes(owner)
        if owner is None or not shapes:
            return AuditedTable((physical_id,), [(0, TableShape(physical_id))])
        if self._scope.is_filtered:
            shapes = [(ts, replace(shape, index_info=None)) for ts, shape in shapes]
        # Rows that came from another table say nothing about the other partitions.
        ids = tuple(each for each in shapes[-1][1].row_ids if each not in self._exchanged_in)
        if physical_id not in ids:
            return AuditedTable((physical_id,), shapes)
        is_created = any(each.job.creates_tables for each in self._jobs_by_table.get(owner, ()))
        # A table that appears without being created was a partition, or was recovered.
        if (shapes[0][0] and not is_created) or any(s.row_ids != ids for _, s in shapes):
            return AuditedTable(ids, shapes)
        jobs = self._jobs_by_table.get(owner, ())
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

    @cached_property
    def _exchanged_in(self) -> set[int]:
        return {each.job.table_id for each in self._jobs if each.job.type == EXCHANGE_PARTITION}

    @cached_property
    def _jobs_by_table(self) -> Mapping[int, list[FinishedJob]]:
        found: dict[int, list[FinishedJob]] = {}
        for each in self._jobs:
            for table_id in {each.job.table_id, *each.job.resulting_ids}:
                found.setdefault(table_id, []).append(each)
        return found

    @property
    def _loads(self) -> RecordedLoads:
        if self._known_loads is None:
            found = self._ahead, self._log.end_ts, self._events, self._jobs
            self._known_loads = RecordedLoads(*found, RestoredTables(*found, self._had_rows))
        return self._known_loads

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


def _keys_of(parts: Iterable[TablePart]) -> KeySet:
    return KeySet.of(KeyRange(part.prefix, part.end) for part in parts)


def describe_table(table: TableInfo) -> str:
    """Name a table in a message."""
    return f"table {private(quoted(table.database.name, table.name))}"


def _describe_index(name: str, table: TableInfo) -> str:
    return f"index {private(quoted(name))} of {describe_table(table)}"


def _shape(table: TableInfo) -> TableShape:
    return decode_json(table.stored, TableShape, f"table {private(table.full_name)}")
