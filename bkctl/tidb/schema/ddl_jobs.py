"""Decode finished DDL jobs, and determine which table IDs they created or retired.

TiDB stores a job as JSON in `mysql.tidb_ddl_history`, and br copies the jobs of its time range into
an incremental backup. The type numbers are those of TiDB's `model.ActionType`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import msgspec
from msgspec import Struct, field

from bkctl.errors import CorruptionError
from bkctl.tidb.schema.table_info_header import TableHead

DROP_SCHEMA, RECOVER_TABLE, EXCHANGE_PARTITION, RECOVER_SCHEMA = 2, 25, 42, 63
ALTER_TABLE_MODE, REFRESH_META = 75, 76
DROP_TABLE, TRUNCATE_TABLE, _REORGANIZE_PARTITION = 4, 11, 64
HISTORY = b"DDLJobHistory"
"""The meta hash of the finished jobs. Its fields are their IDs."""
# CREATE TABLE, VIEW and SEQUENCE, and the batch form that br uses.
_CREATE = frozenset({3, 21, 34, 60})
# DROP TABLE, VIEW and SEQUENCE.
_DROP = frozenset({DROP_TABLE, 24, 36})
# PARTITION BY and REMOVE PARTITIONING copy all rows into a table with a new ID.
_REPARTITION = frozenset({71, 72})
# ADD INDEX, MODIFY COLUMN, ADD PRIMARY KEY, and several changes in one statement.
_BACKFILL_INDEXES = frozenset({7, 12, 32, 61})
# The states "done" and "synced"; other jobs were cancelled or rolled back.
_SUCCEEDED = frozenset({4, 6})
# TiDB's ReorgType of a backfill that writes all index entries in transactions.
_TRANSACTIONAL = frozenset({1, 3})


class _Outcome(Struct, frozen=True):
    table: TableHead | None = field(default=None, name="TableInfo")
    tables: list[TableHead] | None = field(default=None, name="MultipleTableInfos")
    finished_ts: int = field(default=0, name="FinishedTS")


class _Backfill(Struct, frozen=True):
    reorg_tp: int = 0


class _Step(_Backfill, frozen=True):
    type: int = 0


class _Steps(Struct, frozen=True):
    sub_jobs: list[_Step] | None = None


class DdlJob(Struct, frozen=True):
    """A TiDB DDL job, reduced to the fields that show which IDs it changed, and how.

    `start_ts` is the time at which the job was submitted, and `query` is its SQL statement.
    `seq_num` is 0 unless the job went through TiDB's job table.
    """

    type: int
    state: int = 0
    schema_id: int = 0
    table_id: int = 0
    start_ts: int = 0
    outcome: _Outcome | None = field(default=None, name="binlog")
    query: str = ""
    seq_num: int = 0
    reorg_meta: _Backfill | None = None
    multi_schema_info: _Steps | None = None

    @property
    def has_succeeded(self) -> bool:
        """Whether the DDL job took effect, rather than being cancelled or rolled back."""
        return self.state in _SUCCEEDED

    @property
    def types(self) -> set[int]:
        """The job's type, and that of each change if one ALTER TABLE has several."""
        steps = (self.multi_schema_info or _Steps()).sub_jobs or ()
        return {self.type, *(each.type for each in steps)}

    @property
    def tables(self) -> list[TableHead]:
        """The tables that the DDL job has affected, as they are after it."""
        outcome = self.outcome or _Outcome()
        return [table for table in (outcome.table, *(outcome.tables or ())) if table]

    @property
    def resulting_ids(self) -> set[int]:
        """The table and partition IDs that the tables affected by this DDL job have after it."""
        tables = self.tables
        return {table.id for table in tables} | {
            partition.id for table in tables for partition in table.partitions
        }

    @property
    def creates_tables(self) -> bool:
        """Whether the DDL job assigns new table and partition IDs, as CREATE and TRUNCATE do."""
        return self.type in _CREATE | _REPARTITION or self.type == TRUNCATE_TABLE

    @property
    def retires_table(self) -> bool:
        """Whether the DDL job takes the ID `table_id` out of use, as DROP TABLE does."""
        return self.type in _DROP | _REPARTITION or self.type == TRUNCATE_TABLE

    @property
    def backfills_rows(self) -> bool:
        """Whether the DDL job copies rows to new table or partition IDs before it uses them."""
        return self.type in _REPARTITION or self.type == _REORGANIZE_PARTITION

    @property
    def backfills_indexes(self) -> bool:
        """Whether the DDL job may write index entries before queries can use the index."""
        return self.type in _BACKFILL_INDEXES

    @property
    def is_transactional(self) -> bool:
        """Whether the DDL job is known to backfill by transactions, and to ingest no SST files."""
        steps = (self.multi_schema_info or _Steps()).sub_jobs or ()
        kinds = {each.reorg_tp for each in (self.reorg_meta or _Backfill(), *steps)} - {0}
        return bool(kinds) and kinds <= _TRANSACTIONAL


def decode_jobs(data: bytes, source: str) -> list[DdlJob]:
    """Decode the JSON of one TiDB DDL job, or of an array of jobs.

    Raise CorruptionError if it is invalid. `source` names the data in that error.
    """
    with decoding_jobs(source):
        decoded = _DECODER.decode(data)
    return [decoded] if isinstance(decoded, DdlJob) else decoded or []


@contextmanager
def decoding_jobs(source: str) -> Iterator[None]:
    """Turn the errors of a block that decodes the jobs of `source` into CorruptionError."""
    try:
        yield
    except (msgspec.MsgspecError, RecursionError, ValueError) as e:
        raise CorruptionError(
            f"{source}: cannot read TiDB's DDL history: invalid DDL job ({e})"
        ) from None


_DECODER: msgspec.json.Decoder[DdlJob | list[DdlJob] | None] = msgspec.json.Decoder(
    DdlJob | list[DdlJob] | None
)
