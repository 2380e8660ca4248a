"""End the program if it stalls, or if it does not obey a termination signal.

A call to a hung mount neither returns nor lets Python handle a signal, so a thread does this. It
cleans nothing up: the next run continues as after a SIGKILL, and the service GC safe point and the
repository lock expire. Until then, the thread takes no lock, so the process can still fork.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from bkctl.errors import BkctlError, CancelledError
from bkctl.process import phases, progress
from bkctl.process.interrupts import SIGNALS

STALL_SECONDS = 900.0
SIGNAL_SECONDS = 20.0
LOOK_SECONDS = 1.0
THREAD_NAME = "watchdog"

# A main thread that only polls other processes uses far less of a core.
_BUSY_SHARE = 0.25
_PROBE_SECONDS = 2.0
_REMOTE_FILE_SYSTEMS = ("nfs", "fuse", "cifs", "smb", "ceph", "lustre", "9p", "virtiofs")


class Watchdog:
    """The watch over this program. The running command sets these attributes:

    - `limits_stalls`: whether it fails after `STALL_SECONDS` without progress.
    - `report`: tells the user why it is ended. It must return, whatever hangs.
    """

    def __init__(self) -> None:
        self.limits_stalls = self.is_running = self.has_given_up = False
        self.report: Callable[[BkctlError], None] = lambda error: None
        self._signum, self._is_finishing = 0, False
        self._stalled = self._since_signal = 0.0

    def start(self) -> None:
        """Start the thread. Only the program's main thread may call this."""
        delivered, wakeup = os.pipe()
        for end in (delivered, wakeup):
            os.set_blocking(end, False)
        signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
        cpu_time: Callable[[], float] = time.process_time
        if sys.platform == "linux":
            clock = time.pthread_getcpuclockid(threading.get_ident())
            cpu_time = partial(time.clock_gettime, clock)
        thread = threading.Thread(
            None, self._watch, THREAD_NAME, (delivered, cpu_time), daemon=True
        )
        # With the signals blocked, the thread sees those that a stuck main thread leaves pending.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
        with suppress(RuntimeError):  # A command that needs threads reports their shortage.
            thread.start()
            self.is_running = True
        signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def look(self, signals: set[int], *, has_progressed: bool) -> BkctlError | None:
        """Account for `LOOK_SECONDS`, and return the error that ends the program, if any.

        Looks are counted instead of time, because the process may have been suspended.
        """
        self._stalled = 0.0 if has_progressed else self._stalled + LOOK_SECONDS
        self._signum = max(self._signum, *signals, 0)
        if self._signum and not (self._is_finishing and has_progressed):
            self._since_signal += LOOK_SECONDS
            # After Ctrl-C, the cleanup of a cluster may take as long as it needs.
            is_stuck = self.limits_stalls and self._stalled >= SIGNAL_SECONDS
            is_urgent = self._signum == signal.SIGTERM or is_stuck
            if is_urgent and self._since_signal >= SIGNAL_SECONDS:
                outcome = f"the command did not stop within {SIGNAL_SECONDS:g} s{_cause()}"
                return CancelledError(self._signum, outcome)
        if self.limits_stalls and self._stalled >= STALL_SECONDS:
            return BkctlError(
                f"the command made no progress for {STALL_SECONDS / 60:.3g} minutes{_cause()}; "
                "check the mounts, the storage and the hosts, and run the command again"
            )
        return None

    def _watch(self, delivered: int, cpu_time: Callable[[], float]) -> None:
        error = None
        while error is None:
            steps, used = progress.steps(), cpu_time()
            time.sleep(LOOK_SECONDS)
            signals: set[int] = set(signal.sigpending())
            with suppress(BlockingIOError):
                signals.update(os.read(delivered, 64))
            signals = {e for e in SIGNALS if e in signals and signal.getsignal(e) != signal.SIG_IGN}
            is_busy = cpu_time() - used >= _BUSY_SHARE * LOOK_SECONDS
            error = self.look(signals, has_progressed=is_busy or progress.steps() != steps)
        self.has_given_up = True
        try:
            # A hook must not inherit the mask.
            signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
            self.report(error)
            if multiprocessing := sys.modules.get("multiprocessing"):
                for child in multiprocessing.active_children():
                    child.kill()
        finally:
            os._exit(128 + error.signum if isinstance(error, CancelledError) else error.exit_code)

    @contextmanager
    def finishing(self) -> Iterator[None]:
        """Count only stalls against the time after a signal, while the block saves long work.

        Publishing takes longer than that time in a large cluster, and is all that is left to do.
        """
        self._is_finishing = True
        try:
            yield
        finally:
            self._is_finishing = False

    def stand_back(self) -> None:
        """Block for good if the watchdog is ending the program, so that it has only one outcome."""
        if self.has_given_up:
            threading.Event().wait()


WATCHDOG = Watchdog()


def finish_within(seconds: float, *calls: Callable[[], object]) -> list[bool]:
    """Run calls that may hang, all at once, and return whether each has ended within `seconds`."""
    threads = [threading.Thread(target=call, daemon=True) for call in calls]
    end = time.monotonic() + seconds
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, end - time.monotonic()))
    return [not thread.is_alive() for thread in threads]


def _cause() -> str:
    """Return a clause that says what the command is waiting for, as far as that is known."""

    def probe(mount: str) -> None:
        with suppress(OSError):  # An error is an answer.
            os.statvfs(mount.replace("\\040", " "))

    hung: list[str] = []
    with suppress(OSError, RuntimeError), open("/proc/self/mounts", errors="replace") as table:
        mounts = [e[1] for e in map(str.split, table) if e[2].startswith(_REMOTE_FILE_SYSTEMS)]
        answers = finish_within(_PROBE_SECONDS, *(partial(probe, each) for each in mounts))
        hung = [each for each, answer in zip(mounts, answers, strict=True) if not answer]
    return phases.describe() + "".join(f", and the mount {each} does not answer" for each in hung)
