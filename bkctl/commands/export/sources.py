"""Open the source of `bkctl export`: a backup chain, or TiKV stores."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import structs

from bkctl.codec.tso import parse_timestamp
from bkctl.commands.framework.declare import notify
from bkctl.commands.options.fill import check_without_log, filled, locate_older
from bkctl.commands.options.time_range import check_clock
from bkctl.commands.restore.before_drop import before_drop
from bkctl.commands.runtime.point_in_time import replayed
from bkctl.commands.runtime.verdict import current_gate
from bkctl.errors import CancelledError, UsageError
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.commands.export.options import ExportOptions
    from bkctl.commands.options.raw_kv import RawOfVersion
    from bkctl.commands.options.store import SourceAccess
    from bkctl.commands.runtime.signals import Stop
    from bkctl.export.model.request import ExportRequest
    from bkctl.export.output.destination import Destination
    from bkctl.export.sources.source import Contents
    from bkctl.pitr.replay.backup import ReplayedBackup
    from bkctl.repository.read.chain_reader import BackupChoice
    from bkctl.security import Tls
    from bkctl.source.model.request import SourceRequest
    from bkctl.source.workers import Executor


@contextlib.contextmanager
def open_chain_contents(
    options: ExportOptions, request: ExportRequest, destination: Destination, stop: Stop
) -> Iterator[Contents]:
    """Open the backup to export, with the backups it depends on, and apply --log or --fill-from.

    The user selects the backup by name or with --at. If neither is given and --resume is set, it is
    the backup that the interrupted export was reading.
    """
    from bkctl.export.sources.from_chain import chain_contents
    from bkctl.repository.read.chain_reader import BackupChoice

    backups, log_backup, fill_from = options.backups, options.log_backup, options.fill_from
    names, at, tls = options.names, options.at, options.tls.make() if options.pd else None
    if names and len(names) > 1:
        raise UsageError(
            f"unexpected argument {private(ascii(names[1]))}: export reads one backup at a time; "
            "specify one NAME"
        )
    name = names[0] if names else None
    if name is not None and at is not None and log_backup.log_url is None:
        raise UsageError("NAME and --at cannot be used together; specify only one")
    if backups.storage is None:
        raise UsageError(
            "no source to export: specify --storage (such as local:///backups) or --db (such as "
            "/var/lib/tikv)"
        )
    check_without_log(fill_from, log_backup.log_url)
    cipher, gate = options.encryption.cipher(), current_gate()
    spec = backups.spec(cipher, skips_damaged=request.skips_damaged)

    if options.before_drop:
        choice = BackupChoice(spec, name, at, backups.store_id, cipher, gate)
        name, at = _before_drop(options, request, destination, choice, tls)

    def check(preview: ReplayedBackup) -> None:
        # A salvage would read the entire base backup once more.
        strict = structs.replace(request, skips_damaged=False)
        with chain_contents(
            preview.storage,
            preview.name,
            None,
            strict,
            store_id=backups.store_id,
            cipher=cipher,
            gate=gate,
        ) as contents:
            if not options.dry_run:
                settings = {**request.settings(), **contents.settings}
                destination.check_preview(settings, resumes=request.resume)

    with contextlib.ExitStack() as stack:
        if log_backup.log_url is not None:
            from bkctl.export.output.check_destination import check_apart_from_log
            from bkctl.pitr.replay.backup import Indexes, ReplayRequest, select_keys

            check_apart_from_log(request.to, log_backup.spec())
            destination.is_started(resumes=request.resume)  # A refusal must not wait for a replay.
            if request.resume:
                name, at = _resumed_point(destination, name, at)
            select = select_keys(request.tables)
            backup = BackupChoice(spec, name, at, backups.store_id, cipher, gate)
            wanted = ReplayRequest(backup, select, Indexes.IGNORE, request.work_dir, preview=check)
            wanted = structs.replace(wanted, check=partial(_check_stop, stop), jobs=request.jobs)
            replay = stack.enter_context(
                replayed(
                    log_backup,
                    wanted,
                    skips_damaged=request.skips_damaged,
                    pd=options.pd,
                    tls=tls,
                    progress=options.progress.value,
                )
            )
            spec, name, at = replay.storage, replay.name, None
        elif request.resume and name is None and at is None:
            name = destination.unfinished_export_source()
        if fill_from is not None:
            from bkctl.pitr.replay.backup import select_keys
            from bkctl.pitr.replay.fill import NAME_PREFIX, FillRequest

            if request.resume and name is not None and name.startswith(NAME_PREFIX):
                name, _ = _resumed_point(destination, None, None)
            older = locate_older(fill_from, spec)
            fill = FillRequest(
                BackupChoice(spec, name, at, backups.store_id, cipher, gate),
                *older,
                select_keys(request.tables),
                request.skips_damaged,
                request.work_dir,
                partial(_check_stop, stop),
            )
            result = stack.enter_context(filled(fill))
            spec, name, at = result.storage, result.name, None
        yield stack.enter_context(
            chain_contents(
                spec,
                name,
                at,
                request,
                store_id=backups.store_id,
                cipher=cipher,
                gate=gate,
                is_cancelled=stop.is_asked,
            )
        )


def _before_drop(
    options: ExportOptions,
    request: ExportRequest,
    destination: Destination,
    choice: BackupChoice,
    tls: Tls | None,
) -> tuple[str | None, int | None]:
    """Return (backup name, TSO) for --before-drop; with --resume, the interrupted export's."""
    log_backup, name, at = options.log_backup, choice.name, choice.at
    if request.resume and log_backup.log_url is not None:
        name, at = _resumed_point(destination, name, at)
    elif request.resume and options.fill_from is not None:
        name = _resumed_point(destination, name, None)[0]
    elif request.resume:
        name = name or destination.unfinished_export_source()
    choice = structs.replace(choice, name=name, at=at)
    found = before_drop(choice, request.tables, log_backup, options.pd, tls, resumes=request.resume)
    return found.name, found.at


def _resumed_point(
    destination: Destination, name: str | None, at: int | None
) -> tuple[str | None, int | None]:
    """Return (base backup name, TSO) to export; both default to the interrupted export's."""
    saved = destination.saved_settings()
    chain, end_ts = saved.get("backups"), saved.get("end_ts")
    if name is None and isinstance(chain, list) and len(chain) > 1:
        name = str(chain[-2])
    return name, end_ts if at is None and isinstance(end_ts, int) else at


def _check_stop(stop: Stop) -> None:
    if stop.is_asked():
        raise CancelledError(stop.signum, "no rows were exported by this run")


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


def with_running_cluster(stores: SourceRequest, pd: str | None, tls: Tls | None) -> SourceRequest:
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


def open_store_contents(
    stores: SourceRequest,
    request: ExportRequest,
    executor: Executor,
    is_cancelled: Callable[[], bool],
) -> contextlib.AbstractContextManager[Contents]:
    """Take snapshots of the TiKV stores, and keep them for the export until the block ends."""
    from bkctl.export.sources.from_stores import store_contents
    from bkctl.process.events import Listener
    from bkctl.source.model.context import RunContext

    return store_contents(stores, request, RunContext(executor, Listener(), is_cancelled, notify))
