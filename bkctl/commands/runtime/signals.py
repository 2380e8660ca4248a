"""Handle signals for a graceful stop: the first signal requests it, and the second aborts."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from types import FrameType

from bkctl.errors import CancelledError
from bkctl.process import interrupts
from bkctl.ui.terminal import log


class Stop:
    """A flag that records which signal, if any, requested the command to stop."""

    def __init__(self) -> None:
        self.signum = 0

    def is_asked(self) -> bool:
        """Return whether a signal has requested a stop."""
        return self.signum != 0

    def _handle(self, signum: int, frame: FrameType | None) -> None:
        if interrupts.is_settled():
            return
        if self.signum:
            raise CancelledError(signum)
        self.signum = signum
        log.info(
            "stopping",
            "bkctl received a signal and is stopping; interrupt again to abort immediately",
            signal=signum,
        )


@contextlib.contextmanager
def stop_on_signal() -> Iterator[Stop]:
    """Yield a `Stop` flag that a termination signal sets, so that the block can stop cleanly.

    A second signal raises CancelledError at once. If the code raises a CancelledError without a
    signal number, the number of the received signal is filled in. Once the block has completed,
    termination signals are ignored.
    """
    interrupts.unsettle()
    stop = Stop()
    with interrupts.handled_by(stop._handle):
        try:
            yield stop
        except CancelledError as e:
            if e.signum:
                raise
            raise CancelledError(stop.signum) from None
        interrupts.settle()
