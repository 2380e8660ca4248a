"""Open the source of `bkctl export`: a backup chain, or TiKV stores."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import structs

from bkctl.codec.tso import parse_timestamp
from bkctl.commands.framework.declare import notify
from bkctl.commands.options.selection.time_range import check_clock
from bkctl.commands.options.source.store import check_comparable
from bkctl.commands.options.stored.fill import filled, locate_older
from bkctl.commands.restore.before_drop import before_drop
from bkctl.commands.runtime.point_in_time import replayed
from bkctl.commands.runtime.verdict import current_gate
from bkctl.errors import CancelledError

if TYPE_CHECKING:
    from bkctl.commands.export.options import ExportOptions
    from bkctl.commands.options.selection.raw_kv import RawOfVersion
    from bkctl.commands.options.source.store import SourceAccess
    from bkctl.commands.runtime.signals import Stop
    from bkctl.export.model.request import ExportRequest
    from bkctl.export.output.destination import Destination
    from bkctl.export.sources.source import Contents
    from bkctl.pitr.replay.backup import ReplayedBackup
    from bkctl.pitr.replay.fill import Filled
    from bkctl.remote.topology.executor import RemoteCluster
    from bkctl.repository.read.chain_reader import BackupChoice
    from bkctl.security import Tls
    from bkctl.source.model.request import SourceRequest
    from bkctl.source.workers import Executor


@contextlib.contextmanager
def open_backup_contents(
    options: ExportOptions, request: ExportRequest, destination: Destination, stop: Stop
) -> Iterator[Contents]:
    """Open the backup to export, with the backups that it depends on.

    NAME or --at selects it, and --resume and --before-drop complete that choice. --log and
    --fill-from then replace it with a temporary backup, which builds on it.
    """
    from bkctl.export.sources.from_chain import chain_contents
    from bkctl.repository.read.chain_reader import BackupChoice

    backups, log_backup, cipher = options.backups, options.log_backup, options.encryption.cipher()
    pd, tls = options.pd, options.tls.make() if options.pd else None
    spec = backups.spec(cipher, skips_damaged=request.skips_damaged)
    name = options.names[0] if options.names else None
    backup = BackupChoice(spec, name, options.at, backups.store_id, cipher, current_gate())
    if request.resume:
        backup = _as_interrupted(backup, options, destination)
    if options.before_drop:
        backup = before_drop(backup, request.tables, log_backup, pd, tls, resumes=request.resume)
    with contextlib.ExitStack() as stack:
        if log_backup.log_url is not None:
            replay = _replaying(backup, options, request, destination, tls, stop)
            backup = _in_place_of(backup, stack.enter_context(replay))
        elif options.fill_from is not None:
            fill = _filling(backup, options.fill_from, request, stop)
            backup = _in_place_of(backup, stack.enter_context(fill))
        yield stack.enter_context(chain_contents(backup, request, stop.is_asked))


def _as_interrupted(
    backup: BackupChoice, options: ExportOptions, destination: Destination
) -> BackupChoice:
    """Return `backup` with the interrupted export's name and time, where the user gave none."""
    from bkctl.pitr.replay.fill import NAME_PREFIX

    saved = destination.saved_settings()
    chain, end_ts = saved.get("backups"), saved.get("end_ts")
    names = [str(each) for each in chain] if isinstance(chain, list) else []
    has_log = options.log_backup.log_url is not None
    if names and (has_log or (options.fill_from is not None and names[-1].startswith(NAME_PREFIX))):
        names.pop()  # That is the temporary backup.
    if names and backup.name is None and (has_log or backup.at is None):
        backup = structs.replace(backup, name=names[-1])
    if has_log and backup.at is None and isinstance(end_ts, int):
        backup = structs.replace(backup, at=end_ts)
    return backup


def _in_place_of(backup: BackupChoice, temporary: ReplayedBackup | Filled) -> BackupChoice:
    return structs.replace(backup, storage=temporary.storage, name=temporary.name, at=None)


def _replaying(
    backup: BackupChoice,
    options: ExportOptions,
    request: ExportRequest,
    destination: Destination,
    tls: Tls | None,
    stop: Stop,
) -> contextlib.AbstractContextManager[ReplayedBackup]:
    """Apply --log to `backup`, but refuse whatever can be refused before that long work."""
    from bkctl.export.output.check_destination import check_apart_from_log
    from bkctl.export.sources.from_chain import chain_contents
    from bkctl.pitr.replay.backup import Indexes, ReplayRequest, select_keys

    def check(preview: ReplayedBackup) -> None:
        # A salvage would read the entire base backup once more.
        strict = structs.replace(request, skips_damaged=False)
        with chain_contents(_in_place_of(backup, preview), strict) as contents:
            if not options.dry_run:
                settings = {**request.settings(), **contents.settings}
                destination.check_preview(settings, resumes=request.resume)

    check_apart_from_log(request.to, options.log_backup.spec())
    destination.is_started(resumes=request.resume)
    select = select_keys(request.tables)
    wanted = ReplayRequest(backup, select, Indexes.IGNORE, request.work_dir, preview=check)
    return replayed(
        options.log_backup,
        structs.replace(wanted, check=partial(_check_stop, stop), jobs=request.jobs),
        skips_damaged=request.skips_damaged,
        pd=options.pd,
        tls=tls,
        progress=options.progress.value,
    )


def _filling(
    backup: BackupChoice, fill_from: str, request: ExportRequest, stop: Stop
) -> contextlib.AbstractContextManager[Filled]:
    from bkctl.pitr.replay.backup import select_keys
    from bkctl.pitr.replay.fill import FillRequest

    older, select = locate_older(fill_from, backup.storage), select_keys(request.tables)
    skips, check = request.skips_damaged, partial(_check_stop, stop)
    return filled(FillRequest(backup, *older, select, skips, request.work_dir, check))


def _check_stop(stop: Stop) -> None:
    if stop.is_asked():
        raise CancelledError(stop.signum, "no rows were exported by this run")


def open_store_contents(
    options: ExportOptions,
    request: ExportRequest,
    cluster: RemoteCluster | None,
    destination: Destination,
    executor: Executor,
    stop: Stop,
) -> contextlib.AbstractContextManager[Contents]:
    """Take snapshots of the stores of `cluster` or --db, and keep them until the block ends."""
    from bkctl.export.sources.from_stores import store_contents
    from bkctl.process.events import Listener
    from bkctl.source.model.context import RunContext

    # The shell turns a pattern after --db into further arguments.
    paths = [*(options.db or ()), *(options.names or ())] if cluster is None else cluster.paths
    access, store_id = options.access, options.backups.store_id
    stores = stores_to_read(request, paths, options.at, access, options.raw, store_id, destination)
    if options.compare_replicas:
        check_comparable((stores.source, *stores.others))
        stores = structs.replace(stores, compares_replicas=True)
    tls = options.tls.make() if options.pd else None
    stores = access.proving(_with_running_cluster(stores, options.pd, tls))
    return store_contents(stores, request, RunContext(executor, Listener(), stop.is_asked, notify))


def stores_to_read(
    request: ExportRequest,
    paths: Sequence[str | Path],
    at: int | None,
    access: SourceAccess,
    raw: RawOfVersion,
    store_id: int | None,
    destination: Destination,
) -> SourceRequest:
    """Return the settings with which `bkctl export --db` reads TiKV stores.

    - `paths`: the stores' data directories.
    - `at`: the TSO to read at. None means now, or with --resume, the interrupted export's TSO.
    """
    from bkctl.export.model.request import PIECE_SIZE
    from bkctl.source.model.scope import Scope
    from bkctl.store.datadir.layout import any_in_use

    stores = access.openings(
        paths, api_version=raw.api_number, salvages=request.skips_damaged, store_id=store_id
    )
    ends_now = False
    if at is None:
        check_clock(store.path for store in stores)
        original_ts = destination.saved_settings().get("end_ts") if request.resume else None
        at = original_ts if isinstance(original_ts, int) else parse_timestamp("now")
        ends_now = not isinstance(original_ts, int)
    return structs.replace(
        access.request(stores, Scope(int(at), is_raw=raw.raw, family=raw.family()), store_id),
        jobs=request.jobs,
        piece_size=PIECE_SIZE,
        resolve_locks=not any_in_use([each.path for each in stores]) and not raw.raw,
        resolves_if_stopped=not raw.raw,
        allow_gaps=request.allow_gaps,
        ends_now=ends_now,
    )


def _with_running_cluster(stores: SourceRequest, pd: str | None, tls: Tls | None) -> SourceRequest:
    """Return the settings for reading stores, extended to use the PD of their cluster, if any.

    The cluster then resolves transaction locks, holds back GC during the export, and supplies the
    timestamp of an export as of now.
    """
    if pd is None or stores.scope.is_raw:
        return stores
    from bkctl.clients.settled_tso import take_settled_tso
    from bkctl.source.gc_hold import GcHold
    from bkctl.source.locks import DEFAULT_LOCK_WAIT_SECONDS, OnlineCluster, Timeout

    scope, is_now = stores.scope, stores.ends_now
    settled = take_settled_tso(pd, tls, notify, not_before=0 if is_now else scope.end_ts)
    if settled is not None and is_now:
        scope = structs.replace(scope, end_ts=settled.ts)
    cluster = OnlineCluster(pd, tls, settled=settled)
    return structs.replace(
        stores,
        scope=scope,
        ends_now=is_now and settled is None,
        cluster=cluster,
        gc_hold=None if settled is None else GcHold(cluster, 0, notify),
        resolve_locks=True,
        wait_locks=Timeout(DEFAULT_LOCK_WAIT_SECONDS),
    )
