"""Keeps a log backup task complete although `restore --tidb` ingests its tables.

The record in the log is finished as soon as the tables are loaded. Whatever TiDB does to them later
is logged as usual, also if they fail a check. A finished record never changes, because the log may
have been read since; a table that is loaded again after that gets a new record.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from bkctl.clients.release import oldest_version
from bkctl.clients.tikv import StoreClient
from bkctl.errors import ClusterError, CorruptionError
from bkctl.repository.catalog.listing import RootBackupDir, root_name
from bkctl.repository.catalog.logs.log_backup import read_truncation
from bkctl.restore.cluster.checkpoint import Checkpoint
from bkctl.restore.cluster.checks.subscribers import ALL_TABLES, LogTask
from bkctl.restore.into_log.base_keys import key_obstacle
from bkctl.restore.into_log.migrations import open_log
from bkctl.restore.into_log.record import LogRecord, RangeCopy, RecordId
from bkctl.restore.into_log.task_storage import TaskStorageFinder, check_writable, remove_probes
from bkctl.restore.tidb.model import TablesRequest
from bkctl.restore.tidb.objects.backed_up_tables import physical_ids
from bkctl.restore.tidb.progress import Progress, Stage, TableProgress
from bkctl.storage.spec import StorageSpec
from bkctl.storage.url import open_storage
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.table_info import Table
from bkctl.verdict.kinds import Overrule
from bkctl.verdict.notice import Notify, routine

if TYPE_CHECKING:
    from bkctl.remote.dask.host_pool import HostPool

# br knows the record since 8.5.5, but the releases up to 8.5.7 cannot safely ingest.
_FIRST_VERSION = 8, 5, 8


class LogCopies:
    """Copies the ingested files of one restore into the log of the cluster's task.

    `spec` is the task's storage once `find` has proved it, and `task_id` is then the task's `id`.
    """

    def __init__(
        self,
        request: TablesRequest,
        stores: StoreClient,
        progress: Progress,
        records: Mapping[TableName, TableProgress],
    ) -> None:
        self._request, self._stores = request, stores
        self._progress, self._records = progress, records
        self.spec: StorageSpec | None = None
        self.task_id, self._may_write = "", False
        self._record: LogRecord | None = None
        cipher = request.into.what.backup.cipher
        self._cipher = cipher.keys[0] if cipher else None
        self._key_check = cipher.check_value if cipher else ""

    def find(
        self, tasks: Sequence[LogTask], tell: Notify, *, is_wanted: bool, is_dry_run: bool
    ) -> None:
        """Find the log, if a new table `is_wanted` there or an earlier run has begun a record.

        Raise ClusterError if that record's log cannot be used now, unless that is overruled. The
        unrecorded files of an earlier run no longer count then, or if its task is gone.
        """
        progress = self._progress
        if tasks and (is_wanted or progress.log_record):
            self._find(tasks, tell, is_dry_run=is_dry_run)
        finished = None
        if self.spec is not None and progress.log_record and progress.log_task == self.task_id:
            finished = LogRecord(self.spec, progress.log_record).finished_ids()
            if finished is None:
                return
        self._settle(finished or set())

    def _find(self, tasks: Sequence[LogTask], tell: Notify, *, is_dry_run: bool) -> None:
        what, task, begun = self._request.into.what, tasks[0], self._progress.log_record
        version = oldest_version(self._stores.pd.stores())
        if version is None or version < _FIRST_VERSION or len(tasks) > 1 or ALL_TABLES - task.keys:
            return
        found: StorageSpec | str
        if task.info.has_storage_key:
            found = "the log is encrypted with a key of its storage service"
        elif self._cipher is None and (task.info.is_encrypted or what.backup.storage.has_key):
            found = "the log is encrypted, and the backups are not"
        elif begun and self._progress.log_task == task.id and begun.key_check != self._key_check:
            had = f"the key with the fingerprint {begun.key_check}" if begun.key_check else "no key"
            found = f"the earlier run has copied files with {had}"
        else:
            named = self._request.log, what.backup.storage if what.backup.storage.bucket else None
            known, owner = [*filter(None, named)], str(begun.uuid) if begun else ""
            found = TaskStorageFinder(
                self._stores, task.info, known, owner, what.fetching.work_dir, is_dry_run
            ).find()
        if not isinstance(found, str):
            found = self._key_obstacle(task, found) or found
        if not isinstance(found, str):
            self.spec, self.task_id, self._may_write = found, task.id, not is_dry_run
            return
        problem = f"ingested files cannot be copied to {task.label}, because {found}"
        # An earlier run could use this log, so the obstacle is most likely a passing one.
        is_loading = any(each.stage is not Stage.NEW for each in self._pending.values())
        is_own = is_loading and self._progress.log_task == task.id
        if is_own and not what.verdict.allows(Overrule.LOG_TASK):
            raise ClusterError(
                f"cannot continue the restore now: {problem}",
                remedy="The loaded rows are kept, so try again later with the same command. If "
                "the cause is permanent, see docs/restore.md#a-log-that-stays-unusable",
            )
        tell(routine(problem))

    def _key_obstacle(self, task: LogTask, spec: StorageSpec) -> str:
        """Return why br could not read the copies in the log `spec` after some backup, or ""."""
        start_ts = task.info.start_ts
        with open_log(spec) as log, suppress(CorruptionError):  # Then older backups count too.
            start_ts = max(start_ts, read_truncation(RootBackupDir(log, root_name(log))))
        with open_storage(self._request.into.what.backup.storage) as repository:
            return key_obstacle(repository, self._stores.pd.cluster_id, start_ts)

    def keep_hosts(self, pool: HostPool) -> str:
        """Drop the hosts that cannot write to the log, and return the reason if none is left."""
        return pool.keep(check_writable, self.spec) if self.spec and self._may_write else ""

    def _settle(self, recorded: set[int]) -> None:
        """Note that the open record has ended with the table IDs `recorded`."""
        for each in self._pending.values():
            each.is_in_log = each.id in recorded
            each.log_task = each.log_task if each.is_in_log else ""
        self._progress.log_record, self._progress.log_task, self._record = None, "", None

    @property
    def _pending(self) -> dict[TableName, TableProgress]:
        return {name: e for name, e in self._records.items() if e.log_task and not e.is_in_log}

    def begin(self, created: Mapping[TableName, Table], checkpoint: Checkpoint[Progress]) -> None:
        """Write the unfinished record for the `created` tables, before any of them is loaded."""
        progress, pd = self._progress, self._stores.pd
        if self.spec is None or not (self._pending.keys() & created.keys() or progress.log_record):
            return
        if progress.log_record is None:
            progress.log_record = RecordId(pd.tso(), uuid.uuid4(), self._key_check)
            progress.log_task = self.task_id
            checkpoint.save()
        self._record = LogRecord(self.spec, progress.log_record)
        self._record.begin(pd.wait)

    def copy_of(self, table: TableProgress, number: int) -> RangeCopy | None:
        """Return the place in the log for a table's key range `number`, if it needs one."""
        if self._record is None or not table.log_task or table.is_in_log:
            return None
        return self._record.copy_of(_label(table, number), self._cipher)

    def finish(self, created: Mapping[TableName, Table], checkpoint: Checkpoint[Progress]) -> None:
        """Finish the record, once the tables are loaded."""
        if (record := self._record) is None or self.spec is None:
            return
        pending = self._pending.items()
        loaded = [(created[n], e) for n, e in pending if n in created and e.stage >= Stage.LOADED]
        recorded = set[int]()
        if record.is_stored():  # The task can have been stopped, and its storage moved away.
            tables = ((physical_ids(table), _labels(own)) for table, own in loaded)
            work_dir = self._request.into.what.fetching.work_dir
            recorded = record.finish(tables, self._stores.pd.tso, work_dir)
        self._settle(recorded)
        checkpoint.save()
        record.remove_lists(label for _, own in loaded for label in _labels(own))
        remove_probes(self.spec)


def _label(table: TableProgress, number: int) -> str:
    return f"{table.id}_{table.slicing}_{number}"


def _labels(table: TableProgress) -> Iterator[str]:
    for start, end in table.slices.within(0, max(table.slices.bounds, default=0)):
        yield from (_label(table, number) for number in range(start, end))
