"""Read the DROP and TRUNCATE statements in TiDB's DDL history.

Source: onDropTableOrView, onTruncateTable, onDropSchema, onDropTablePartition and
onTruncateTablePartition in TiDB's ddl package.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.tso import compose, format_ts
from bkctl.tidb.schema.ddl_jobs import (
    DROP_SCHEMA,
    DROP_TABLE,
    HISTORY,
    TRUNCATE_TABLE,
    DdlJob,
    decoding_jobs,
)
from bkctl.tidb.schema.ingest_record import REPLACED_SUFFIX, TEMPORARY_SUFFIX
from bkctl.tidb.schema.meta_reader import Records
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import TablePart, hash_range, string_key
from bkctl.user_data import private

DAY = compose(86_400_000)
_NEVER = (1 << 64) - 1
_QUEUE, JOB_COLUMN = TablePart(2**48 - 2), 5
QUEUE_KEYS = _QUEUE.prefix, _QUEUE.end
"""The rows of `mysql.tidb_ddl_job`, which has the unfinished jobs and a fixed ID."""
_FIRST_IDS, _BATCH_JOBS = 32, 256
_NO_ARGUMENTS = msgspec.Raw(b"null")
_DROP_PARTITION, _TRUNCATE_PARTITION, DROP_VIEW = 20, 23, 24
# The states "rollingback", "rollback done" and "cancelled".
_ABANDONED = frozenset({2, 3, 5})
_KINDS = {
    DROP_SCHEMA: "DROP DATABASE",
    DROP_TABLE: "DROP TABLE",
    TRUNCATE_TABLE: "TRUNCATE TABLE",
    _DROP_PARTITION: "DROP PARTITION",
    _TRUNCATE_PARTITION: "TRUNCATE PARTITION",
    DROP_VIEW: "DROP VIEW",
    36: "DROP SEQUENCE",
}


class HistoryJob(DdlJob, frozen=True):
    """A finished job with what a DROP or TRUNCATE needs. `real_start_ts` is its first step's."""

    id: int = 0
    schema_name: str = ""
    table_name: str = ""
    real_start_ts: int = 0
    raw_args: msgspec.Raw = _NO_ARGUMENTS

    @property
    def table(self) -> str:
        """The name of the job's table, or "" for a database."""
        table = self.outcome.table if self.outcome else None
        return table.name.text if table else self.table_name


_DECODER = msgspec.json.Decoder(HistoryJob)


def jobs_newest_first(records: Records, after_id: int) -> Iterator[HistoryJob]:
    """Yield a cluster's finished jobs above `after_id`, without their statements and arguments.

    Jobs and tables get their IDs from one counter.
    """
    key = string_key(b"NextGlobalID")
    with decoding_jobs("the cluster"):
        end = 1 + max((int(value) for _, value in records(key, key + b"\0")), default=0)
        width = _FIRST_IDS
        while end > after_id:
            start = max(after_id, end - width)
            keys = hash_range(HISTORY, start.to_bytes(8), end.to_bytes(8))
            found = (_DECODER.decode(value) for _, value in islice(records(*keys), _BATCH_JOBS + 1))
            jobs = [replace(each, query="", raw_args=_NO_ARGUMENTS) for each in found]
            if len(jobs) > _BATCH_JOBS:  # The width has grown in a gap between the IDs.
                width = (end - start) // 4
                continue
            yield from reversed(jobs)
            end, width = start, width * 2 if len(jobs) < _BATCH_JOBS // 2 else width


class _OldIds(Struct, frozen=True):
    all_dropped_table_ids: list[int] | None = None
    old_physical_tbl_ids: list[int] | None = None
    old_partition_ids: list[int] | None = None


class Drop(Struct, frozen=True):
    """A DDL job that has removed the rows of the tables or partitions `old_ids`.

    It was submitted at `submitted_ts`, and had changed nothing at `intact_ts`. Transactions that
    still use the old definition can commit until `finished_ts`, even after a TRUNCATE has replaced
    it. `table` is empty for a database, and `new_id` is the ID of a truncated table's successor.
    An unfinished job has no list of IDs yet, so `old_ids` has at most that of its table.
    """

    job_id: int
    type: int
    database_id: int
    database: str
    table_id: int
    table: str
    old_ids: frozenset[int]
    new_id: int
    query: str
    submitted_ts: int
    intact_ts: int
    finished_ts: int

    @property
    def kind(self) -> str:
        """The kind of statement, such as `DROP TABLE`."""
        return _KINDS[self.type]

    @property
    def is_unfinished(self) -> bool:
        """Whether the job was still in TiDB's queue, for example waiting for a transaction."""
        return self.finished_ts == _NEVER

    @property
    def is_of_partitions(self) -> bool:
        """Whether the job has left the table's other partitions alone."""
        return self.type in (_DROP_PARTITION, _TRUNCATE_PARTITION)

    @property
    def removes_name(self) -> bool:
        """Whether no table has the name after the job."""
        return not self.is_of_partitions and self.type != TRUNCATE_TABLE

    @property
    def name(self) -> str:
        """The name of the table or database."""
        return f"{self.database}.{self.table}" if self.table else self.database

    def __str__(self) -> str:
        kind = f"unfinished {self.kind}" if self.is_unfinished else self.kind
        return f"{kind} of {private(self.name)} at {format_ts(self.submitted_ts)}"


class DropJobs:
    """Collects the drops that may concern the `wanted` tables from DDL jobs.

    `named_ids` has the IDs of the tables that a job has shown under a wanted name.
    """

    def __init__(self, wanted: TableFilter) -> None:
        self.wanted, self.named_ids = wanted, set[int]()
        self.has_jobs = False
        self._drops: dict[int, Drop] = {}
        self._settled_id = 0

    def read(self, jobs: Iterable[bytes], end_ts: int, source: str) -> None:
        """Add the JSON `jobs` of a history that ends at `end_ts`, or raise CorruptionError."""
        for data in jobs:
            with decoding_jobs(source):
                self._add(_DECODER.decode(data), end_ts)

    def read_queue(self, jobs: Iterable[bytes], source: str) -> None:
        """Add the JSON `jobs` that are unfinished, or raise CorruptionError."""
        for data in jobs:
            with decoding_jobs(source):
                job = _DECODER.decode(data)
            if job.state not in _ABANDONED and job.id not in self._drops and self._is_drop(job):
                self._keep(job, [] if job.type == DROP_SCHEMA else [job.table_id], _NEVER)

    @property
    def later_keys(self) -> tuple[bytes, bytes]:
        """The keys of the jobs that can have finished after those that were read.

        IDs follow the order of submission, and a job is assumed to wait for less than a day.
        """
        return hash_range(HISTORY, self._settled_id.to_bytes(8, "big"))

    def newest_first(self) -> list[Drop]:
        """Return the drops of all tables and databases, in reverse order of their first steps."""
        return sorted(self._drops.values(), key=lambda each: each.intact_ts, reverse=True)

    def _add(self, job: HistoryJob, end_ts: int) -> None:
        self.has_jobs = True
        if job.start_ts < end_ts - DAY:
            self._settled_id = max(self._settled_id, job.id)
        if not job.has_succeeded:
            return
        for table in job.tables:
            if self.wanted.takes(job.schema_name, table.name.text):
                self.named_ids.add(table.id)
        if self._is_drop(job):
            has_list = job.type in (DROP_SCHEMA, _DROP_PARTITION, _TRUNCATE_PARTITION)
            old_ids = _old_ids(job.raw_args) if has_list else [job.table_id]
            self._keep(job, old_ids, job.outcome.finished_ts if job.outcome else 0)

    def _is_drop(self, job: HistoryJob) -> bool:
        """Return whether a job removes rows, other than by cleaning up after a restore."""
        if job.type not in _KINDS or TEMPORARY_SUFFIX.search(job.table):
            return False
        if (old := REPLACED_SUFFIX.search(database := job.schema_name)) and (
            max(job.table_id, int(old[2])) < job.schema_id
        ):
            # A pattern that also matches the next number does not name this database.
            takes = self.wanted.may_take_from
            return takes(database) and not takes(f"{database}0")
        if (old := REPLACED_SUFFIX.search(job.table)) and int(old[2]) == job.table_id:
            names = job.table, f"{job.table[: old.start()]}_replaced_{old[2]}"
            return any(self.wanted.names(job.schema_name, each) for each in names)
        return True

    def _keep(self, job: HistoryJob, old_ids: Iterable[int], finished_ts: int) -> None:
        intact_ts = job.real_start_ts or job.start_ts
        self._drops[job.id] = Drop(
            job.id,
            job.type,
            job.schema_id,
            job.schema_name,
            job.table_id,
            job.table,
            frozenset(old_ids),
            next((each.id for each in job.tables), 0) if job.table else 0,
            job.query,
            job.start_ts,
            intact_ts,
            max(intact_ts, finished_ts),
        )


def _old_ids(arguments: msgspec.Raw) -> list[int]:
    """Return the IDs in a finished job's arguments, which are a list before TiDB 8.4."""
    found = msgspec.json.decode(arguments, type=_OldIds | list[object] | None)
    if isinstance(found, _OldIds):
        return next(filter(None, msgspec.structs.astuple(found)), [])
    lists = (each for each in found or () if isinstance(each, list))
    return [each for each in next(lists, []) if isinstance(each, int)]
