"""Find the tables that IMPORT INTO is loading, from the rows of mysql.tidb_import_jobs.

    pending -> running -> finished, failed or cancelled

TiDB 7.2 to 8.5 leaves the table's definition unchanged, so only the job shows the load. The rows
of ended jobs stay forever. IMPORT INTO ... FROM SELECT has no job. Source: TiDB's
executor/importer/job.go.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from bkctl.keys import KeyRange
from bkctl.tidb.schema.meta_reader import Needed, Records, TableInfo
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import RECORD_SIZE, TablePart

JOB_TABLE = "mysql.tidb_import_jobs"
ONLY_JOB_TABLE = Needed.for_filter(TableFilter.parse([JOB_TABLE]))
_PENDING, RUNNING = b"pending", b"running"

type Loaders = Mapping[int, str]
"""The name of the job that is loading a table, by the table's ID."""


def find_job_table(tables: Iterable[TableInfo]) -> TableInfo | None:
    """Return mysql.tidb_import_jobs if it is among `tables`."""
    return next((each for each in tables if each.full_name == JOB_TABLE and each.id), None)


def job_keys(job_table: TableInfo) -> KeyRange:
    """Return the keys of the jobs' rows."""
    rows = TablePart(job_table.id)
    return KeyRange(rows.prefix, rows.end)


def unfinished_jobs(job_table: TableInfo, records: Records) -> Iterator[dict[str, bytes | None]]:
    """Yield the rows of the jobs that have not ended.

    Raise CorruptionError or UnsupportedTableError if such a row cannot be decoded.
    """
    keys = job_keys(job_table)
    for key, value in records(keys.start_key, keys.end_key):
        if _PENDING in value or RUNNING in value:  # Decoding all ended jobs would be slow.
            row = _decode(job_table, key, value)
            if row.get("status") in (_PENDING, RUNNING):
                yield row


def _decode(job_table: TableInfo, key: bytes, value: bytes) -> dict[str, bytes | None]:
    from bkctl.codec.strings import ByteStrings
    from bkctl.tidb.values.supported_features import read_known_model
    from bkctl.tidb.values.table_decoder import shown_rows

    handles, rows = ByteStrings.of([key[RECORD_SIZE:]]), ByteStrings.of([value])
    return next(shown_rows(read_known_model(job_table.document), handles, rows))


def read_loaders(job_table: TableInfo | None, records: Records) -> Loaders:
    """Return the jobs that are loading tables. Raise the errors of `unfinished_jobs`."""
    rows = () if job_table is None else unfinished_jobs(job_table, records)
    return {
        int(row.get("table_id") or 0): f"IMPORT INTO job {int(row.get('id') or 0)}" for row in rows
    }


def with_loaders(tables: Iterable[TableInfo], loaders: Loaders) -> Iterator[TableInfo]:
    """Yield `tables`, each with the job that is loading it."""
    for each in tables:
        yield replace(each, import_job=loaders[each.id]) if each.id in loaders else each
