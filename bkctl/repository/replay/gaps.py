"""Find the keys for which a base backup and a log together do not have all data.

A log has only transactional writes. It lacks the SST files that ADD INDEX and IMPORT INTO ingest.
It has all data of a table only if the table was created after the base backup.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import TypeVar

import msgspec
from msgspec import Struct

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.repository.backup_dir.table_scope import describe_tables, keys_of_ids, scoped_table
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.repository.log.schemas import finished_jobs
from bkctl.repository.replay.versions import LogWindow
from bkctl.tidb.schema.ddl_jobs import EXCHANGE_PARTITION, DdlJob
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.schema.table_info_header import PUBLIC, read_head
from bkctl.tidb.tablecodec import (
    RECORD_SIZE,
    SCHEMAS,
    SCHEMAS_END,
    TablePart,
    string_key,
)

_T = TypeVar("_T")
_NEXT_ID = string_key(b"NextGlobalID")
_INDEX_BEING_FILLED = re.compile(rb'"backfill_state":[1-9]')
# TiDB's ReorgType of a backfill that writes all index entries in transactions.
_TRANSACTIONAL = frozenset({1, 3})
_BY_BR = "/*from(br)*/"


class Gap(Struct, frozen=True):
    """Keys that are not known at the selected time, and why.

    If they are the entries of an index, `index` has the IDs of its table and of the index.
    """

    keys: KeySet
    reason: str
    index: tuple[int, int] | None = None


class _Name(Struct, frozen=True):
    text: str = msgspec.field(name="O")


class _Index(Struct, frozen=True):
    id: int
    idx_name: _Name
    state: int = 0
    backfill_state: int = 0


class _Partition(Struct, frozen=True):
    id: int


class _Partitions(Struct, frozen=True):
    adding_definitions: list[_Partition] | None = None


class _Progress(Struct, frozen=True):
    """The fields of a TableInfo that show unfinished DDL."""

    index_info: list[_Index] | None = None
    max_idx_id: int = 0
    partition: _Partitions | None = None


class _Backfill(Struct, frozen=True):
    reorg_tp: int = 0


class _Steps(Struct, frozen=True):
    sub_jobs: list[_Backfill] | None = None


class _JobDetails(Struct, frozen=True):
    """The fields of a DDL job that show whether it ingested files."""

    query: str = ""
    reorg_meta: _Backfill | None = None
    multi_schema_info: _Steps | None = None

    @property
    def is_transactional(self) -> bool:
        steps = (self.multi_schema_info or _Steps()).sub_jobs or ()
        kinds = {each.reorg_tp for each in (self.reorg_meta or _Backfill(), *steps)} - {0}
        return bool(kinds) and kinds <= _TRANSACTIONAL


class _Job(Struct, frozen=True):
    end_ts: int
    job: DdlJob
    details: _JobDetails


class GapFinder:
    """Examines the DDL and the imports between a base backup and the selected time.

    `tables` are the tables at that time. `br_tables` are those of the base backup if br took it.
    """

    def __init__(
        self, log: LogWindow, tables: Sequence[TableInfo], br_tables: Sequence[TableInfo]
    ) -> None:
        self._log, self._br_tables = log, br_tables
        self._tables = [table for table in tables if not table.problem]

    @cached_property
    def _jobs(self) -> list[_Job]:
        """The DDL jobs that finished after the base backup, oldest first.

        Jobs after the selected time count too, because a job takes effect before it finishes.
        """
        log, work_dir = self._log.log, self._log.work_dir
        return [
            _Job(each.commit_ts, each.job, _decode(each.stored, _JobDetails, log.where))
            for each in finished_jobs(log, self._log.start_ts, log.range.end_ts, work_dir)
        ]

    def new_keys(self, in_base: KeySet) -> KeySet:
        """Return the keys of the tables and partitions that were empty at the base backup."""
        jobs = [each.job for each in self._jobs]
        ids = {each for table in self._tables for each in table.physical_ids}
        counter = next(self._log.versions(_NEXT_ID, _NEXT_ID + b"\0"), None)
        last_id = (counter and counter.value) or b""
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
        } | {
            partition.id
            for table in self._br_tables
            for partition in (_progress(table).partition or _Partitions()).adding_definitions or ()
        }
        return keys_of_ids(allocated | ((ids & (created | added)) - begun_before))

    def indexes(self) -> Iterator[Gap]:
        """Yield the indexes that have entries in neither the base backup nor the log."""
        ingested, unsaved = self._ingested_indexes(), self._indexes_unfinished_at_base()
        for table in self._tables:
            for index in _progress(table).index_info or ():
                parts = [TablePart(each, index.id) for each in table.physical_ids]
                if index.backfill_state and index.state != PUBLIC:
                    why = "was being added at that time"
                elif not ingested.isdisjoint(parts):
                    why = "was ingested by ADD INDEX after the base backup"
                elif not unsaved.isdisjoint(parts):
                    why = "was being added during the base backup"
                else:
                    continue
                yield Gap(
                    KeySet.of(KeyRange(part.prefix, part.end) for part in parts),
                    f"index `{index.idx_name.text}` of {_describe(table)} {why}, so the log does "
                    "not have all of its entries",
                    (table.id, index.id),
                )

    def _ingested_indexes(self) -> set[TablePart]:
        """Return the indexes whose definition shows a backfill that may have ingested files.

        TiDB changes `backfill_state` after it has ingested the files, so the log has that change
        even if the backfill began before the base backup.
        """
        found: set[TablePart] = set()
        for version in self._log.versions(SCHEMAS, SCHEMAS_END):
            if version.value is None or not _INDEX_BEING_FILLED.search(version.value):
                continue
            indexes = _decode(version.value, _Progress, self._log.log.where).index_info or ()
            filled = [index.id for index in indexes if index.backfill_state]
            head = read_head(version.value, b"TableInfo")
            if not self._was_transactional(head.id, version.commit_ts):
                ids = (head.id, *(each.id for each in head.partitions))
                found |= {TablePart(each, index) for each in ids for index in filled}
        return found

    def _was_transactional(self, table_id: int, ts: int) -> bool:
        """Return whether the job that changed a table at `ts` is known not to have ingested."""
        later = (each for each in self._index_jobs.get(table_id, ()) if each.end_ts >= ts)
        return next((each.details.is_transactional for each in later), False)

    @cached_property
    def _index_jobs(self) -> Mapping[int, list[_Job]]:
        found: dict[int, list[_Job]] = {}
        for each in self._jobs:
            if each.job.backfills_indexes:
                found.setdefault(each.job.table_id, []).append(each)
        return found

    def _indexes_unfinished_at_base(self) -> set[TablePart]:
        """Return the indexes that had an ID at br's backup, but that br skipped as not public."""
        found: set[TablePart] = set()
        for table in self._br_tables:
            skipped = self._index_ids - {index.id for index in table.indexes}
            last_id = _progress(table).max_idx_id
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

    def imports(self) -> Iterator[Gap]:
        """Yield the tables that IMPORT INTO or br restore loaded after the base backup."""
        loaders = {
            table_id: "IMPORT INTO"
            for table in self._tables
            if table.full_name.lower() == "mysql.tidb_import_jobs"
            for table_id in self._imported_ids(table)
        } | {
            table_id: "br restore"
            for each in self._jobs
            if each.job.creates_tables and each.details.query.startswith(_BY_BR)
            for table_id in each.job.resulting_ids
        }
        for table in self._tables:
            if found := [loaders[each] for each in table.physical_ids if each in loaders]:
                yield Gap(
                    keys_of_ids(table.physical_ids),
                    f"{found[0]} loaded {_describe(table)} after the base backup, and the log "
                    "does not have ingested rows",
                )

    def _imported_ids(self, jobs: TableInfo) -> Iterable[int]:
        part = TablePart(jobs.id)
        for version in self._log.versions(part.prefix, part.end):
            if version.value is None:
                continue
            from bkctl.tidb.values.supported_features import read_known_model
            from bkctl.tidb.values.table_decoder import shown_rows

            handle, row = (
                ByteStrings.of([each]) for each in (version.key[RECORD_SIZE:], version.value)
            )
            for found in shown_rows(read_known_model(jobs.document), handle, row):
                yield int(found.get("table_id") or 0)


def _describe(table: TableInfo) -> str:
    return describe_tables([scoped_table(table)])


def _progress(table: TableInfo) -> _Progress:
    return _decode(table.stored, _Progress, f"table {table.full_name}")


def _decode(data: bytes, kind: type[_T], where: str) -> _T:
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as e:
        raise CorruptionError(
            f"{where}: a table definition or DDL job is not valid ({e}); it is corrupt or was "
            "written by a newer TiDB"
        ) from None
