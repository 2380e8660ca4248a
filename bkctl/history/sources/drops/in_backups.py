"""Find the newest backup that has tables or partitions as they were before a DROP or TRUNCATE."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from itertools import takewhile

from msgspec.structs import replace

from bkctl.codec.tso import format_ts
from bkctl.errors import BACKUP_ARGUMENT, Advice, DamagedBackupError, NoSuchTableError, UsageError
from bkctl.history.sources.drops.request import DropRequest, queued_jobs
from bkctl.history.sources.drops.statement import (
    Moment,
    SeveralMomentsError,
    Statement,
    exact_rule,
    find_statement,
    first_statement,
    has_selected,
    other_tables,
    selected_ids,
)
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.schemas import has_meta_keys
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.table_search import TableSearch, jobs_in_history_table
from bkctl.storage.base import Storage
from bkctl.tidb.schema.ddl_jobs import HISTORY
from bkctl.tidb.schema.drop_jobs import DAY, QUEUE_KEYS, DropJobs
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.tablecodec import hash_range
from bkctl.user_data import private


def moment_in_backups(request: DropRequest, storage: Storage) -> Moment:
    """Return the newest backup from before the newest drop of the selected tables.

    Without a DDL history that has the drop, the backups' table IDs decide. Raise UsageError if no
    backup has the tables, or if the cluster has not dropped them.
    """
    return _Search(request, storage).moment()


def is_in_later_backup(request: DropRequest, storage: Storage, ts: int) -> bool:
    """Return whether a backup that ends after `ts` has any of the selected tables or partitions."""
    return _Search(request, storage).has_selected_after(ts)


class _Search:
    def __init__(self, request: DropRequest, storage: Storage) -> None:
        self._request, self._storage, self._wanted = request, storage, request.wanted
        choice = request.backup
        self._backups = TableSearch(storage, request.wanted, choice.store_id, choice.cipher)

    def moment(self) -> Moment:
        request, jobs = self._request, DropJobs(self._wanted)
        newest = replace(request.backup, name=None, at=None).open(self._storage)
        in_meta_keys = (value for _, value in newest.pairs(*hash_range(HISTORY)))
        stored = in_meta_keys if has_meta_keys(newest) else jobs_in_history_table(newest)
        jobs.read(stored, newest.end_ts, newest.backups[-1])
        is_asked = request.ask_cluster(jobs, newest.newest[1].cluster_id)
        if not is_asked:
            rows = (row for _, row in newest.pairs(*QUEUE_KEYS))
            jobs.read_queue(queued_jobs(rows), newest.backups[-1])
        known_until = 0 if is_asked else newest.end_ts
        tables_at = cache(self._tables_at)
        if request.backup.name is not None:
            chain = request.backup.open(self._storage)
            statement = first_statement(jobs, tables_at, chain.end_ts)
        elif (statement := find_statement(jobs, tables_at, request.backup.at)) is not None:
            self._check_newest(chain := self._before(statement), statement.intact_ts)
        elif is_asked:
            raise UsageError(
                "--before-drop: the cluster's DDL history has no DROP or TRUNCATE of the selected "
                "tables; check --filter"
            ).advising(Advice("To use the newest backup", {"before_drop": None}))
        else:
            self._check_newest(chain := self._by_ids(has_history=jobs.has_jobs), MAX_TS)
        name = request.backup.name or chain.backups[-1]
        may_be_outdated = not is_asked and self.has_selected_after(chain.end_ts)
        return Moment(chain.end_ts, name, statement, known_until, may_be_outdated)

    def has_selected_after(self, ts: int) -> bool:
        newer = takewhile(lambda found: found[0].end_ts > ts, self._backups.chains())
        return any(has_selected(tables, self._wanted) for _, tables in newer)

    def _check_newest(self, chain: ChainReader, until: int) -> None:
        """Raise DamagedBackupError if a skipped backup that ends by `until` is after `chain`."""
        for name, (end_ts, problem) in self._backups.unreadable.items():
            if chain.end_ts < end_ts <= until:
                raise DamagedBackupError(
                    f"--before-drop: backup {name} may have newer rows, but cannot be read: "
                    f"{problem}"
                ).advising(
                    Advice("To try it", {BACKUP_ARGUMENT: name}),
                    Advice("To use the older backup", {BACKUP_ARGUMENT: chain.backups[-1]}),
                )

    def _tables_at(self, ts: int) -> list[TableInfo]:
        for at in (ts, None):
            if found := next((tables for _, tables in self._backups.chains(at) if tables), None):
                return found
        return []

    def _before(self, statement: Statement) -> ChainReader:
        """Return the newest backup that has the IDs whose rows the statement has removed."""
        namesake = None
        for chain, tables in self._backups.chains(statement.intact_ts):
            ids = {id for each in tables for id in selected_ids(each, self._wanted)}
            if ids and all(drop.old_ids & ids for drop in statement.drops if drop.old_ids):
                return chain
            for drop in (each for each in statement.drops if each.table and not each.old_ids & ids):
                table = chain.table(drop.table_id)
                if table is not None and not table.matches(self._wanted):
                    rule = exact_rule(table.database.name, table.name)
                    values = {BACKUP_ARGUMENT: chain.backups[-1], **other_tables((rule,))}
                    raise UsageError(
                        f"--before-drop: the table was renamed before the {drop}. Backup "
                        f"{chain.backups[-1]} has it as {private(table.full_name)}"
                    ).advising(Advice("To use that name", values))
            namesake = namesake or (chain if tables else None)
        problem = f"--before-drop: no backup has all that the {statement} has removed"
        if namesake is None:
            raise UsageError(f"{problem}; if a log backup has it, add --log")
        raise UsageError(
            f"{problem}; if a log backup has it, add --log. Backup {namesake.backups[-1]} has "
            f"older tables of the selected names, as of {format_ts(namesake.end_ts)}"
        ).advising(Advice("To use it", {BACKUP_ARGUMENT: namesake.backups[-1]}))

    def _by_ids(self, *, has_history: bool) -> ChainReader:
        """Return the newest backup with an ID that later ones lack, or else with the tables."""
        newest, later_ids = None, set[int]()
        for chain, tables in self._backups.chains():
            if tables and not self._backups.has_partitions(tables):
                later_ids.update(id for each in tables for id in each.physical_ids)
                continue
            lost = [e for e in tables if later_ids and selected_ids(e, self._wanted) - later_ids]
            if lost or (tables and has_history):
                self._check_not_replaced(chain, lost)
                return chain
            newest = newest or (chain if tables else None)
            later_ids.update(id for each in chain.tables() for id in each.physical_ids)
        if newest is None:
            raise NoSuchTableError(
                f"--filter {private(' '.join(self._wanted.texts))}: no backup has the selected "
                "tables or partitions; check the spelling, or add --log"
            )
        return newest

    def _check_not_replaced(self, chain: ChainReader, lost: Sequence[TableInfo]) -> None:
        """Raise UsageError if the `lost` tables had other IDs in the day before `chain`."""
        names = {each.full_name.lower() for each in lost}
        ids = {id for each in lost for id in selected_ids(each, self._wanted)}
        for older, tables in self._backups.chains(chain.end_ts - 1) if lost else ():
            namesakes = (each for each in tables if each.full_name.lower() in names)
            if any(selected_ids(each, self._wanted) - ids for each in namesakes):
                raise SeveralMomentsError(
                    f"--before-drop: a DROP or TRUNCATE has removed selected rows both before and "
                    f"after backup {chain.backups[-1]}; add --pd to see the statements"
                ).advising(
                    *(
                        Advice(
                            f"For the rows as of {format_ts(each.end_ts)}",
                            {BACKUP_ARGUMENT: each.backups[-1]},
                        )
                        for each in (older, chain)
                    )
                )
            if older.end_ts <= chain.end_ts - DAY:
                return
