"""Register a store in a multi-machine backup, and run its share of replica selection.

The first store reserves the backup name; all others must use the same settings.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from bkctl.backup.findings import check_not_outvoted
from bkctl.backup.incremental.start import build_backup_identity, find_start
from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.backup.parts.quorum import Quorum
from bkctl.backup.parts.replica_selection import Waiting, run_replica_selection
from bkctl.backup.parts.settings import ROUND_SETTING, check_sealed_settings
from bkctl.backup.parts.state import PartState, settings_digest
from bkctl.backup.publish.resume import build_resume_settings, check_same_settings
from bkctl.backup.request import BackupRequest
from bkctl.codec.tso import format_ts, physical_ms
from bkctl.errors import CorruptionError, GcPassedError, UsageError
from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.raft.replayed_store import RaftSource
from bkctl.raft.replica_selection import CandidateStore
from bkctl.repository.backup_dir.sealed_claim import seal_claim
from bkctl.repository.backupmeta.names import PART_SETTING, default_backup_name
from bkctl.repository.catalog.entries.claim import settings_in
from bkctl.source.checkpoints import claim_info
from bkctl.source.consistent_end import latest_consistent_ts, too_recent_error
from bkctl.source.gc_check import protect_from_gc
from bkctl.source.model.base import BaseBackup
from bkctl.source.model.scope import Scope
from bkctl.storage.base import Storage
from bkctl.store.datadir.store_ident import StoreIdent
from bkctl.verdict.notice import Notify, routine

CLOCK_SKEW_MS = 10_000
"""The allowance for clock error before a running store is assumed to have all
writes up to a time.
"""


class Joined(Struct, frozen=True):
    """The result of registering a store in a multi-machine backup (`--part`).

    - `scope`: the backup's final time range and key range.
    - `base`: the earlier backup that an incremental backup continues from.
    - `folder`: the directory through which the stores coordinate.
    - `state`: the Raft state that this store recorded.
    - `quorum`: the states of all stores so far, which determine the replicas to back up.
    """

    scope: Scope
    base: BaseBackup
    folder: PartsFolder
    state: PartState
    quorum: Quorum


class Joining:
    """A callback that registers a store in a `--part` backup and selects its Region replicas.

    In such a backup, each store is backed up on its own machine, and the stores agree through files
    on which replica of each Region to read. The callback is called once the store snapshot and the
    Raft log are open.

    - `start_time`: a time before the snapshot was taken, in Unix seconds.
    - `held`: an ExitStack that releases the store's lock in the backup when it closes.
    """

    def __init__(
        self,
        request: BackupRequest,
        storage: Storage,
        start_time: float,
        waiting: Waiting,
        notify: Notify,
        held: contextlib.ExitStack,
    ) -> None:
        self._request, self._storage = request, storage
        self._started_at, self._waiting, self._notify, self._held = (
            start_time,
            waiting,
            notify,
            held,
        )
        self._joined: tuple[Scope, BaseBackup, _StateFiles] | None = None
        self._quorum: Quorum | None = None

    def __call__(self, candidate: CandidateStore, source: RaftSource) -> None:
        """Register the store in the backup, and select replicas.

        Raise UsageError if the store does not match the backup.
        """
        ident = identify(self._request, candidate, source)
        self._check(source)
        if self._joined is None:
            self._joined = self._join(ident)
        _, _, records = self._joined

        def make(
            replica_statuses: tuple[ReplicaStatus, ...], decided: Mapping[int, int]
        ) -> PartState:
            return PartState(
                ident,
                replica_statuses,
                decided,
                source.is_live,
                round(self._started_at * 1000),
                records.settings,
                socket.gethostname(),
                str(self._request.source.path.absolute()),
                self._request.arguments,
            )

        self._quorum = run_replica_selection(
            candidate, make, records, self._waiting, allow_minority=self._request.allow_minority
        )
        candidate.finish()

    def joined(self, api_version: int) -> Joined:
        """Return the settings that this store accepted when it joined the `--part` backup.

        That is the time range, the key range, the base backup and the replicas to back up.
        `api_version` is the store's actual API version; the store's state file is corrected if it
        records a different one.
        """
        assert self._joined is not None
        assert self._quorum is not None
        scope, base, records = self._joined
        quorum = self._quorum
        state = quorum.states[quorum.number_of(records.store_id)]
        if state.ident.api_version != api_version:
            state = replace(state, ident=replace(state.ident, api_version=api_version))
            records.record(state)
            scope = replace(scope, api_version=api_version)
        return Joined(scope, base, records.folder, state, quorum)

    def _check(self, source: RaftSource) -> None:
        end_ts = self._request.scope.end_ts
        if not is_end_ts_safely_past(end_ts, self._started_at * 1000, is_live=source.is_live):
            raise UsageError(
                f"--end-ts {end_ts} ({format_ts(end_ts)}) is less than {CLOCK_SKEW_MS // 1000} s "
                f"ago, and {source.path} is in use, so commits up to that time may still be in "
                "flight; run bkctl backup --part later, or specify an earlier --end-ts"
            )
        limit = latest_consistent_ts(self._request, self._started_at)
        if source.is_live and end_ts > limit:
            raise too_recent_error(end_ts, limit)

    def _join(self, ident: StoreIdent) -> tuple[Scope, BaseBackup, _StateFiles]:
        request = self._request
        check_not_outvoted(self._storage, ident, request.scope.asked, self._notify)
        reserved = reserve_backup(request, self._storage, ident)
        for warning in reserved.base.warnings:
            self._notify(warning)
        if request.start_is_time and reserved.base.note:
            self._notify(routine(f"chain: {reserved.base.note}"))
        folder = reserved.folder
        self._held.enter_context(
            folder.lock(ident.store_id, "backup --part", self._notify, request.wait_lock)
        )
        _refuse_sealed(folder)  # it may have been sealed before the lock was acquired
        records = _StateFiles(folder, ident.store_id, reserved.digest, self._notify)
        return reserved.scope, reserved.base, records


def identify(request: BackupRequest, candidate: CandidateStore, source: RaftSource) -> StoreIdent:
    """Return the identity of the store; raise UsageError if it has none."""
    ident, _ = candidate.read()
    if not ident.store_id or not ident.cluster_id:
        raise UsageError(
            f"{source.path}: the store has no store ID and cluster ID (StoreIdent record), which "
            "--part requires; specify the data directory of a TiKV that has joined a cluster, or "
            "remove --part"
        )
    given = request.source.api_version
    return ident if given is None else replace(ident, api_version=given)


class Reserved(Struct, frozen=True):
    """A `--part` backup whose name is reserved; `digest` identifies its settings."""

    scope: Scope
    base: BaseBackup
    folder: PartsFolder
    digest: str


def reserve_backup(
    request: BackupRequest, storage: Storage, ident: StoreIdent, open_until: int = 0
) -> Reserved:
    """Reserve the name of a `--part` backup; if another store has, check that the settings match.

    With `open_until`, a time in Unix milliseconds, other stores can find and join a new backup
    until then, without knowing its name.
    """
    scope = request.scope.checked_of(ident.api_version, request.source.path)
    if request.incremental and scope.has_plain_keys:
        raise UsageError(
            "--part cannot take incremental backups of RawKV data that has no timestamps; "
            "remove --incremental"
        )
    subject = build_backup_identity(request, scope, ident.cluster_id, 0)
    base = find_start(request, scope, subject, storage)
    scope = replace(scope, start_ts=base.start_ts)
    folder = PartsFolder(storage, request.name or default_backup_name(scope.end_ts, scope.kind))
    with noting_gc(folder):
        protect_from_gc(request, scope, ident.cluster_id, base)
    settings = {
        **build_resume_settings(request, scope, ident.cluster_id, 0, base.name),
        PART_SETTING: True,
    }
    if request.schemas is False:
        settings["schemas"] = False
    if (claim := folder.backup_dir.read_claim()) is not None:
        open_until = settings_in(claim).get(ROUND_SETTING, 0)
    if open_until:
        settings[ROUND_SETTING] = open_until
    _claim(folder, settings)
    return Reserved(scope, base, folder, settings_digest(settings))


@contextlib.contextmanager
def noting_gc(folder: PartsFolder) -> Iterator[None]:
    """Record a GcPassedError from the `with` block in the backup, for `bkctl seal` to report.

    The error is raised again as a UsageError, with advice for `--part` backups.
    """
    try:
        yield
    except GcPassedError as e:
        if folder.backup_dir.read_claim() is not None and not folder.backup_dir.is_complete():
            folder.note_gc_passed()
        raise UsageError(
            f"{e} and a different --name on every host, or remove both options so that the stores "
            "agree on them"
        ) from None


def was_taken_in_time(state: PartState, folder: PartsFolder, end_ts: int) -> bool:
    """Return whether a store's snapshot was taken late enough to have every commit up to `end_ts`.

    Both the clock of the store's host and the modification time of its state file must show that.
    """
    # Use the earlier of the machine's clock and the storage's, which may report whole seconds.
    pinned_ms = min(state.pinned_ms, folder.recorded_ms(state.store_id) + 1000)
    return is_end_ts_safely_past(end_ts, pinned_ms, is_live=state.is_live)


def is_end_ts_safely_past(end_ts: int, pinned_ms: float, *, is_live: bool) -> bool:
    """Return whether a store snapshot taken at `pinned_ms` has every commit up to `end_ts`."""
    return pinned_ms >= physical_ms(end_ts) + (CLOCK_SKEW_MS if is_live else 0)


def _claim(folder: PartsFolder, settings: Mapping[str, object]) -> None:
    """Reserve the name of a `--part` backup for all of its stores.

    If another store has already reserved it, check that this store uses the same settings.
    """
    backup_dir = folder.backup_dir
    _refuse_sealed(folder)
    if backup_dir.read_claim() is None:
        try:
            claim = claim_info("backup --part", settings)
            backup_dir.claim(seal_claim(claim, folder.name, folder.storage.meta_cipher))
            return
        except UsageError:
            if backup_dir.read_claim() is None:
                raise
    check_same_settings(backup_dir, settings)
    check_sealed_settings(backup_dir, backup_dir.read_claim() or b"")


def _refuse_sealed(folder: PartsFolder) -> None:
    if folder.backup_dir.is_complete():
        raise UsageError(
            f"{folder.backup_dir.where} is already sealed; start a new backup with a different "
            "--name, because no store can be added after bkctl seal has published a backup"
        )


class _StateFiles:
    """The files through which this store exchanges Raft states with the backup's other stores."""

    def __init__(self, folder: PartsFolder, store_id: int, settings: str, notify: Notify) -> None:
        self.folder, self.store_id, self.settings = folder, store_id, settings
        self._notify = notify
        self._before = self._read_before()
        self._warned: set[str] = set()

    def _read_before(self) -> PartState | None:
        try:
            return self.folder.read_state(self.store_id)
        except CorruptionError as e:
            self._notify(
                routine(
                    f"{e}; this run replaces the store's unreadable state file in the backup, so "
                    "no action is needed"
                )
            )
            return None

    def others(self) -> Sequence[PartState]:
        """Return the other stores' states that are readable and belong to this backup."""
        found = []
        for store_id in self.folder.store_ids("state"):
            if store_id == self.store_id:
                continue
            try:
                state = self.folder.read_state(store_id)
            except CorruptionError as e:
                self._warn_once(f"{e}; that store's state is ignored, so repeat its command")
                continue
            if state is not None and state.settings != self.settings:
                self._warn_once(
                    f"the state of store {store_id} belongs to another backup and is ignored; "
                    "repeat its command with the options of this one"
                )
            elif state is not None:
                found.append(state)
        return found

    def others_signature(self) -> object:
        return self.folder.signature(self.store_id)

    def record(self, state: PartState) -> None:
        """Save this store's Raft state for the other stores of the backup to read.

        Raise UsageError if the state is older than the one that this store saved before.
        """
        if self._before is not None:
            refuse_older_copy(self._before, state, self.folder)
        self.folder.write_state(state)
        self._before = state

    def _warn_once(self, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            self._notify(message)


def refuse_older_copy(before: PartState, state: PartState, folder: PartsFolder) -> None:
    """Raise UsageError if a store's Raft log is older than its recorded state, or is now corrupt.

    A Raft log only grows, so an older copy of a store must not replace a newer one.
    """
    for replica_status in state.replica_statuses:
        other = before.by_region.get(replica_status.region_id)
        if other is None or other.is_gone or other.trouble or replica_status.is_gone:
            continue
        if other.peer_on(state.store_id) != replica_status.peer_on(state.store_id):
            continue
        copy_problem = replica_status.trouble
        # A store with a proof is the running store itself.
        if (
            not copy_problem
            and replica_status.is_proved is None
            and _end(replica_status) < _end(other)
        ):
            copy_problem = (
                "its Raft log of region {} ends at term {}, index {}, and not at term {}, index "
                "{} as recorded before"
            )
            copy_problem = copy_problem.format(
                replica_status.region_id, *_end(replica_status), *_end(other)
            )
        if copy_problem:
            raise UsageError(
                f"{state.db}: this copy of store {state.store_id} is corrupt or older than "
                f"{before.db or 'the copy'} on {before.host or 'another machine'}, which backup "
                f"{folder.name} has already used: {copy_problem}; specify that copy with "
                "--db, or start a new backup with a different --name"
            )


def _end(replica_status: ReplicaStatus) -> tuple[int, int]:
    return replica_status.last_term, replica_status.last_index
