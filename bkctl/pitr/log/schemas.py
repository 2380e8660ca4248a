"""Determine TiDB's schemas and DDL jobs at a time that a br log backup covers.

The schemas are those of a base backup chain, overlaid with the log's meta keys. br's backups have
no meta keys, so these are rebuilt from the schemas in backupmeta.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from itertools import groupby
from operator import itemgetter
from pathlib import Path

from msgspec import Struct

from bkctl.errors import UsageError
from bkctl.pitr.log.backup import LogBackup
from bkctl.pitr.log.base import replay_start
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.table_key_ranges import databases_named_in, tables_named_in
from bkctl.tidb.schema.ddl_jobs import HISTORY, DdlJob, decode_jobs
from bkctl.tidb.schema.meta_reader import Records, SchemaReader, TableInfo, to_json
from bkctl.tidb.tablecodec import POLICIES, SCHEMAS, SCHEMAS_END, hash_range

# ADD PARTITION, TRUNCATE PARTITION and REORGANIZE PARTITION.
_CREATE_PARTITIONS = frozenset({19, 23, 64})


class FinishedJob(Struct, frozen=True):
    """A DDL job that entered TiDB's history at `commit_ts`."""

    commit_ts: int
    job: DdlJob


def finished_jobs(
    log: LogBackup, after_ts: int, through_ts: int, work_dir: Path | None = None
) -> list[FinishedJob]:
    """Return the DDL jobs that ended in (`after_ts`, `through_ts`], oldest first.

    Cancelled jobs are included; see `DdlJob.has_succeeded`.
    """
    found = [
        FinishedJob(version.commit_ts, job)
        for version in log.versions(after_ts, through_ts, *hash_range(HISTORY), work_dir)
        if version.value is not None
        for job in decode_jobs(version.value, log.where)
    ]
    return sorted(found, key=lambda each: each.commit_ts)


def has_meta_keys(chain: ChainReader) -> bool:
    """Return whether a backup chain has TiDB's meta keys, which br does not back up."""
    return next(chain.pairs(*hash_range(b"DBs")), None) is not None


def base_records(chain: ChainReader) -> Records:
    """Return a reader of the meta keys at the end of a backup chain.

    For br's backups, it has only the keys of databases and tables.
    """
    if has_meta_keys(chain):
        return chain.pairs
    backup_dir = chain.newest[0]
    rebuilt: dict[bytes, bytes | TableInfo] = {}
    for database in databases_named_in(backup_dir):
        # This restores the names of the system databases, which br changes.
        name = {"O": database.name, "L": database.name.lower()}
        rebuilt[database.meta_key] = to_json({**database.document, "db_name": name})
    for table in tables_named_in(backup_dir):
        rebuilt[table.meta_key] = table
    keys = sorted(rebuilt)

    def records(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        for key in _between(keys, start, end):
            value = rebuilt[key]
            yield key, value if isinstance(value, bytes) else value.stored

    return records


def schema_reader_at(
    chain: ChainReader, log: LogBackup, ts: int, work_dir: Path | None = None
) -> SchemaReader:
    """Return a reader of TiDB's schemas, ID counters and placement policies as of `ts`.

    If the chain is br's, the reader has only the counters and policies that the log has. Raise
    UsageError if the log does not continue the chain up to `ts`.
    """
    log.check_cluster(chain.newest[1].cluster_id, chain.backups[-1])
    if ts < chain.end_ts:
        raise UsageError(f"backup {chain.backups[-1]} ends after {ts}; specify an older backup")
    changes = {
        version.key: version.value
        for keys in ((SCHEMAS, SCHEMAS_END), POLICIES)
        for version in log.versions(replay_start(chain, log), ts, *keys, work_dir)
        if not version.is_lock
    }
    return SchemaReader(overlaid(base_records(chain), changes))


def ids_created_after(
    chain: ChainReader, log: LogBackup, work_dir: Path | None = None, through_ts: int = 0
) -> set[int]:
    """Return the table and partition IDs that the log shows to be newer than a backup chain.

    The log has all rows of these, so the chain need not cover them. The log is read up to
    `through_ts`, or to its end.
    """
    tables = SchemaReader(base_records(chain)).all_tables()
    known = {id for table in tables for id in table.physical_ids}
    created: set[int] = set()
    for finished in finished_jobs(log, chain.end_ts, through_ts or log.range.end_ts, work_dir):
        job = finished.job
        if not job.has_succeeded:
            continue
        creates = job.creates_tables or (job.type in _CREATE_PARTITIONS and job.table_id in known)
        # A job that was already running may have copied rows before the chain's end.
        if creates and not (job.backfills_rows and job.start_ts <= chain.end_ts):
            created |= job.resulting_ids - known
        known |= {job.table_id, *job.resulting_ids} if not creates else job.resulting_ids
    return created


def _between(keys: list[bytes], start: bytes, end: bytes) -> list[bytes]:
    return keys[bisect_left(keys, start) : bisect_left(keys, end) if end else None]


def overlaid(base: Records, changes: Mapping[bytes, bytes | None]) -> Records:
    """Return a range reader of `base` with `changes` applied; a value of None deletes its key."""
    keys = sorted(changes)

    def records(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        newer = ((key, changes[key]) for key in _between(keys, start, end))
        for key, value in first_of_each(newer, base(start, end)):
            if value is not None:
                yield key, value

    return records


def first_of_each[T](*sources: Iterable[tuple[bytes, T]]) -> Iterator[tuple[bytes, T]]:
    """Merge sorted key-value pairs. If several sources have a key, the first one's pair is kept."""
    merged = heapq.merge(*sources, key=itemgetter(0))
    return (next(same) for _, same in groupby(merged, itemgetter(0)))
