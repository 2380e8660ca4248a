"""Plan again from new snapshots if the process that reads a store on another machine is lost."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from bkctl.errors import WorkerDiedError

_RETRIES = 3
_T = TypeVar("_T")


class ReaderLostError(WorkerDiedError):
    """The process that held a store's snapshot on another machine is gone, or its host is."""


def despite_lost_readers(attempt: Callable[[], _T], notify: Callable[[str], None]) -> _T:
    """Return the result of `attempt`, retrying it if a process that reads a remote store is lost.

    `attempt` must open the stores itself. That leaves out the hosts that are down, where the
    executor allows it, and replica selection then refuses any Region without a Raft quorum. Raise
    WorkerDiedError if such processes keep being lost; an enclosing call of this function does not
    retry on that error.
    """
    retries = 0
    while True:
        try:
            return attempt()
        except ReaderLostError as e:
            if retries == _RETRIES:
                raise WorkerDiedError(f"{e}; check the host, and run the command again") from None
            notify(f"{e}; bkctl opens the stores again and continues")
        retries += 1
