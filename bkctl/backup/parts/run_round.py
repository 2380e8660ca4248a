"""Take part in a round from start to end: join it, back up the store's share, and seal it.

1. join      the open round, or open one (`bkctl.backup.parts.open_round`)
2. back up   this store's share, once the end timestamp is safely past
3. wait      until no store is working, and all stores have come or the timeout has expired
4. seal      the backup, unless another store has
5. take over the ranges that other stores left unfinished, and return to step 3

A store that comes too late opens a round that nobody joins. It then withdraws that round.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from bkctl.backup.confirmation import Confirmer
from bkctl.backup.incremental.start import build_backup_identity, find_start
from bkctl.backup.parts.open_round import Round, find_rounds, open_round
from bkctl.backup.parts.part import Attempt, PartOutcome, check_request, open_shared, take_share
from bkctl.backup.parts.quorum import Quorum
from bkctl.backup.parts.register import CLOCK_SKEW_MS
from bkctl.backup.parts.seal import SealOutcome, StoreJoinedError, seal
from bkctl.backup.parts.settings import find_round_settings
from bkctl.backup.request import BackupRequest
from bkctl.codec.tso import IN_FLIGHT, physical_ms
from bkctl.errors import (
    BkctlError,
    CancelledError,
    CorruptionError,
    RepositoryLockedError,
    StorageError,
)
from bkctl.process.events import Listener
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.locking.lock import repository_lock
from bkctl.source.locks import Timeout, pause_for
from bkctl.source.planning_steps import describe_absent_stores
from bkctl.storage.base import DeniedError
from bkctl.verdict.notice import Notify, routine

_POLL_SECONDS = 1.0
_LOCK_SECONDS = 600.0
"""The least time to wait for a lock, which the other stores hold while they join or seal."""
_SNAPSHOT_SECONDS = 600.0
"""How much longer a round that cannot be sealed waits for the snapshot of a store that joined."""
_TAKEOVERS = 2
_FAULTS = (CorruptionError.kind, StorageError.kind, BkctlError.kind)
"""The kinds of errors that a healthy cluster does not have, unlike locks and changed Regions."""
_IDLE_SECONDS = 30.0
"""How long the other stores get to start a takeover before this store gives up."""
_RECENT_MS = 1_800_000
"""How long after a round has closed a store still counts as late for it.

This is well below an hour, so that an hourly job does not take the previous backup for its own.
"""


class RoundOutcome(Struct, frozen=True):
    """One store's result of a round, a `--part` backup that the stores publish (seal) themselves.

    - `own`: the result of the store's share, or None if another store sealed the backup first.
    - `sealing`: the result of this store's last attempt to seal, if that ended the round.
    - `sealed`: the report of the backup, if another store sealed it.
    - `is_late`: whether `sealed` is an earlier round that this store came too late for.
    """

    own: PartOutcome | None
    sealing: SealOutcome | None = None
    sealed: Report | None = None
    is_late: bool = False


def take_round(
    request: BackupRequest,
    listener: Listener,
    timeout: Timeout,
    is_cancelled: Callable[[], bool] = lambda: False,
    notify: Notify = lambda message: None,
) -> RoundOutcome:
    """Back up one store of a `--part` backup, and publish the backup with the other stores.

    Return when the backup is published or cannot be published. `timeout` limits the wait for the
    other stores. Raise the same errors as `take_store_backup`.
    """
    check_request(request, in_round=True)
    request = replace(request, wait_lock=max(request.wait_lock, _LOCK_SECONDS))
    with open_shared(request, listener) as storage:
        joined = open_round(request, storage, timeout.seconds, is_cancelled, notify)
        joined = replace(joined, request=_settled(joined.request, notify))
        member = _Member(joined, listener, timeout, is_cancelled, notify)
        outcome = member.run()
        if request.gc_hold is not None and joined.folder.backup_dir.is_complete():
            request.gc_hold.move_on()
        return outcome


def _settled(request: BackupRequest, notify: Notify) -> BackupRequest:
    """Return `request` with a new settled TSO, if its own is before the backup's end timestamp.

    No new transaction can commit at or before a settled TSO. The store that chose the end timestamp
    may have got its TSO from PD later than this store did.
    """
    cluster, end_ts = request.cluster, request.scope.end_ts
    if cluster is None or cluster.settled is None or cluster.settled.ts >= end_ts:
        return request
    from bkctl.clients.settled_tso import take_settled_tso

    settled = take_settled_tso(cluster.pd, cluster.tls, notify, not_before=end_ts)
    return replace(request, cluster=replace(cluster, settled=settled))


class _Member:
    """Runs one store's share of a `--part` backup, and publishes the backup once complete."""

    def __init__(
        self,
        joined: Round,
        listener: Listener,
        timeout: Timeout,
        is_cancelled: Callable[[], bool],
        notify: Notify,
    ) -> None:
        self._round, self._request, self._folder = joined, joined.request, joined.folder
        self._listener, self._timeout = listener, timeout
        self._is_cancelled, self._notify = is_cancelled, notify
        self._own: PartOutcome | None = None

    def run(self) -> RoundOutcome:
        """Back up the store's share, and wait until the backup is published or cannot be."""
        # The extra second is for storage services, which report times in whole seconds.
        margin_ms = 1000 + (CLOCK_SKEW_MS if self._round.is_live else 0)
        request, cluster = self._request, self._request.cluster
        if self._round.is_live and not (request.scope.is_raw or (cluster and cluster.settled)):
            margin_ms = physical_ms(IN_FLIGHT) + 1
        self._pause((physical_ms(request.scope.end_ts) + margin_ms) / 1000 - time.time())
        try:
            return self._finish(self._timeout.clock() + self._timeout.seconds)
        except CancelledError:
            raise
        except BkctlError:
            # Sealing removes the files that this store was about to read, and admits no more runs.
            if self._folder.backup_dir.is_complete():
                return self._sealed_elsewhere()
            # The round that this store missed may have been sealed after it opened its own.
            if self._has_base_changed() and (earlier := self._withdraw_if_late()) is not None:
                return RoundOutcome(self._own, sealed=earlier, is_late=True)
            raise

    def _has_base_changed(self) -> bool:
        """Return whether a new incremental backup would select another base than this one did."""
        request, ident = self._request, self._round.ident
        settings = find_round_settings(self._folder)
        if settings is None or not (request.incremental or request.start_is_time):
            return False
        scope = request.scope.checked_of(ident.api_version, request.source.path)
        subject = build_backup_identity(request, scope, ident.cluster_id, 0)
        return find_start(request, scope, subject, self._folder.storage).name != settings.base

    def _finish(self, deadline: float) -> RoundOutcome:
        clock = self._timeout.clock
        confirmer = Confirmer(self._request, self._is_cancelled, self._notify, self._listener)
        self._own = self._take(Attempt(self._timeout, in_round=True))
        takeovers, active_at = 0, clock()
        refusal: SealOutcome | None = None
        seen: object = None
        while not self._folder.backup_dir.is_complete():
            if self._folder.is_busy():
                active_at = clock()
            elif (is_complete := self._have_all_come()) or clock() >= deadline:
                if not is_complete and (earlier := self._withdraw_if_late()) is not None:
                    return RoundOutcome(self._own, sealed=earlier, is_late=True)
                if refusal is None or seen != self._folder.signature(0):
                    seen, refusal = self._folder.signature(0), self._seal(active_at, confirmer)
                if refusal is not None and refusal.report.is_published:
                    return RoundOutcome(self._own, refusal)
                if refusal is not None and refusal.can_take_over and takeovers < _TAKEOVERS:
                    message = (
                        f"backup {self._folder.name} has unfinished key ranges, and no store is "
                        "working on them; this store takes them over from a new snapshot"
                    )
                    self._notify(routine(message))
                    # The locks have been waited for once, which is all that --wait-locks allows.
                    waits = self._request.wait_locks if not takeovers else None
                    self._request = replace(self._request, wait_locks=waits)
                    self._own = self._take(Attempt(None, in_round=True, takes_over=True))
                    takeovers, active_at, refusal = takeovers + 1, clock(), None
                    continue
                if self._is_store_expected() and clock() < deadline + _SNAPSHOT_SECONDS:
                    active_at = clock()
                elif refusal is not None and (
                    len(self._folder.store_ids("state")) == 1
                    or clock() >= active_at + min(_IDLE_SECONDS, self._timeout.seconds)
                ):
                    return RoundOutcome(self._own, refusal)
            self._pause(_POLL_SECONDS)
        return self._sealed_elsewhere()

    def _take(self, attempt: Attempt) -> PartOutcome:
        outcome = take_share(
            self._request, self._listener, self._is_cancelled, self._notify, attempt
        )
        if outcome.report.status == "cancelled":
            raise CancelledError(0)
        # Another store may take these ranges over, and the round then ends without an error.
        faults = [each for each in outcome.report.errors if each.kind in _FAULTS]
        for kind, message in {each.kind: each.message for each in reversed(faults)}.items():
            self._notify(
                "this store cannot back up some key ranges, and leaves them to the other stores' "
                f"replicas; check this store with bkctl doctor. The cause is {kind}: {message}"
            )
        return outcome

    def _seal(self, active_at: float, confirmer: Confirmer) -> SealOutcome | None:
        """Try to publish the backup; return the outcome, or None if that must be retried later.

        A locked repository raises RepositoryLockedError only if no store is working, and the lock
        timeout has passed since the clock time `active_at`.
        """
        folder, request = self._folder, self._request
        try:
            return seal(
                folder.storage,
                folder.name,
                allow_gaps=request.allow_gaps,
                notify=self._notify,
                confirmer=confirmer,
            )
        except StoreJoinedError:
            return None
        except RepositoryLockedError:
            if self._timeout.clock() >= active_at + request.wait_lock and not folder.is_busy():
                raise
            return None

    def _is_store_expected(self) -> bool:
        """Return whether some store has joined the backup, but not yet recorded its Raft state."""
        return bool({*self._folder.store_ids("joined")} - {*self._folder.store_ids("state")})

    def _have_all_come(self) -> bool:
        found = map(self._folder.read_state, self._folder.store_ids("state"))
        quorum = Quorum.of(filter(None, found), allow_minority=self._request.allow_minority)
        return not describe_absent_stores(quorum.choices, [s.store_id for s in quorum.states])

    def _withdraw_if_late(self) -> Report | None:
        """Delete this backup if its stores merely came too late for the previous `--part` backup.

        That is the case if the previous backup was just published without them. Return its report,
        or None if nothing was deleted. A backup that has a Raft quorum for every Region is never
        deleted.
        """
        folder, storage = self._folder, self._folder.storage
        store_ids = {self._round.ident.store_id, *folder.store_ids("state")}
        states = list(filter(None, map(folder.read_state, store_ids)))
        if states and not Quorum.of(states, allow_minority=False).missing():
            return None
        since_ms = time.time() * 1000 - self._timeout.seconds * 1000 - _RECENT_MS
        for other, settings in find_rounds(storage, self._request, self._round.ident):
            if other.name == folder.name or settings.open_until < since_ms:
                continue
            idle_until = self._timeout.clock() + min(_IDLE_SECONDS, self._timeout.seconds)
            while not other.backup_dir.is_complete() and self._timeout.clock() < idle_until:
                if other.is_busy():
                    idle_until = self._timeout.clock() + _IDLE_SECONDS
                self._pause(_POLL_SECONDS)
            report = other.backup_dir.read_report() if other.backup_dir.is_complete() else None
            if report is not None:
                # A round that is sealed early closes then, however long it could have been joined.
                is_recent = report.started_at * 1000 >= since_ms
                is_late = is_recent and store_ids.isdisjoint(p.store_id for p in report.parts)
                return report if is_late and self._delete(store_ids) else None
        return None

    def _delete(self, store_ids: set[int]) -> bool:
        """Delete this unpublished backup, and return whether that was done.

        It is kept if a store that is not in `store_ids` has joined it.
        """
        folder = self._folder
        with repository_lock(
            folder.storage,
            "backup --part",
            wait=self._request.wait_lock,
            is_cancelled=self._is_cancelled,
        ):
            if folder.backup_dir.is_complete() or not store_ids.issuperset(
                folder.store_ids("state", "lock", "joined")
            ):
                return False
            if folder.backup_dir.read_claim() is not None:
                folder.clear(())
                with suppress(DeniedError):  # `prune` removes it.
                    folder.backup_dir.delete()
        return True

    def _sealed_elsewhere(self) -> RoundOutcome:
        report = self._folder.backup_dir.read_report()
        if report is None:
            raise BkctlError(
                f"{self._folder.backup_dir.where} was sealed by another store, but has no "
                "report.json; check the backup with bkctl verify"
            )
        return RoundOutcome(self._own, sealed=report)

    def _pause(self, seconds: float) -> None:
        pause_for(seconds, self._timeout, self._is_cancelled)
        if self._is_cancelled():
            raise CancelledError(0)
