"""Read what a base backup and a log say about tables: their DDL jobs, IDs and recorded loads."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.tso import compose
from bkctl.errors import DamagedBackupError, UsageError
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.schemas import FinishedJob, base_records, finished_jobs
from bkctl.pitr.replay.evidence.loads import RecordedLoads
from bkctl.pitr.replay.evidence.task_scope import TaskScope
from bkctl.pitr.replay.evidence.witnesses import Witness
from bkctl.pitr.replay.restored_tables import RestoredTables
from bkctl.pitr.replay.table_events import TableEvents, Tables, TableShape, decode_json
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.value_cursor import ChainValues
from bkctl.storage.base import Storage
from bkctl.tidb.schema.ddl_jobs import EXCHANGE_PARTITION
from bkctl.tidb.schema.ingest_record import TEMPORARY_SUFFIX
from bkctl.tidb.schema.meta_reader import ALL_TABLES, Records, TableInfo
from bkctl.tidb.schema.table_info_header import read_head
from bkctl.tidb.tablecodec import (
    MAX_TABLE_ID,
    SCHEMAS,
    SCHEMAS_END,
    TablePart,
    split_hash_key,
    string_key,
    table_prefix,
)
from bkctl.user_data import private

_NEXT_ID = string_key(b"NextGlobalID")
# Some system tables have fixed IDs from here on.
_RESERVED_ID = MAX_TABLE_ID - 1001
_INDEX_BEING_FILLED = re.compile(rb'"backfill_state":[1-9]')
# A load often shows only in later writes, such as the accident after the selected time.
_LOOK_AHEAD = compose(24 * 3_600_000, 0)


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


class LoggedTables:
    """The tables at the end of `log`, and the DDL that has changed them since the `base` backup."""

    def __init__(self, log: LogWindow, base: LogBaseChain) -> None:
        self.log, self.base = log, base

    @cached_property
    def tables(self) -> list[TableInfo]:
        return [table for table in self.base.tables(ALL_TABLES) if not table.problem]

    @property
    def jobs(self) -> list[FinishedJob]:
        return self.followed_jobs[0]

    @cached_property
    def followed_jobs(self) -> tuple[list[FinishedJob], int]:
        """The DDL jobs that finished after the base backup, oldest first, and up to which time.

        A job takes effect before it finishes, so those that are open at the selected time are
        followed to their end.
        """
        log, end_ts = self.log, self.log.log.range.end_ts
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
        steps = {each.id: 0 for each in self.tables if TEMPORARY_SUFFIX.search(each.name)}
        for version in self.log.newest(SCHEMAS, SCHEMAS_END):
            kind, _, id = split_hash_key(version.key)[1].partition(b":")
            if kind == b"Table" and id.isdigit() and version.value is not None:
                steps[int(id)] = version.commit_ts
        return steps

    @cached_property
    def jobs_by_table(self) -> Mapping[int, list[FinishedJob]]:
        found: dict[int, list[FinishedJob]] = {}
        for each in self.jobs:
            for table_id in {each.job.table_id, *each.job.resulting_ids}:
                found.setdefault(table_id, []).append(each)
        return found

    @cached_property
    def exchanged_in(self) -> set[int]:
        return {each.job.table_id for each in self.jobs if each.job.type == EXCHANGE_PARTITION}

    def new_keys(self, in_base: KeySet) -> KeySet:
        """Return the keys of the tables and partitions that were empty at the base backup."""
        jobs = [each.job for each in self.jobs]
        ids = {each for table in self.tables for each in table.physical_ids}
        last_id = self._id_counter[0]
        allocated = {each for each in ids if last_id.isdigit() and each >= int(last_id)}
        # The counter's first change may have allocated several IDs, and has only the last of them.
        created = {each for job in jobs if job.creates_tables for each in job.resulting_ids}
        added = {
            partition.id
            for table in self.tables
            if self.base.br_tables and in_base & keys_of_ids([table.id])
            for partition in table.partitions
        }
        added -= {job.table_id for job in jobs if job.type == EXCHANGE_PARTITION}
        added -= {each for table in self.base.br_tables for each in table.physical_ids}
        begun_before = {
            each
            for job in jobs
            if job.backfills_rows and job.start_ts <= self.log.start_ts
            for each in job.resulting_ids
        } | {each for table in self.base.br_tables for each in shape_of(table).adding_ids}
        return keys_of_ids(allocated | ((ids & (created | added)) - begun_before))

    @cached_property
    def _id_counter(self) -> tuple[bytes, bytes]:
        """The first and the last logged value of TiDB's ID counter, which are empty without one."""
        first = last = b""
        for version in self.log.versions(_NEXT_ID, _NEXT_ID + b"\0"):
            last = version.value or b""
            first = first or last
        return first, last

    def unallocated_keys(self) -> KeySet:
        """Return the keys of the table IDs that TiDB had not yet allocated at the selected time.

        A later `br restore point` logs rows there with their original commit timestamps. In a
        restored cluster, they would appear in the next tables that get these IDs.
        """
        in_base = (value for _, value in self.base.records(_NEXT_ID, _NEXT_ID + b"\0"))
        if not (counter := self._id_counter[1] or next(in_base, b"")).isdigit():
            return NO_KEYS
        ids = (each for table in self.tables for each in table.physical_ids)
        first = max([int(counter), *(each for each in ids if each < _RESERVED_ID)]) + 1
        if first >= _RESERVED_ID:
            return NO_KEYS
        return KeySet.of([KeyRange(table_prefix(first), table_prefix(_RESERVED_ID))])

    def ingested_indexes(self) -> set[TablePart]:
        """Return the indexes whose definition shows a backfill that may have ingested files.

        TiDB changes `backfill_state` after it has ingested the files, so the log has that change
        even if the backfill began before the base backup.
        """
        found: set[TablePart] = set()
        for version in self.log.versions(SCHEMAS, SCHEMAS_END):
            if version.value is None or not _INDEX_BEING_FILLED.search(version.value):
                continue
            indexes = decode_json(version.value, TableShape, self.log.log.where).index_info or ()
            filled = [index.id for index in indexes if index.backfill_state]
            head = read_head(version.value, b"TableInfo")
            if not self._was_transactional(head.id, version.commit_ts):
                ids = (head.id, *(each.id for each in head.partitions))
                found |= {TablePart(each, index) for each in ids for index in filled}
        return found

    def _was_transactional(self, table_id: int, ts: int) -> bool:
        """Return whether the DDL job on a table at `ts` is known not to have ingested SST files."""
        later = (e.job for e in self.jobs_by_table.get(table_id, ()) if e.commit_ts >= ts)
        own = (job for job in later if job.backfills_indexes and job.table_id == table_id)
        return next((job.is_transactional for job in own), False)

    def indexes_unfinished_at_base(self) -> set[TablePart]:
        """Return the indexes that had an ID at br's backup, but that br skipped as not public."""
        found: set[TablePart] = set()
        for table in self.base.br_tables:
            skipped = self._index_ids - {index.id for index in table.indexes}
            last_id = shape_of(table).max_idx_id
            found |= {
                TablePart(each, index)
                for index in skipped
                if index <= last_id
                for each in table.physical_ids
            }
        return found

    @cached_property
    def _index_ids(self) -> set[int]:
        return {index.id for table in self.tables for index in table.indexes}


class LookAhead:
    """The log's table `events`, task `scope` and `loads` in a `window` beyond the selected time.

    They must be read within `run`, which may replace them. `had_rows` is as in `RestoredTables`.
    """

    def __init__(
        self, logged: LoggedTables, cluster: Witness | None, had_rows: Callable[[int, int], bool]
    ) -> None:
        self.logged, self._cluster, self._had_rows = logged, cluster, had_rows
        self._log = log = logged.log
        self.warnings: list[str] = []
        self._further: dict[int, LookAhead] = {}
        self._look_until(max(log.end_ts, min(log.log.range.end_ts, log.end_ts + _LOOK_AHEAD)))

    def run[T](self, work: Callable[[], T]) -> T:
        """Return the result of `work`, which may read the log beyond the time to restore to.

        If that part of the log is unreadable, add a warning, and run `work` again without it.
        """
        try:
            return work()
        except (DamagedBackupError, UsageError) as e:
            if self.window == self._log:
                raise
            self.warnings.append(
                f"cannot look for signs of missing rows in the log after the selected time: {e}"
            )
        self._look_until(self._log.end_ts)
        return work()

    def _look_until(self, ts: int) -> None:
        base, cluster = self.logged.base, self._cluster
        self.window = self._log
        if ts > self._log.end_ts:
            # A skipped part would look like rows that were never logged.
            self.window = replace(self._log, log=self._log.log.strict(), end_ts=ts)
        self.events = TableEvents(self.window, base.records, base.tables)
        observed = None if cluster is None else cluster.observed
        self.scope = TaskScope(self.window, base.chain, self.events, observed, self._has_ddl)
        self._known_loads: RecordedLoads | None = None

    def _has_ddl(self) -> bool:
        return any(
            each.job.seq_num and each.commit_ts <= self.window.end_ts for each in self.logged.jobs
        )

    @property
    def loads(self) -> RecordedLoads:
        if self._known_loads is None:
            found = self.window, self._log.end_ts, self.events, self.logged.jobs
            self._known_loads = RecordedLoads(*found, RestoredTables(*found, self._had_rows))
        return self._known_loads

    def until(self, ts: int) -> LookAhead:
        """Return a view that sees the records of loads up to a later backup at `ts`."""
        end_ts = min(ts, self._log.log.range.end_ts)
        if not self._log.end_ts < self.window.end_ts < end_ts:
            return self
        if end_ts not in self._further:
            logged = LoggedTables(replace(self.window, end_ts=end_ts), self.logged.base)
            self._further[end_ts] = LookAhead(logged, None, self._had_rows)
        return self._further[end_ts]


def keys_of_parts(parts: Iterable[TablePart]) -> KeySet:
    """Return the keys of these rows and index entries."""
    return KeySet.of(KeyRange(part.prefix, part.end) for part in parts)


def shape_of(table: TableInfo) -> TableShape:
    """Decode a table's definition."""
    return decode_json(table.stored, TableShape, f"table {private(table.full_name)}")
