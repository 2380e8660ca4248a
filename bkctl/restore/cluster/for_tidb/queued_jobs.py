"""Find the DDL and IMPORT INTO jobs that TiDB will continue in a restored cluster.

Both queues are tables in the database `mysql`, so a restore brings back the jobs that had not ended
at the backup's timestamp. The DDL owner runs both kinds.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.table_key_ranges import is_excluded
from bkctl.tidb.schema.ddl_jobs import decode_jobs
from bkctl.tidb.schema.meta_reader import Needed, SchemaReader, TableInfo
from bkctl.tidb.schema.table_info_header import MODE_FIELD
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import RECORD_SIZE, TablePart
from bkctl.tidb.values.import_jobs import JOB_TABLE, RUNNING, job_keys, unfinished_jobs
from bkctl.tidb.values.supported_features import UnsupportedTableError, read_known_model
from bkctl.tidb.values.table_decoder import shown_rows
from bkctl.user_data import private

_DDL_JOBS, _TASKS = "mysql.tidb_ddl_job", "mysql.tidb_global_task"
_MAX_STATEMENT = 200
_MOST_SHOWN = 20
_WITHOUT_OWNER = "start TiDB with --run-ddl=false"
_ADVICE = "(docs/restore.md, Unfinished jobs)"
# The jobs that drop or truncate a database, table, column or partition, or that set a TTL.
_DELETING_TYPES = frozenset({2, 4, 6, 11, 20, 23, 65})

Row = dict[str, bytes | None]


class _Job(NamedTuple):
    """A job that `is_harmful` will delete restored data, or has loaded a table in part."""

    warning: str
    is_harmful: bool = False


def describe_queued_jobs(chain: ChainReader, restored: KeySet) -> tuple[list[str], bool]:
    """Return a warning for each unfinished job in `restored` keys, and whether one does harm."""
    wanted = TableFilter.parse([_DDL_JOBS, JOB_TABLE, _TASKS])
    found: list[_Job] = []
    try:
        tables = {each.full_name: each for each in chain.tables(wanted)}
        if _DDL_JOBS in tables:
            found += filter(None, map(_describe_ddl, _rows(chain, tables[_DDL_JOBS], restored)))
        # A backup with a filter has the import jobs, but not the tasks that run them.
        lacks_tasks = _TASKS in tables and is_excluded(tables[_TASKS], chain.coverage.excluded)
        if (jobs := tables.get(JOB_TABLE)) and restored.meets(job_keys(jobs)) and not lacks_tasks:
            found += map(_describe_import, unfinished_jobs(jobs, chain.pairs))
        with_mode = Needed(table=lambda database, table, stored: MODE_FIELD in stored)
        found += (
            _Job(f"{table.unfinished}; TiDB refuses statements on it until that load has ended")
            for table in SchemaReader(chain.pairs).all_tables(with_mode, keep_unreadable=True)
            if table.unfinished
        )
    except (CorruptionError, UnsupportedTableError) as e:
        found.append(
            _Job(f"cannot tell whether TiDB will continue any DDL or IMPORT INTO job: {e}")
        )
    found.sort(key=lambda each: not each.is_harmful)
    warnings = [each.warning for each in found[:_MOST_SHOWN]]
    if more := len(found) - len(warnings):
        warnings.append(f"and {more:,} more jobs; {_WITHOUT_OWNER} to list them")
    return warnings, any(each.is_harmful for each in found)


def _rows(chain: ChainReader, table: TableInfo, restored: KeySet) -> Iterator[Row]:
    part, model = TablePart(table.id), read_known_model(table.document)
    for keys in restored.within(KeyRange(part.prefix, part.end)).ranges:
        for key, value in chain.pairs(keys.start_key, keys.end_key):
            yield from shown_rows(model, *map(ByteStrings.of, ([key[RECORD_SIZE:]], [value])))


def _describe_ddl(row: Row) -> _Job | None:
    job_id = _text(row, "job_id")
    for job in decode_jobs(row.get("job_meta") or b"null", _DDL_JOBS):
        statement = private(" ".join(job.query.split())[:_MAX_STATEMENT]) or f"of type {job.type}"
        if job.has_succeeded:
            return _Job(
                f"DDL job {job_id} had already taken effect at the backup's time: {statement}. "
                f"For the state before it, restore with --log URL --at {job.start_ts}; without a "
                "log backup, that selects an earlier backup and loses all commits since then"
            )
        return _Job(
            f"TiDB will continue DDL job {job_id} when it starts: {statement}. To prevent that, "
            f"{_WITHOUT_OWNER}, and run ADMIN CANCEL DDL JOBS {job_id}; or, if you have a log "
            f"backup, restore with --log URL --at {job.start_ts} {_ADVICE}",
            bool(job.types & _DELETING_TYPES),
        )
    return None


def _describe_import(row: Row) -> _Job:
    job_id, table = _text(row, "id"), f"{_text(row, 'table_schema')}.{_text(row, 'table_name')}"
    return _Job(
        f"TiDB will continue IMPORT INTO job {job_id} when it starts, and load {private(table)} "
        f"from the job's files. To prevent that, {_WITHOUT_OWNER}, and run CANCEL IMPORT JOB "
        f"{job_id} {_ADVICE}",
        row["status"] == RUNNING,
    )


def _text(row: Row, column: str) -> str:
    return (row.get(column) or b"").decode(errors="replace")
