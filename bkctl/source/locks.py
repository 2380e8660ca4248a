"""Retry the ranges that locks block in new store snapshots, and have a cluster resolve the locks.

The backup timestamp does not change. A later store snapshot has the same data at that timestamp,
plus the outcome of the transactions that were still open before.

The cluster's answer is not assumed to be applied on this store. A range succeeds only when a new
store snapshot no longer has the locks; it then also has their outcome, which TiKV writes
atomically. A live transaction is pushed past the end timestamp, and its locks are then bypassed. If
it cannot be pushed, its ranges remain failed.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct, field
from msgspec.structs import replace

from bkctl.clients.health.outage import Outage, fetch_outage
from bkctl.errors import BkctlError, ClusterError
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.lock import EARLIER_END_TS
from bkctl.process import idle
from bkctl.process.deadline import ELECTION_SECONDS
from bkctl.regions.plan import BackupRange
from bkctl.source.results import LOCKED, Asking, RangeFailure, RunResult
from bkctl.user_data import private_key
from bkctl.verdict.notice import Notify, routine

if TYPE_CHECKING:
    from bkctl.clients.kv.locks import LockResolver
    from bkctl.clients.settled_tso import SettledTso
    from bkctl.security import Tls

_APPLY_SECONDS = 60.0
_LONGEST_PAUSE = 5.0
_POLL_SECONDS = 0.2
_PD_SECONDS = ELECTION_SECONDS
STOP_REMEDY = "if the cluster is down, stop TiKV on all stores, and run the command again"
WITHOUT_PD = "if the whole cluster is down, run the command again, with no --pd"
"""The remedy if the stores are stopped and PD does not answer; --topology then goes without PD."""
_NOT_APPLIED = "; the cluster has resolved the lock, but this store has not applied that yet"

Ask = Callable[[Sequence[RangeFailure]], list[RangeFailure | None]]
"""A function that asks the cluster to resolve each range's locks; None marks an unblocked range."""

_PAUSE_SECONDS, _SHORTEST_PAUSE = 2.0, 0.1
DEFAULT_LOCK_WAIT_SECONDS = 600
"""How long locked key ranges are retried by default, if the cluster can resolve their locks."""

Again = Callable[[list[BackupRange]], RunResult]
"""A function that backs up ranges from a new store snapshot."""
EndLocks = Callable[[list[RangeFailure]], tuple[list[RangeFailure], list[RangeFailure]]]
"""A function that tries to resolve failed ranges' locks, and returns (still locked, retryable)."""
IsDue = Callable[[Sequence[RangeFailure], bool], bool]
"""A function that says whether locked ranges are worth a retry; its flag marks the last chance."""


class Timeout(Struct, frozen=True):
    """The total time to wait for locks, in seconds, with the clock and sleep functions to use."""

    seconds: float
    clock: Callable[[], float] = time.monotonic
    pause: Callable[[float], None] = idle.pause
    is_chosen: bool = False
    """Whether the user has set the time, so that it also applies during an outage."""


def wait_for_locks(
    result: RunResult,
    timeout: Timeout,
    again: Again,
    is_cancelled: Callable[[], bool],
    end: EndLocks = lambda locked: ([], locked),
    pauses: tuple[float, float] = (_PAUSE_SECONDS, _PAUSE_SECONDS),
    is_due: IsDue = lambda locked, is_last: True,
) -> RunResult:
    """Retry the key ranges that failed on transaction locks, until none is locked or time runs out.

    Return `result` merged with the results of the retries.

    - `result`: the files and failures of the backup so far.
    - `again`: a function that backs up key ranges from a new store snapshot.
    - `end`: a function that is called before each retry with the failures caused by locks. It
      returns two lists: the failures to give up on, and the failures to retry. Its time is not
      counted as waiting, because millions of locks take minutes to resolve.
    - `pauses`: the first and the longest pause between retries, in seconds.
    - `is_due`: a function that is called after each pause, and can put off the retry.
    """
    deadline, (pause, longest) = timeout.clock() + timeout.seconds, pauses
    held: list[RangeFailure] = []
    while not result.cancelled and (locked := [f for f in result.failures if f.kind == LOCKED]):
        asked_at = timeout.clock()
        stay, free = end(locked)
        deadline += timeout.clock() - asked_at
        held += stay
        others = [failure for failure in result.failures if failure.kind != LOCKED]
        result.failures = others + free
        left = deadline - timeout.clock()
        if free and left > 0:
            pause_for(min(left, pause), timeout, is_cancelled)
            pause = min(max(pause * 2, _SHORTEST_PAUSE), longest)
        result.cancelled = is_cancelled()
        if not free or left <= 0 or result.cancelled:
            break
        is_last = timeout.clock() >= deadline
        if is_due(free, is_last):
            result = joined(result, again([failure.backup_range for failure in free]), others)
        elif not is_last and timeout.clock() >= deadline:
            # The check itself used up the last chance.
            deadline = timeout.clock() + _SHORTEST_PAUSE
    result.failures += held
    return result


def pause_for(seconds: float, timeout: Timeout, is_cancelled: Callable[[], bool]) -> None:
    """Sleep for `seconds`, or until `is_cancelled` returns true."""
    until = timeout.clock() + seconds
    while (left := until - timeout.clock()) > 0 and not is_cancelled():
        timeout.pause(min(left, _POLL_SECONDS))


def joined(before: RunResult, after: RunResult, kept: Iterable[RangeFailure]) -> RunResult:
    """Merge the result of a backup attempt with the result of retrying its failed key ranges.

    `kept` are the failures that were not retried.
    """
    return RunResult(
        before.done + after.done,
        before.done_ranges + after.done_ranges,
        before.files + after.files,
        [*kept, *after.failures],
        before.decided_locks + after.decided_locks,
        after.cancelled,
        before.has_losses or after.has_losses,
        before.unchanged + after.unchanged,
        before.in_full + after.in_full,
        before.base_damage or after.base_damage,
        before.lost + after.lost,
        before.contents + after.contents,
        max(before.newest_ts, after.newest_ts),
        before.repairs + after.repairs,
        max(before.held_back_bytes, after.held_back_bytes),
        before.uncertain + after.uncertain,
        before.chain_reads + after.chain_reads,
        before.compared + after.compared,
        before.no_base or after.no_base,
        before.has_met_damage or after.has_met_damage,
    )


class OnlineCluster(Struct, frozen=True):
    """The connection settings of a running cluster, and the facts that a run has learned from it.

    - `pd`: PD's addresses, as comma-separated HOST:PORT or URLs.
    - `settled`: a TSO at which the store snapshots of this run are complete, if one was taken.
    - `bypassed`: by end timestamp, the start_ts of the transactions that can only commit later.
    - `seen_running`: the IDs of the stores that were running at any snapshot of this run.
    - `seen_members`: the IDs of the stores that PD has not removed, as found in this run.
    """

    pd: str
    tls: Tls | None = None
    settled: SettledTso | None = None
    bypassed: dict[int, set[int]] = field(default_factory=dict)
    seen_running: set[int] = field(default_factory=set)
    seen_members: set[int] = field(default_factory=set)

    def bypassed_at(self, end_ts: int) -> set[int]:
        """Return the modifiable set of transactions whose locks a read at `end_ts` ignores."""
        return self.bypassed.setdefault(end_ts, set())

    def is_stopped(self) -> bool:
        """Return whether no Region can serve, given that the stores being read are stopped.

        PD must confirm it, because they may be copies. If PD is down too, it suffices that this run
        has seen them running.
        """
        from bkctl.clients.pd_http.store_states import fetch_store_states

        states = fetch_store_states(self.pd, self.tls)
        if states.started_at is None:
            return bool(self.seen_running)
        if states.are_all_stopped:
            return True
        return (outage := self.outage()) is not None and outage.regions == outage.total

    def has_unnoticed_stop(self) -> bool:
        """Return whether a store does not answer, although PD still reports it as running."""
        from bkctl.clients.pd_http.store_states import describe_stores

        return bool(describe_stores(self.pd, self.tls, ["Up"]))

    def answers(self) -> bool:
        """Return whether PD answers."""
        from bkctl.clients.pd_http.store_states import fetch_store_states

        return fetch_store_states(self.pd, self.tls).started_at is not None

    def outage(self) -> Outage | None:
        """Return the Regions that cannot serve now, if PD shows any."""
        return fetch_outage(self.pd, self.tls)


def resolve_locks(
    result: RunResult,
    ask: Ask,
    again: Again,
    is_cancelled: Callable[[], bool],
    timeout: Timeout | None = None,
    is_due: IsDue = lambda locked, is_last: True,
) -> RunResult:
    """Have the running cluster resolve blocking transaction locks, and retry the locked ranges.

    Return `result` merged with the results of the retries. A follower replica may see the resolved
    locks only later, so retries continue until `timeout` expires (one minute by default).
    `is_due` can put off a retry.
    """
    timeout = timeout or Timeout(_APPLY_SECONDS)
    end = partial(end_locks, ask=ask)
    return wait_for_locks(result, timeout, again, is_cancelled, end, (0.0, _LONGEST_PAUSE), is_due)


def end_locks(
    locked: Sequence[RangeFailure], ask: Ask
) -> tuple[list[RangeFailure], list[RangeFailure]]:
    """Ask the cluster to resolve the transaction locks on which key ranges failed.

    Return two lists: the failures whose ranges are still locked, and those that can now be retried.
    """
    answers = ask(locked)
    free = [
        _mark_not_yet_applied(each)
        for each, answer in zip(locked, answers, strict=True)
        if answer is None
    ]
    return [answer for answer in answers if answer is not None], free


def _mark_not_yet_applied(failure: RangeFailure) -> RangeFailure:
    message = (failure.problem or failure.message) + _NOT_APPLIED
    return replace(failure, message=message, is_held=False, asking=Asking.ANSWERED)


class AskCluster(Struct, frozen=True):
    """A callable that asks the running cluster to resolve transaction locks up to `end_ts`.

    `notify` receives a message with the number of resolved transactions. If the cluster cannot be
    reached, the key ranges remain failed and the reason is added to their messages.

    Only the first call for a key range may stop at a large transaction. Later ones list all locks,
    so the number of snapshots does not grow with the number of transactions. `asked` has the keys
    of the earlier calls.
    """

    cluster: OnlineCluster
    cluster_id: int
    api_version: int
    end_ts: int
    notify: Notify
    is_cancelled: Callable[[], bool]
    asked: list[KeyRange] = field(default_factory=list)

    def __call__(self, locked: Sequence[RangeFailure]) -> list[RangeFailure | None]:
        before = KeySet.of(self.asked)
        self.asked[:] = (before | KeySet.of(map(_user_keys, locked))).ranges
        try:
            with self._resolver() as resolver:
                answers = [self._ask(resolver, failure, before) for failure in locked]
                if resolver.ended:
                    what = "transaction" if resolver.ended == 1 else "transactions"
                    self.notify(
                        routine(
                            f"the cluster resolved the locks of {resolver.ended} {what} "
                            "abandoned by clients"
                        )
                    )
                return answers
        except BkctlError as e:
            return [_with_cluster_error(failure, e) for failure in locked]

    def _ask(
        self, resolver: LockResolver, failure: RangeFailure, before: KeySet
    ) -> RangeFailure | None:
        keys = _user_keys(failure)
        try:
            stays = resolver.resolve(
                keys.start_key, keys.end_key, self.end_ts, may_stop_early=not before.meets(keys)
            )
        except ClusterError as e:
            return _with_cluster_error(failure, e)
        if stays is None:
            return None
        message = (
            f"key is locked: key {private_key(stays.key)}, primary "
            f"{private_key(stays.primary)}, start_ts {stays.start_ts}; {stays.why}; a longer "
            f"--wait-locks waits for the transaction; {EARLIER_END_TS}"
        )
        return replace(
            failure, message=message, problem=message, is_held=True, asking=Asking.ANSWERED
        )

    @contextlib.contextmanager
    def _resolver(self) -> Iterator[LockResolver]:
        from bkctl.clients.kv.locks import LockResolver
        from bkctl.clients.pd import PdClient
        from bkctl.clients.tikv import StoreClient

        with (
            PdClient(self.cluster.pd, self.cluster.tls, seconds=_PD_SECONDS) as pd,
            pd.ending_if(self.is_cancelled),
        ):
            if pd.cluster_id != self.cluster_id:
                raise ClusterError(
                    f"--pd {self.cluster.pd} belongs to cluster {pd.cluster_id}, but the store "
                    f"belongs to cluster {self.cluster_id}",
                    remedy="specify the PD of the store's cluster",
                )
            stores = StoreClient(pd, self.api_version)
            yield LockResolver(stores, self.cluster.bypassed_at(self.end_ts))


def _user_keys(failure: RangeFailure) -> KeyRange:
    return KeyRange(failure.backup_range.raw_start_key, failure.backup_range.raw_end_key)


def _with_cluster_error(failure: RangeFailure, error: BkctlError) -> RangeFailure:
    problem = f"{failure.problem or failure.message}; the cluster did not resolve the lock: {error}"
    message = f"{problem}; {STOP_REMEDY}"
    return replace(failure, message=message, problem=problem, is_held=False, asking=Asking.FAILED)
