"""Open or join a round: a `--part` backup whose name and end timestamp the first store decides.

The shared settings of a round also say until when it can be joined, in Unix milliseconds by the
clock of the machine that opened it. The cluster's repository lock is held while a store looks for a
round and opens one, so stores that start together end up in the same round.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

from msgspec import Struct
from msgspec.structs import replace

from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.backup.parts.register import identify, reserve_backup
from bkctl.backup.parts.settings import PartSettings, find_round_settings
from bkctl.backup.request import BackupRequest
from bkctl.errors import SourceError
from bkctl.raft.replayed_store import RaftSource
from bkctl.raft.replica_selection import CandidateStore
from bkctl.raft.stores import open_stores
from bkctl.repository.backup_dir.directory import list_backups
from bkctl.repository.locking.lock import of_store, repository_lock
from bkctl.source.consistent_end import ending_by, latest_consistent_ts
from bkctl.storage.base import Storage, map_concurrently
from bkctl.store.datadir.store_ident import StoreIdent
from bkctl.verdict.notice import Notify


class Round(Struct, frozen=True):
    """A `--part` backup whose name and end timestamp were chosen by the first store to start.

    - `request`: this store's request, with that name and time range.
    - `is_live`: whether this store's TiKV is running.
    """

    request: BackupRequest
    folder: PartsFolder
    ident: StoreIdent
    is_live: bool


class _Identified(Exception):
    def __init__(self, ident: StoreIdent, is_live: bool) -> None:
        super().__init__()
        self.ident, self.is_live = ident, is_live


def open_round(
    request: BackupRequest,
    storage: Storage,
    wait: float,
    is_cancelled: Callable[[], bool],
    notify: Notify = lambda message: None,
) -> Round:
    """Join the `--part` backup (round) that another store has just started, or start one.

    Other stores of the cluster can join a new round for `wait` seconds. Raise UsageError if the
    existing round has other settings than `request`.
    """
    ident, is_live = _read_identity(request, is_cancelled)
    with repository_lock(
        storage,
        "backup --part",
        of=of_store(ident.cluster_id, 0),
        wait=request.wait_lock,
        is_cancelled=is_cancelled,
    ):
        now_ms = round(time.time() * 1000)
        for folder, settings in find_rounds(storage, request, ident):
            is_open = now_ms <= settings.open_until and not folder.backup_dir.is_complete()
            if is_open and request.name in (None, folder.name):
                scope = replace(request.scope, end_ts=settings.end_ts)
                if request.start_by_clock:
                    scope = replace(scope, start_ts=settings.start_ts)
                request = replace(request, name=folder.name, scope=scope)
                break
        else:
            if is_live and request.ends_now:
                limit = latest_consistent_ts(request, now_ms / 1000)
                scope = ending_by(request.scope, limit, notify, may_move=True)
                request = replace(request, scope=scope)
        folder = reserve_backup(request, storage, ident, now_ms + round(wait * 1000)).folder
        folder.announce(ident.store_id)
    return Round(replace(request, name=folder.name), folder, ident, is_live)


def find_rounds(
    storage: Storage, request: BackupRequest, ident: StoreIdent
) -> Iterator[tuple[PartsFolder, PartSettings]]:
    """Yield (directory, settings) of each round with the same data as `request`, newest first.

    A round is a `--part` backup whose name and end timestamp the first store chose. Published
    rounds are included.
    """
    folders = [PartsFolder(storage, entry.name) for entry in list_backups(storage)]
    found = zip(folders, map_concurrently(find_round_settings, folders), strict=True)
    rounds = [(folder, settings) for folder, settings in found if settings is not None]
    scope = request.scope.checked_of(ident.api_version, request.source.path)
    tables = request.filter_rules
    own = ident.cluster_id, scope.mode, scope.window, tables, scope.family if scope.is_raw else ""
    # The closing times do not give the order, because each round can have its own --wait.
    for folder, each in sorted(rounds, key=lambda pair: -pair[1].end_ts):
        if (each.cluster_id, each.mode, each.window, each.tables, each.family) == own:
            yield folder, each


def _read_identity(
    request: BackupRequest, is_cancelled: Callable[[], bool]
) -> tuple[StoreIdent, bool]:
    """Return the store's identity and whether it is running, without applying its Raft log."""

    def stop(candidate: CandidateStore, source: RaftSource) -> None:
        raise _Identified(identify(request, candidate, source), source.is_live)

    try:
        open_stores((request.source,), is_cancelled, selects_replicas=True, elect=stop).close()
    except _Identified as found:
        return found.ident, found.is_live
    raise SourceError(
        f"{request.source.path}: the store has no Raft log, which --part requires; specify TiKV's "
        "entire data directory with --db, or the log's directory with --raft-dir"
    )
