"""Determine whether a table that is missing in one of br's backups had been dropped by then.

br does not record its filter, so a missing table may also have been left out. A DDL job proves the
drop. A backup of the entire cluster has all jobs in `mysql.tidb_ddl_history`, and an incremental
backup of any database has those of its time range.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec import Struct, field

from bkctl.errors import CorruptionError
from bkctl.repository.backup_dir.schema_entries import ddl_jobs
from bkctl.repository.backup_dir.table_scope import ScopedTable
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.listing import open_backup
from bkctl.repository.read.chain_reader import open_chain
from bkctl.repository.read.table_search import HISTORY_TABLE, jobs_in_history_table
from bkctl.storage.base import Storage
from bkctl.tidb.schema.ddl_jobs import (
    DROP_SCHEMA,
    RECOVER_SCHEMA,
    RECOVER_TABLE,
    DdlJob,
    decode_jobs,
)


class _Dropped(Struct):
    """The IDs of dropped tables and databases, according to the DDL jobs in one backup.

    `has_recovery` means that one of the jobs was a RECOVER or FLASHBACK, which undoes a drop.
    """

    table_ids: set[int] = field(default_factory=set)
    database_ids: set[int] = field(default_factory=set)
    has_recovery: bool = False


class DropHistory:
    """Determines from the DDL jobs in br's backups whether a table was dropped.

    `unreadable` maps the name of each backup whose jobs could not be read to the error message.
    """

    def __init__(self, storage: Storage, backups: Iterable[BackupSummary]) -> None:
        self._storage = storage
        self._sources = sorted(
            (each for each in backups if each.facts.br_tables and _has_jobs(each)),
            key=lambda each: each.facts.end_ts or 0,
            reverse=True,
        )
        self._by_backup: dict[str, _Dropped] = {}
        self.unreadable: dict[str, str] = {}

    def was_dropped(self, table: ScopedTable, backup: BackupSummary) -> bool:
        """Return whether a DDL job dropped `table` before the end timestamp of `backup`.

        Return False if no backup records such a job. Raise StorageError if the storage fails.
        """
        facts = backup.facts
        for source in self._sources:
            theirs = source.facts
            if theirs.cluster_id != facts.cluster_id or (theirs.end_ts or 0) > (facts.end_ts or 0):
                continue
            if source.name not in self._by_backup:
                self._by_backup[source.name] = self._read(source)
            dropped = self._by_backup[source.name]
            if table.id in dropped.table_ids or table.database_id in dropped.database_ids:
                return True
            if not theirs.start_ts or dropped.has_recovery:
                break
        return False

    def _read(self, source: BackupSummary) -> _Dropped:
        dropped, name = _Dropped(), source.name
        is_full = not source.facts.start_ts
        try:
            jobs = (
                self._read_history(name) if is_full else ddl_jobs(open_backup(self._storage, name))
            )
            for job in (job for job in jobs if job.has_succeeded):
                dropped.has_recovery |= job.type in (RECOVER_TABLE, RECOVER_SCHEMA)
                if job.retires_table:
                    dropped.table_ids.add(job.table_id)
                elif job.type == DROP_SCHEMA:
                    dropped.database_ids.add(job.schema_id)
                elif job.type == RECOVER_TABLE:
                    dropped.table_ids.discard(job.table_id)
                elif job.type == RECOVER_SCHEMA:
                    dropped.database_ids.discard(job.schema_id)
        except CorruptionError as e:
            self.unreadable[name] = str(e)
            return _Dropped()
        return dropped

    def _read_history(self, name: str) -> Iterator[DdlJob]:
        """Yield the DDL jobs from TiDB's DDL history table in a full backup, ordered by job ID."""
        chain = open_chain(self._storage, name, cipher=self._storage.meta_cipher)
        for job in jobs_in_history_table(chain):
            yield from decode_jobs(job, HISTORY_TABLE)


def _has_jobs(backup: BackupSummary) -> bool:
    return bool(backup.facts.start_ts) or not backup.facts.scope.is_br_subset
