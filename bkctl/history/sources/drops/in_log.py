"""Find the last moment before a DROP or TRUNCATE in a log.

A DDL job first changes the definition, and then waits for the transactions that still use the old
one. Their rows are committed after that change, so no snapshot has them together with the table.
The moment is then their last commit, with the job's changes of the definitions hidden.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache

from bkctl.codec.tso import describe_ts, format_ts
from bkctl.errors import Advice, UsageError
from bkctl.history.sources.drops.in_backups import is_in_later_backup
from bkctl.history.sources.drops.request import DropRequest, queued_jobs
from bkctl.history.sources.drops.statement import (
    Moment,
    Statement,
    find_statement,
    has_selected,
    selected_ids,
)
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.backup import LogBackup
from bkctl.pitr.log.base import earliest_base_end, open_base
from bkctl.pitr.log.schemas import schema_reader_at
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.backupmeta.names import LATEST
from bkctl.repository.read.chain_reader import ChainReader, open_chain
from bkctl.storage.base import Storage
from bkctl.tidb.schema.ddl_jobs import HISTORY
from bkctl.tidb.schema.drop_jobs import DAY, QUEUE_KEYS, DropJobs
from bkctl.tidb.schema.meta_reader import TableInfo, read_database
from bkctl.tidb.schema.table_info_header import read_name
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END, hash_range, split_hash_key

_WITHOUT_LOG = dict.fromkeys(("log_url", "backup", "name", "names"))
_Object = int | tuple[int, str]
"""A table or database: its ID, or its lower-case name after the ID of its database or 0."""


def moment_in_log(request: DropRequest, storage: Storage, log: LogBackup) -> Moment:
    """Return the last moment before the newest drop of the selected tables.

    Raise UsageError if there is no such drop, or if no base backup precedes it.
    """
    choice, wanted, end_ts = request.backup, request.wanted, log.range.end_ts
    first_ts = earliest_base_end(storage, log, choice.store_id)

    def base(ts: int) -> ChainReader:
        return open_base(storage, log, ts, store_id=choice.store_id, cipher=choice.cipher)

    @cache
    def tables_at(ts: int) -> list[TableInfo]:
        ts = min(max(ts, first_ts), end_ts)
        return list(schema_reader_at(base(ts), log, ts).matching(wanted))

    jobs = DropJobs(wanted)
    logged = LogWindow(log, log.range.start_ts, end_ts)
    jobs.read(
        (e.value for e in logged.versions(*hash_range(HISTORY)) if e.value), end_ts, log.where
    )
    known_until = 0 if request.ask_cluster(jobs, log.cluster_id) else end_ts
    if known_until:
        jobs.read_queue(queued_jobs(_queued_rows(log)), log.where)
    if (statement := find_statement(jobs, tables_at, choice.at)) is None:
        raise _no_drop(log, is_known=not known_until)
    if statement.finished_ts > end_ts:
        ts = min(statement.intact_ts, end_ts)
        if unfinished := next((each for each in statement.drops if each.is_unfinished), None):
            raise UsageError(
                f"--before-drop: transactions can add rows until the {unfinished} ends; repeat "
                "the command when ADMIN SHOW DDL JOBS shows it as synced, and the log has that time"
            ).advising(Advice("To do without these rows", {"before_drop": None, "at": ts}))
        return Moment(ts, None, statement, known_until, is_after_log=True)
    if statement.intact_ts < first_ts or not first_ts:
        raise UsageError(
            f"--before-drop: the log cannot be applied, because no backup ends between its start "
            f"at {format_ts(log.range.start_ts)} and the {statement}"
        ).advising(Advice("To use an older backup", _WITHOUT_LOG))
    before, start_ts = tables_at(statement.intact_ts), statement.intact_ts
    since = max(statement.drops[0].submitted_ts, log.range.start_ts)
    window = LogWindow(log, since, statement.finished_ts)
    last = _last_write(window, _removed(before, request, statement))
    ts, name = max(start_ts, last), choice.name
    if ts > start_ts and name in (None, LATEST):  # A later backup may already lack the tables.
        name = open_chain(
            storage, None, start_ts, store_id=choice.store_id, cipher=choice.cipher
        ).backups[-1]
    hidden = frozenset(_changes(LogWindow(log, start_ts, ts), statement))
    may_be_outdated = bool(known_until) and (
        has_selected(tables_at(end_ts), wanted) or is_in_later_backup(request, storage, end_ts)
    )
    return Moment(
        ts, name, statement, known_until, may_be_outdated, hidden, is_exact=True, is_idle=not last
    )


def _queued_rows(log: LogBackup) -> Iterator[bytes]:
    """Return the rows of the DDL jobs that are unfinished at the log's end, from its last day."""
    window = LogWindow(log, max(log.range.start_ts, log.range.end_ts - DAY), log.range.end_ts)
    return (each.value for each in window.newest(*QUEUE_KEYS) if each.value)


def _removed(tables: list[TableInfo], request: DropRequest, statement: Statement) -> set[int]:
    """Return the selected IDs of the `tables` whose rows the statement has removed."""
    old_ids = {id for each in statement.drops for id in each.old_ids}
    selected = ((each.id, id) for each in tables for id in selected_ids(each, request.wanted))
    return {id for table_id, id in selected if table_id in old_ids or id in old_ids}


def _last_write(log: LogWindow, ids: set[int]) -> int:
    versions = (
        e for keys in keys_of_ids(ids).ranges for e in log.versions(keys.start_key, keys.end_key)
    )
    return max((each.commit_ts for each in versions), default=0)


def _changes(log: LogWindow, statement: Statement) -> Iterator[tuple[bytes, int]]:
    """Yield the key and commit timestamp of the statement's changes to the schemas."""
    if log.start_ts == log.end_ts:
        return
    since: dict[_Object, int] = {}
    for drop in reversed(statement.drops):
        name = (drop.database_id, drop.table.lower()) if drop.table else (0, drop.database.lower())
        ids = (drop.table_id, drop.new_id) if drop.table else (drop.database_id,)
        since |= dict.fromkeys((name, *ids, *drop.old_ids), drop.intact_ts)
    for each in log.versions(SCHEMAS, SCHEMAS_END):
        if any(since.get(e, MAX_TS) < each.commit_ts for e in _changed(each.key, each.value)):
            yield each.key, each.commit_ts


def _changed(key: bytes, value: bytes | None) -> Iterator[_Object]:
    """Yield the ID of the table or database that a write to the schemas changes, and its name.

    The name matters because it can be created again while the statement drops the next one.
    """
    name, field = split_hash_key(key)
    kind, _, number = field.partition(b":")
    if not number.isdigit() or (value is not None and kind not in (b"DB", b"Table")):
        return  # The late transactions may have advanced an ID counter.
    yield int(number)
    if value and name == b"DBs":
        yield 0, read_database(value).name.lower()
    elif value and (database := name.removeprefix(b"DB:")).isdigit():
        yield int(database), (read_name(value) or "").lower()


def _no_drop(log: LogBackup, *, is_known: bool) -> UsageError:
    problem = "--before-drop: no DROP or TRUNCATE of the selected tables is in the log"
    problem += f", which covers {log.range.describe()}"
    if is_known:
        problem += ", and the cluster has no later one; check --filter"
    else:
        problem += ". For a later one, repeat the command when the log has reached it, or add --pd"
    return UsageError(problem).advising(
        Advice(f"To get the tables as of {describe_ts(log.range.end_ts)}", {"before_drop": None}),
        Advice("To look for an earlier one in the backups", _WITHOUT_LOG),
    )
