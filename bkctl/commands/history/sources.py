"""Declare the options that name a source of changes, and open that source."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, cast

from msgspec import structs
from typer import Option
from typer.main import get_current_context  # type: ignore[attr-defined]

from bkctl.codec.tso import BeforeMillisecond, compose, end_of_millisecond, fit_end, format_ts
from bkctl.commands.framework.config_file import value_origin
from bkctl.commands.framework.declare import notify, only_if_given, option, parse_ts
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.history.selection import TransactionNotFoundError, TransactionStart
from bkctl.commands.options.overrule import OverruleFindings
from bkctl.commands.options.selection.time_range import check_clock
from bkctl.commands.options.source.store import Dbs, SourceAccess
from bkctl.commands.options.source.store_choice import overridden_options, with_defaults
from bkctl.commands.options.source.tls import TlsOptions
from bkctl.commands.options.source.topology import TopologyOptions, pd_of_topology, remote_workers
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.options.stored.log_backup import LogOptions
from bkctl.commands.options.stored.repository import Backups
from bkctl.commands.runtime.verdict import current_gate, current_verdict, knowledge
from bkctl.errors import Advice, BkctlError, GcPassedError, UsageError
from bkctl.history.sources.omissions import Omissions
from bkctl.history.sources.safe_point import OLDER_SOURCES, STOP_GC, Collected
from bkctl.verdict.notice import routine

if TYPE_CHECKING:
    from typer import Context

    from bkctl.history.model import History
    from bkctl.history.sources.cluster import ClusterHistory
    from bkctl.history.sources.stores import StoreHistory
    from bkctl.pitr.log.backup import LogBackup
    from bkctl.repository.read.chain_reader import ChainReader
    from bkctl.source.model.request import SourceRequest

# TiDB holds GC back for a running transaction for at most a day (tidb_gc_max_wait_time).
_LONGEST_TRANSACTION = compose(24 * 3600 * 1000)
# By default, the safe point advances by ten minutes at a time. This is two such rounds.
_NEAR_SAFE_POINT = compose(20 * 60 * 1000)


class HistorySources(OptionGroup, frozen=True):
    """Source of the changes

    The options that select stores, a running cluster, or a repository with or without a log backup.
    """

    db: Dbs = None
    pd: Annotated[
        str | None,
        option(
            "--pd",
            metavar="URL",
            help=(
                "PD address of a running cluster to read the changes from. With --db or "
                "--topology, it supplies the current timestamp and resolves transaction locks. "
                "With --log, the log is read only if GC has passed, and the cluster shows what the "
                "log does not have."
            ),
        ),
    ] = None
    gc_safe_point: Annotated[
        int | None,
        option(
            "--gc-safe-point",
            metavar="TS",
            parser=parse_ts,
            help=(
                "The cluster's GC safe point, if neither PD nor mysql.tidb can supply it. Stores "
                "and clusters cannot show changes from before that time."
            ),
        ),
    ] = None
    tls: TlsOptions = TlsOptions()
    backups: Backups = Backups()
    encryption: Encryption = Encryption()
    overrule: OverruleFindings = None
    # In a configuration file, these two options are meant for backups.
    allow_gaps: Annotated[
        bool,
        Option(
            "--allow-gaps",
            callback=only_if_given,
            help="Read what the source has despite gaps, list their keys, and exit with 8.",
        ),
    ] = False
    skip_damaged: Annotated[
        bool,
        Option(
            "--skip-damaged",
            callback=only_if_given,
            help="Leave out the keys whose history is corrupt, list them, and exit with 8.",
        ),
    ] = False
    log: LogOptions = LogOptions()
    access: SourceAccess = SourceAccess()
    hosts: TopologyOptions = TopologyOptions()


@contextlib.contextmanager
def open_history(
    sources: HistorySources,
    start_ts: int,
    end_ts: int | None,
    rules: Sequence[str] | None = None,
    omissions: Omissions | None = None,
) -> Iterator[History]:
    """Open the source that the options select, and yield its row changes in (start_ts, end_ts].

    `end_ts` must not be before `start_ts`; None means the newest time that the source has. If
    `start_ts` was derived from --txn, the history may start later, where the source does. `rules`
    are the values of --filter, so that backups of only those tables can be used. `omissions`
    gets the keys that cannot be read, which are listed when the block ends.
    """
    sources, omissions = _without_overridden(sources), omissions or Omissions()
    with contextlib.ExitStack() as stack:
        stack.callback(omissions.admit)
        first = start_ts
        while True:
            try:
                history = stack.enter_context(
                    _open_source(sources, first, end_ts, rules, omissions)
                )
                break
            except GcPassedError as e:
                if e.safe_point is None or e.safe_point > _latest_start(start_ts, end_ts):
                    raise
                first = e.safe_point
                if isinstance(start_ts, TransactionStart):
                    notify(
                        routine(
                            f"looking for the commit after the GC safe point {format_ts(first)}"
                        )
                    )
        try:
            yield history
        except BkctlError as e:
            is_by_id = isinstance(start_ts, TransactionStart)
            if is_by_id and isinstance(e, TransactionNotFoundError) and e.oldest < history.start_ts:
                raise _before_source(e, history.start_ts, is_gc=first > start_ts) from None
            if not isinstance(e, GcPassedError):
                _warn_near_safe_point(history)
            raise


def wait_for_source(sources: HistorySources, start_ts: int, end_ts: int | None) -> None:
    """Wait until a running log has the commits up to `end_ts`, or else those up to `start_ts`.

    With --pd there is no need, because the cluster has the later commits.
    """
    from bkctl.commands.runtime.log_wait import wait_for_log

    sources = _without_overridden(sources)
    if sources.log.log_url is not None and sources.pd is None:
        can_end_earlier = end_ts is not None and not isinstance(start_ts, TransactionStart)
        wait_for_log(sources.log, end_ts or start_ts, "end_ts" if can_end_earlier else "")


def reads_stores(sources: HistorySources) -> bool:
    """Return whether the options select the stores' data directories."""
    sources = _without_overridden(sources)
    return bool(sources.db or (sources.hosts.topology and not sources.backups.storage))


@contextlib.contextmanager
def open_remains(
    sources: HistorySources,
    start_ts: int,
    safe_point: int,
    omissions: Omissions,
    end_ts: int | None = None,
) -> Iterator[StoreHistory]:
    """Yield the history since `start_ts` that survives in the stores after GC to `safe_point`."""
    sources = _without_overridden(sources)
    with contextlib.ExitStack() as stack:
        stack.callback(omissions.admit)
        while True:
            try:
                opened = _store_history(sources, int(start_ts), end_ts, omissions, safe_point)
                history = stack.enter_context(opened)
                break
            except GcPassedError as e:
                if e.safe_point is None or e.safe_point <= safe_point:
                    raise
                safe_point = e.safe_point
        yield history


def _before_source(missing: TransactionNotFoundError, start_ts: int, *, is_gc: bool) -> UsageError:
    """Return the error for a transaction that may have committed before the history starts.

    `start_ts` is the start of the history, and `is_gc` means that it is the GC safe point.
    """
    cause = (
        f"{missing}. Transaction {missing.oldest} may have been committed before the source starts "
        f"at {format_ts(start_ts)}"
    )
    if not is_gc:
        return UsageError(
            f"{cause}; specify a repository with an older backup that the log continues"
        )
    error = GcPassedError(f"{STOP_GC}. {cause}; that is the GC safe point, so {OLDER_SOURCES}")
    error.safe_point = start_ts
    return error


def _warn_near_safe_point(history: History) -> None:
    """Tell the user how to stop GC if it may soon remove the versions that the command needs."""
    point = (
        history.gc.safe_point if isinstance(history, Collected) and history.gc.has_tidb else None
    )
    if point and history.start_ts - point < _NEAR_SAFE_POINT:
        notify(f"{STOP_GC}. Its safe point {format_ts(point)} is close to the selected changes")


def _latest_start(start_ts: int, end_ts: int | None) -> int:
    """Return the latest TSO at which a history can start, and still have the selected commits.

    If `start_ts` is a transaction's ID, the result is later, because only its commit is needed.
    """
    latest = int(start_ts)
    if isinstance(start_ts, TransactionStart):
        latest += _LONGEST_TRANSACTION
    elif isinstance(start_ts, BeforeMillisecond):
        latest += 1
    return latest if end_ts is None else min(latest, end_ts)


def _open_source(
    sources: HistorySources,
    start_ts: int,
    end_ts: int | None,
    rules: Sequence[str] | None,
    omissions: Omissions,
) -> contextlib.AbstractContextManager[History]:
    if sources.backups.storage is not None and not sources.db:
        if sources.log.log_url is None:
            return _backup_history(sources, start_ts, end_ts, rules, omissions)
        return _log_history(sources, start_ts, end_ts, rules, omissions)
    start_ts, end_ts = int(start_ts), None if end_ts is None else int(end_ts)
    if sources.db or sources.hosts.topology is not None:
        return _store_history(sources, start_ts, end_ts, omissions)
    if sources.pd is not None:
        return _cluster_history(sources, start_ts, end_ts)
    raise UsageError(
        "no source of changes: specify --pd (a running cluster), --db (TiKV data directories), "
        "--topology (the stores on their hosts) or --storage (backups, with --log for a log "
        "backup)"
    )


def _without_overridden(sources: HistorySources) -> HistorySources:
    """Drop the configured sources that the command line overrides.

    A configured topology is usually meant for backups, so any other source overrides it.
    Raise UsageError if the command line itself names sources that exclude each other.
    """
    ctx = get_current_context(silent=True)
    storage, log_url = sources.backups.storage, sources.log.log_url
    values = {"db": sources.db, "pd": sources.pd, "storage": storage, "log_url": log_url}
    values["topology"] = sources.hosts.topology
    typed = {
        name for name, value in values.items() if value and not (ctx and value_origin(ctx, name))
    }
    if "topology" not in typed and (typed or sources.db or sources.pd or storage):
        sources = with_defaults(sources, {"topology"})
    elif ctx is not None and sources.hosts.topology is not None:
        sources = with_defaults(sources, overridden_options(cast("Context", ctx)))
    if typed & {"storage", "log_url"}:
        if stores := sorted(typed & {"db", "topology"}):
            other = "--storage" if "storage" in typed else "--log"
            raise UsageError(
                f"--{stores[0]} and {other} cannot be used together; specify only one source"
            )
        if storage is None:
            raise UsageError(
                "--log requires --storage, because the old values of rows come from a backup; "
                "specify a repository with a backup that was taken while the log was running"
            )
        if "pd" in typed and log_url is None:
            raise UsageError(
                "--pd and --storage cannot be used together without --log; add --log, or specify "
                "only one source"
            )
        return structs.replace(sources, db=None, pd=sources.pd if "pd" in typed else None)
    if typed:
        backups = structs.replace(sources.backups, storage=None)
        return structs.replace(sources, db=sources.db if "db" in typed else None, backups=backups)
    return structs.replace(sources, db=None) if storage else sources


@contextlib.contextmanager
def _store_history(
    sources: HistorySources,
    start_ts: int,
    end_ts: int | None,
    omissions: Omissions,
    intact_ts: int = 0,
) -> Iterator[StoreHistory]:
    from bkctl.history.sources.stores import store_history
    from bkctl.source.workers import backup_workers

    access = sources.access
    remote = sources.hosts.stores(
        access, sources.pd, sources.tls, db=sources.db, store_id=sources.backups.store_id
    )
    if remote is not None:
        pd, tls = pd_of_topology(remote, sources.pd, sources.tls)
        sources = structs.replace(sources, db=list(map(str, remote.paths)), pd=pd, tls=tls)
    request = access.proving(_store_request(sources, end_ts))
    with (
        backup_workers(1) if remote is None else remote_workers(remote) as executor,
        store_history(request, executor, start_ts, end_ts, notify, intact_ts, omissions) as history,
    ):
        yield history


def _store_request(sources: HistorySources, end_ts: int | None) -> SourceRequest:
    """Return the settings for opening the stores."""
    from bkctl.source.locks import OnlineCluster
    from bkctl.source.model.scope import Scope

    store_id = sources.backups.store_id
    stores = sources.access.openings(
        sources.db, salvages=bool(sources.skip_damaged), store_id=store_id
    )
    if end_ts is None:
        check_clock(each.path for each in stores)
    return structs.replace(
        sources.access.request(stores, Scope(0), store_id),
        gc_safe_point=sources.gc_safe_point,
        cluster=None if sources.pd is None else OnlineCluster(sources.pd, sources.tls.make()),
    )


def _cluster_history(
    sources: HistorySources, start_ts: int, end_ts: int | None
) -> contextlib.AbstractContextManager[ClusterHistory]:
    from bkctl.history.sources.cluster import cluster_history

    assert sources.pd is not None
    tls, point, work_dir = sources.tls.make(), sources.gc_safe_point, sources.access.work_dir
    return cluster_history(
        sources.pd, tls, start_ts, end_ts, notify, gc_safe_point=point, work_dir=work_dir
    )


def _admit(
    sources: HistorySources, rules: Sequence[str] | None, history: History, chain: ChainReader
) -> None:
    """Pass the keys of the tables that `rules` select through the command's gate."""
    from bkctl.history.schemas import physical_tables
    from bkctl.keys import ALL_KEYS
    from bkctl.repository.backup_dir.table_scope import keys_of_ids
    from bkctl.repository.read.gate import findings_of, minority_regions
    from bkctl.tidb.table_filter import TableFilter
    from bkctl.tidb.tablecodec import SCHEMA_KEYS

    spec, keys = sources.backups.spec(chain.cipher), ALL_KEYS
    if rules:
        # Finding the tables reads the history's DDL, which is rarely needed here.
        current_gate().authenticate(spec, chain.chain, chain.catalog)
        found = findings_of(spec, chain.chain, chain.catalog)
        if not (found or any(minority_regions(chain.chain, keys))):
            return
        wanted = TableFilter.parse(rules)
        ids = (each.id for each in physical_tables(history, wanted) if each.matches(wanted))
        keys = SCHEMA_KEYS | keys_of_ids(ids)
    current_gate().admit(spec, chain.chain, keys, chain.catalog)


@contextlib.contextmanager
def _backup_history(
    sources: HistorySources,
    start_ts: int,
    end_ts: int | None,
    rules: Sequence[str] | None,
    omissions: Omissions,
) -> Iterator[History]:
    from bkctl.history.sources.backups import backup_history
    from bkctl.storage.url import open_storage
    from bkctl.tidb.table_filter import TableFilter

    tables = TableFilter.parse(rules) if rules else None
    if isinstance(start_ts, BeforeMillisecond):  # a backup that is listed at that time is meant
        start_ts = end_of_millisecond(start_ts + 1)
    cipher, store_id = sources.encryption.cipher(), sources.backups.store_id
    with (
        open_storage(
            sources.backups.spec(cipher, skips_damaged=omissions.skips_damaged)
        ) as storage,
        backup_history(
            storage,
            start_ts,
            end_ts,
            cipher=cipher,
            store_id=store_id,
            tables=tables,
            admit=partial(_admit, sources, rules),
            omissions=omissions,
            work_dir=sources.access.work_dir,
        ) as history,
    ):
        yield history


@contextlib.contextmanager
def _log_history(
    sources: HistorySources,
    start_ts: int,
    end_ts: int | None,
    rules: Sequence[str] | None,
    omissions: Omissions,
) -> Iterator[History]:
    """Yield the row changes in a log backup, followed with --pd by the cluster's newer changes.

    If the cluster still has the entire time range, it is the only source, because it also has the
    rows that were ingested or are outside the table filter of the log backup task.
    """
    from bkctl.history.sources.joined import JoinedHistory
    from bkctl.history.sources.log import log_history
    from bkctl.pitr.log.base import earliest_base_end
    from bkctl.pitr.log.damage import LogSalvage
    from bkctl.pitr.replay.evidence.witnesses import running_cluster
    from bkctl.storage.url import open_storage

    cipher = sources.encryption.cipher()
    wait_for_source(sources, start_ts, end_ts)
    with contextlib.ExitStack() as stack:
        log = stack.enter_context(sources.log.open(cipher))
        checkpoint, later = log.range.end_ts, None
        latest, start_ts = _latest_start(start_ts, end_ts), int(start_ts)
        if end_ts is not None:
            end_ts = fit_end(end_ts, checkpoint) if sources.pd is None else int(end_ts)
        if sources.pd is not None and start_ts < checkpoint:
            whole = None
            with contextlib.suppress(GcPassedError):
                whole = stack.enter_context(_after_log(sources, log, start_ts, end_ts))
            if whole is not None:
                yield whole
                return
        if sources.pd is not None and (end_ts is None or end_ts > checkpoint):
            later = stack.enter_context(_after_log(sources, log, max(start_ts, checkpoint), end_ts))
            if start_ts >= checkpoint:
                yield later
                return
            end_ts = checkpoint
        storage = stack.enter_context(
            open_storage(sources.backups.spec(cipher, skips_damaged=omissions.skips_damaged))
        )
        if start_ts < latest:
            first = earliest_base_end(storage, log, sources.backups.store_id)
            if start_ts < first <= min(latest, checkpoint):
                start_ts = first
        if omissions.skips_damaged:
            omissions.log = LogSalvage()
            log = log.salvaging(omissions.log)
        tls = sources.tls.make() if sources.pd else None
        opened = log_history(
            storage,
            log,
            start_ts,
            end_ts,
            cipher=cipher,
            store_id=sources.backups.store_id,
            work_dir=sources.access.work_dir,
            cluster=stack.enter_context(running_cluster(sources.pd, tls, log)),
            admit=partial(_admit, sources, rules),
            repository=sources.backups.spec(cipher),
            verdict=current_verdict(),
        )
        earlier = stack.enter_context(opened)
        knowledge().cross_check = lambda: earlier.cross_check
        yield earlier if later is None else JoinedHistory(earlier, later)


@contextlib.contextmanager
def _after_log(
    sources: HistorySources, log: LogBackup, start_ts: int, end_ts: int | None
) -> Iterator[History]:
    """Yield the running cluster's row changes from `start_ts`, to continue the log backup `log`.

    First check that the log backup belongs to that cluster.
    """
    with contextlib.ExitStack() as stack:
        try:
            history = stack.enter_context(_cluster_history(sources, start_ts, end_ts))
        except GcPassedError:
            raise GcPassedError(
                f"{STOP_GC}. {log.where}: the log backup ends at {format_ts(log.range.end_ts)}, "
                f"and the cluster's GC safe point is past {format_ts(start_ts)}, so the changes in "
                "between are unknown"
            ).advising(Advice("To read only the log", {"pd": None})) from None
        if not log.is_of_cluster(history.cluster_id):
            raise UsageError(
                f"{log.where}: the log backup is of cluster {log.cluster_id}, but --pd belongs to "
                f"cluster {history.cluster_id}; specify the PD of the log's cluster, or omit --pd"
            )
        yield history
