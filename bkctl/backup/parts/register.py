"""How a store joins a backup that others take with it, and its share in the election.

The first part claims the backup's name; the others must have been asked for the same.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from bkctl.backup.finalize.resume import check_same_settings, claim_info, settings_of
from bkctl.backup.incremental.base_selection import Base
from bkctl.backup.model.request import BackupRequest
from bkctl.backup.model.scope import Scope
from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.backup.parts.quorum import Quorum
from bkctl.backup.parts.replica_selection import Waiting, hold
from bkctl.backup.parts.state import PartState, settings_digest
from bkctl.backup.pipeline import (
    find_start,
    keep_from_gc,
    subject_of,
)
from bkctl.cluster.raft_apply.replica_status import ReplicaStatus
from bkctl.cluster.replayed_store import RaftSource
from bkctl.cluster.replica_selection import Candidate
from bkctl.codec.tso import format_ts, physical_ms
from bkctl.errors import CorruptionError, UsageError
from bkctl.repository.backupmeta.names import PART_SETTING, default_backup_name
from bkctl.storage.base import Storage
from bkctl.store.datadir.store_ident import StoreIdent

CLOCK_SKEW_MS = 10_000
"""How long after a timestamp a running store has all up to it: its machine's clock may err."""


class Joined(Struct, frozen=True):
    """A part that has joined: what is asked for is fixed, and so is who counts so far."""

    scope: Scope
    base: Base
    folder: PartsFolder
    state: PartState
    quorum: Quorum


class Joining:
    """A `bkctl.cluster.stores.Elect`: called once the store is pinned and its log can be read.

    What it takes hold of is let go with `held`. `begun` is in unix seconds, before that was pinned.
    """

    def __init__(
        self,
        request: BackupRequest,
        storage: Storage,
        begun: float,
        waiting: Waiting,
        notify: Callable[[str], None],
        held: contextlib.ExitStack,
    ) -> None:
        self._request, self._storage = request, storage
        self._begun, self._waiting, self._notify, self._held = begun, waiting, notify, held
        self._joined: tuple[Scope, Base, _OwnRecords] | None = None
        self._quorum: Quorum | None = None

    def __call__(self, candidate: Candidate, source: RaftSource) -> None:
        """Hold the election (`parts.replica_selection`); UsageError for what does not fit."""
        ident, _ = candidate.read()
        given = self._request.source.api_version
        ident = ident if given is None else replace(ident, api_version=given)
        self._check(ident, source)
        if self._joined is None:
            self._joined = self._join(ident, source)
        _, _, records = self._joined

        def make(
            replica_statuses: tuple[ReplicaStatus, ...], decided: Mapping[int, int]
        ) -> PartState:
            return PartState(
                ident,
                replica_statuses,
                decided,
                source.is_live,
                round(self._begun * 1000),
                records.settings,
                socket.gethostname(),
                str(self._request.source.path.absolute()),
            )

        self._quorum = hold(
            candidate, make, records, self._waiting, allow_minority=self._request.allow_minority
        )
        candidate.finish()

    def joined(self, api_version: int) -> Joined:
        """What came of it; `api_version` is the store's, which its configuration tells, too."""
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

    def _check(self, ident: StoreIdent, source: RaftSource) -> None:
        if not ident.store_id or not ident.cluster_id:
            raise UsageError(
                f"{source.path}: no record tells which store of which cluster this is; --part "
                "needs one"
            )
        end_ts = self._request.scope.end_ts
        if not is_over(end_ts, self._begun * 1000, is_live=source.is_live):
            raise UsageError(
                f"--end-ts {end_ts} ({format_ts(end_ts)}) is less than {CLOCK_SKEW_MS // 1000} s "
                f"ago, and {source.path} is in use: what is committed up to then may still be on "
                "its way; run --part later, or give an earlier one"
            )

    def _join(self, ident: StoreIdent, source: RaftSource) -> tuple[Scope, Base, _OwnRecords]:
        request = self._request
        scope = request.scope.checked_of(ident.api_version, source.path)
        if request.incremental and scope.has_plain_keys:
            raise UsageError(
                "--part takes raw pairs that have no timestamps in full; leave --incremental out"
            )
        subject = subject_of(request, scope, ident.cluster_id, 0)
        base = find_start(request, scope, subject, self._storage)
        scope = replace(scope, start_ts=base.start_ts)
        keep_from_gc(request, scope, ident.cluster_id, base)
        folder = PartsFolder(
            self._storage, request.name or default_backup_name(scope.end_ts, scope.kind)
        )
        settings = {
            **settings_of(request, scope, ident.cluster_id, 0, base.name),
            PART_SETTING: True,
        }
        if request.schemas is False:
            settings["schemas"] = False
        _claim(folder, settings)
        self._held.enter_context(
            folder.lock(ident.store_id, "backup --part", self._notify, request.wait_lock)
        )
        _refuse_sealed(folder)  # which may have happened meanwhile, but cannot from here on
        records = _OwnRecords(folder, ident.store_id, settings_digest(settings), self._notify)
        return scope, base, records


def is_over(end_ts: int, pinned_ms: float, *, is_live: bool) -> bool:
    """Whether a store that was pinned then has all that is committed up to a timestamp."""
    return pinned_ms >= physical_ms(end_ts) + (CLOCK_SKEW_MS if is_live else 0)


def _claim(folder: PartsFolder, settings: Mapping[str, object]) -> None:
    """Take the backup's name for this part and all others, or find it taken for them."""
    backup_dir = folder.backup_dir
    _refuse_sealed(folder)
    if backup_dir.read_claim() is None:
        try:
            backup_dir.claim(claim_info("backup --part", settings))
            return
        except UsageError:
            if backup_dir.read_claim() is None:
                raise
    check_same_settings(backup_dir, settings)


def _refuse_sealed(folder: PartsFolder) -> None:
    if folder.backup_dir.is_complete():
        raise UsageError(
            f"{folder.backup_dir.where} is sealed already; take part in a new one under another "
            "--name"
        )


class _OwnRecords:
    """What the other parts of a backup have recorded, and where this store's own goes."""

    def __init__(
        self, folder: PartsFolder, store_id: int, settings: str, notify: Callable[[str], None]
    ) -> None:
        self.folder, self.store_id, self.settings = folder, store_id, settings
        self._notify = notify
        self._before = self._read_before()
        self._told: set[str] = set()

    def _read_before(self) -> PartState | None:
        try:
            return self.folder.read_state(self.store_id)
        except CorruptionError as e:
            self._notify(f"{e}; it is recorded anew")
            return None

    def others(self) -> Sequence[PartState]:
        """Of what other parts recorded, what can be read and is of this backup."""
        found = []
        for store_id in self.folder.store_ids("state"):
            if store_id == self.store_id:
                continue
            try:
                state = self.folder.read_state(store_id)
            except CorruptionError as e:
                self._tell(f"{e}; nothing is known of that store")
                continue
            if state is not None and state.settings != self.settings:
                self._tell(f"the state of store {store_id} is of another backup; it does not count")
            elif state is not None:
                found.append(state)
        return found

    def others_signature(self) -> object:
        return self.folder.signature(self.store_id)

    def record(self, state: PartState) -> None:
        """Raises UsageError for a copy of a store that is older than another one."""
        if self._before is not None:
            refuse_older_copy(self._before, state, self.folder)
        self.folder.write_state(state)
        self._before = state

    def _tell(self, message: str) -> None:
        if message not in self._told:
            self._told.add(message)
            self._notify(message)


def refuse_older_copy(before: PartState, state: PartState, folder: PartsFolder) -> None:
    """Raise UsageError where a store's log is older than its part has recorded, or damaged since.

    A log only grows: of two copies of one store the lesser one must not stand for it.
    """
    for replica_status in state.replica_statuses:
        other = before.by_region.get(replica_status.region_id)
        if other is None or other.is_gone or other.trouble or replica_status.is_gone:
            continue
        if other.peer_on(state.store_id) != replica_status.peer_on(state.store_id):
            continue
        what = replica_status.trouble
        if not what and _end(replica_status) < _end(other):
            what = "its log of region {} ends at term {}, index {}, and not at term {}, index {}"
            what = what.format(replica_status.region_id, *_end(replica_status), *_end(other))
        if what:
            raise UsageError(
                f"{state.db}: an older copy of store {state.store_id}, or one that was damaged "
                f"since, than {before.db or 'the one'} on {before.host or 'another machine'}, "
                f"which has taken part in backup {folder.name} already: {what}; give that one, or "
                "begin anew under another --name"
            )


def _end(replica_status: ReplicaStatus) -> tuple[int, int]:
    return replica_status.last_term, replica_status.last_index
