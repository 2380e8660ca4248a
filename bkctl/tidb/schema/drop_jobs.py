"""Read the DROP and TRUNCATE statements in TiDB's DDL history.

Source: onDropTableOrView, onTruncateTable, onDropSchema, onDropTablePartition and
onTruncateTablePartition in TiDB's ddl package.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec import Struct, field

from bkctl.codec.tso import compose, format_ts
from bkctl.errors import CorruptionError
from bkctl.tidb.schema.ddl_jobs import DROP_SCHEMA, DdlJob
from bkctl.tidb.schema.ingest_record import TEMPORARY_SUFFIX
from bkctl.tidb.schema.table_info_header import TableHead
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import hash_range
from bkctl.user_data import private

DAY = compose(86_400_000)
HISTORY = b"DDLJobHistory"
"""The meta hash of the finished jobs. Its fields are their IDs."""
_DROP_PARTITION, _TRUNCATE_TABLE, _TRUNCATE_PARTITION = 20, 11, 23
_KINDS = {
    DROP_SCHEMA: "DROP DATABASE",
    4: "DROP TABLE",
    _TRUNCATE_TABLE: "TRUNCATE TABLE",
    _DROP_PARTITION: "DROP PARTITION",
    _TRUNCATE_PARTITION: "TRUNCATE PARTITION",
    24: "DROP VIEW",
    36: "DROP SEQUENCE",
}


class _Outcome(Struct, frozen=True):
    table: TableHead | None = field(default=None, name="TableInfo")
    tables: list[TableHead] | None = field(default=None, name="MultipleTableInfos")
    finished_ts: int = field(default=0, name="FinishedTS")


class _Job(Struct, frozen=True):
    id: int = 0
    type: int = 0
    state: int = 0
    schema_id: int = 0
    table_id: int = 0
    schema_name: str = ""
    table_name: str = ""
    start_ts: int = 0
    real_start_ts: int = 0
    query: str = ""
    binlog: _Outcome | None = None
    raw_args: msgspec.Raw = msgspec.Raw(b"null")


class _OldIds(Struct, frozen=True):
    all_dropped_table_ids: list[int] | None = None
    old_physical_tbl_ids: list[int] | None = None
    old_partition_ids: list[int] | None = None


class Drop(Struct, frozen=True):
    """A DDL job that has removed the rows of the tables or partitions `old_ids`.

    It was submitted at `submitted_ts`, and had changed nothing at `intact_ts`. Transactions that
    still use the old definition can commit until `finished_ts`, even after a TRUNCATE has replaced
    it. `table` is empty for a database, and `new_id` is the ID of a truncated table's successor.
    """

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
    def is_of_partitions(self) -> bool:
        """Whether the job has left the table's other partitions alone."""
        return self.type in (_DROP_PARTITION, _TRUNCATE_PARTITION)

    @property
    def removes_name(self) -> bool:
        """Whether no table has the name after the job."""
        return not self.is_of_partitions and self.type != _TRUNCATE_TABLE

    @property
    def name(self) -> str:
        """The name of the table or database."""
        return f"{self.database}.{self.table}" if self.table else self.database

    def __str__(self) -> str:
        return f"{self.kind} of {private(self.name)} at {format_ts(self.submitted_ts)}"


class DropJobs:
    """Collects the drops that may concern the `wanted` tables from finished DDL jobs.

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
            try:
                self._add(msgspec.json.decode(data, type=_Job), end_ts)
            except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as e:
                raise CorruptionError(
                    f"{source}: cannot read TiDB's DDL history: invalid DDL job ({e})"
                ) from None

    @property
    def later_keys(self) -> tuple[bytes, bytes]:
        """The keys of the jobs that can have finished after those that were read.

        IDs follow the order of submission, and a job is assumed to wait for less than a day.
        """
        return hash_range(HISTORY, self._settled_id.to_bytes(8, "big"))

    def newest_first(self) -> list[Drop]:
        """Return the drops of all tables and databases, in reverse order of their first steps."""
        return sorted(self._drops.values(), key=lambda each: each.intact_ts, reverse=True)

    def _add(self, job: _Job, end_ts: int) -> None:
        self.has_jobs, outcome = True, job.binlog or _Outcome()
        if job.start_ts < end_ts - DAY:
            self._settled_id = max(self._settled_id, job.id)
        if not DdlJob(job.type, job.state).has_succeeded:
            return
        for table in filter(None, (outcome.table, *(outcome.tables or ()))):
            if self.wanted.takes(job.schema_name, table.name.text):
                self.named_ids.add(table.id)
        name = job.table_name or (outcome.table.name.text if outcome.table else "")
        if job.type not in _KINDS or TEMPORARY_SUFFIX.search(name):
            return
        has_list = job.type in (DROP_SCHEMA, _DROP_PARTITION, _TRUNCATE_PARTITION)
        intact_ts = job.real_start_ts or job.start_ts
        self._drops[job.id] = Drop(
            job.type,
            job.schema_id,
            job.schema_name,
            job.table_id,
            name,
            frozenset(_old_ids(job.raw_args) if has_list else [job.table_id]),
            outcome.table.id if outcome.table else 0,
            job.query,
            job.start_ts,
            intact_ts,
            max(intact_ts, outcome.finished_ts),
        )


def _old_ids(arguments: msgspec.Raw) -> list[int]:
    """Return the IDs in a finished job's arguments, which are a list before TiDB 8.4."""
    found = msgspec.json.decode(arguments, type=_OldIds | list[object] | None)
    if isinstance(found, _OldIds):
        return next(filter(None, msgspec.structs.astuple(found)), [])
    lists = (each for each in found or () if isinstance(each, list))
    return [each for each in next(lists, []) if isinstance(each, int)]
