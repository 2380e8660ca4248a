"""Has a living cluster end the transactions that locked ranges wait for, and reads those again.

What the cluster answers is not taken for what this store holds: a range counts only once a fresh
view shows it without the locks, and so with what they were resolved to, which TiKV writes in one
step. A transaction that is alive is left alone; its range stays failed.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.backup.dispatch.dispatcher import RunResult
from bkctl.backup.dispatch.lock_retry import Again, Timeout, wait_for_locks
from bkctl.backup.dispatch.range_failure import RangeFailure
from bkctl.errors import BkctlError, ClusterError
from bkctl.mvcc.format.lock import WHAT_TO_DO

if TYPE_CHECKING:
    from bkctl.security import Tls
    from bkctl.tikv.locks import LockResolver
    from bkctl.tikv.pd import PdClient

_APPLY_SECONDS = 60.0
_LONGEST_PAUSE = 5.0
_POLL_SECONDS = 0.2
_PD_SECONDS = 10.0

Ask = Callable[[Sequence[RangeFailure]], list[RangeFailure | None]]
"""Has the cluster end what each range waits for; None for a range that nothing keeps any more."""


class LivingCluster(Struct, frozen=True):
    """Where PD is (HOST:PORT or URLs, separated by commas), and how it is spoken to."""

    pd: str
    tls: Tls | None = None


def resolve_locks(
    result: RunResult,
    ask: Ask,
    again: Again,
    is_cancelled: Callable[[], bool],
    timeout: Timeout | None = None,
) -> RunResult:
    """Read what failed on locks again as far as the cluster has ended their transactions.

    A store that follows others may show that later; it is looked at again until `timeout` ends,
    by default after a minute. The whole result is returned.
    """
    timeout = timeout or Timeout(_APPLY_SECONDS)
    end = partial(end_locks, ask=ask)
    return wait_for_locks(result, timeout, again, is_cancelled, end, (0.0, _LONGEST_PAUSE))


def end_locks(
    locked: Sequence[RangeFailure], ask: Ask
) -> tuple[list[RangeFailure], list[RangeFailure]]:
    """Have the cluster end what ranges wait for: those that stay locked, and the others."""
    answers = ask(locked)
    free = [
        _not_shown(each) for each, answer in zip(locked, answers, strict=True) if answer is None
    ]
    return [answer for answer in answers if answer is not None], free


def _not_shown(failure: RangeFailure) -> RangeFailure:
    message = failure.message.removesuffix(WHAT_TO_DO)
    message += "; the cluster has resolved it, which this store does not show yet"
    return replace(failure, message=message)


class AskCluster(Struct, frozen=True):
    """An `Ask` of the cluster that the store belongs to, for a snapshot at `end_ts`.

    `notify` is told of how many transactions it resolved locks. Where it cannot be asked, ranges
    stay as they are, and say why.
    """

    cluster: LivingCluster
    cluster_id: int
    api_version: int
    end_ts: int
    notify: Callable[[str], None]
    is_cancelled: Callable[[], bool]

    def __call__(self, locked: Sequence[RangeFailure]) -> list[RangeFailure | None]:
        try:
            with self._resolver() as resolver:
                answers = [self._ask(resolver, failure) for failure in locked]
                if resolver.ended:
                    what = "transaction" if resolver.ended == 1 else "transactions"
                    self.notify(
                        f"the cluster resolved the locks of {resolver.ended} {what} left by clients"
                    )
                return answers
        except BkctlError as e:
            return [_unasked(failure, e) for failure in locked]

    def _ask(self, resolver: LockResolver, failure: RangeFailure) -> RangeFailure | None:
        brange = failure.backup_range
        try:
            stays = resolver.resolve(brange.raw_start_key, brange.raw_end_key, self.end_ts)
        except ClusterError as e:
            return _unasked(failure, e)
        if stays is None:
            return None
        message = (
            f"key is locked: key {stays.key.hex().upper()}, primary {stays.primary.hex().upper()}, "
            f"start_ts {stays.start_ts}; {stays.why}; wait for its end with --wait-locks, or back "
            "up at an --end-ts below start_ts"
        )
        return replace(failure, message=message)

    @contextlib.contextmanager
    def _resolver(self) -> Iterator[LockResolver]:
        from bkctl.tikv.locks import LockResolver
        from bkctl.tikv.pd import PdClient
        from bkctl.tikv.tikv import StoreClient

        with (
            PdClient(self.cluster.pd, self.cluster.tls, seconds=_PD_SECONDS) as pd,
            _ending_with(self.is_cancelled, pd),
        ):
            if pd.cluster_id != self.cluster_id:
                raise ClusterError(
                    f"--pd {self.cluster.pd} is of cluster {pd.cluster_id}, the store of cluster "
                    f"{self.cluster_id}"
                )
            yield LockResolver(StoreClient(pd, self.api_version))


def _unasked(failure: RangeFailure, error: BkctlError) -> RangeFailure:
    message = failure.message.removesuffix(WHAT_TO_DO)
    return replace(failure, message=f"{message}; the cluster did not resolve it: {error}")


@contextlib.contextmanager
def _ending_with(is_cancelled: Callable[[], bool], pd: PdClient) -> Iterator[None]:
    """Within the block, whoever waits for the cluster gives up once `is_cancelled`."""
    over = threading.Event()

    def watch() -> None:
        while not over.wait(_POLL_SECONDS):
            if is_cancelled():
                with pd.ending():
                    over.wait()

    thread = threading.Thread(target=watch, name="cancel-watch", daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
