"""Plan again from new snapshots if a process that reads a store is lost."""

from __future__ import annotations

from collections.abc import Callable

from bkctl.errors import ReaderLostError, WorkerDiedError
from bkctl.verdict.notice import Notify

_RETRIES = 3


class LostReaders:
    """Counts the lost readers of stores, to end a run that keeps losing them."""

    def __init__(self, notify: Notify) -> None:
        self._notify, self._retries = notify, 0

    def allow_retry(self, error: ReaderLostError) -> None:
        """Announce that the stores are opened again, or raise WorkerDiedError after too many."""
        if self._retries == _RETRIES:
            raise WorkerDiedError(
                f"{error}", remedy="check the host, and run the command again"
            ) from None
        self._retries += 1
        self._notify(
            f"{error}; bkctl opens the stores again and continues. Check the host for crashes and "
            "for lack of memory"
        )


def despite_lost_readers[T](attempt: Callable[[], T], notify: Notify) -> T:
    """Return the result of `attempt`, retrying it if a process that reads a store is lost.

    `attempt` must open the stores itself. That leaves out the hosts that are down, where the
    executor allows it, and replica selection then refuses any Region without a Raft quorum. Raise
    WorkerDiedError if such processes keep being lost; an enclosing call of this function does not
    retry on that error.
    """
    losses = LostReaders(notify)
    while True:
        try:
            return attempt()
        except ReaderLostError as e:
            losses.allow_retry(e)
