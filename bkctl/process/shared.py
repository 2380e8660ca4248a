"""Keeps a worker's heartbeats in memory that it shares with its parent.

The values outlive the worker, and updating them needs no message:

    beats     the number of heartbeats from the worker's main thread
    steps     the number of steps of progress in any thread (`bkctl.process.progress`)
    waits     the number of active waits that have their own deadline (such as storage retries)
    current_item   the store or file being passed to RocksDB, for the error message if the worker
    dies
"""

from __future__ import annotations

import contextlib
import ctypes
import threading
from collections.abc import Iterator
from multiprocessing.sharedctypes import RawValue
from typing import Any

_NOTE_BYTES = 400

_kept: list[Any] = []


def shared(kind: Any) -> Any:
    """Return a zeroed instance of the ctypes type `kind`, in memory shared with child processes.

    The memory stays allocated until this process exits.
    """
    value = RawValue(kind)
    # Never free it: a signal that interrupted the freeing would corrupt multiprocessing's heap.
    _kept.append(value)
    return value


class _Shared(ctypes.Structure):
    _fields_ = (
        ("beats", ctypes.c_uint64),
        ("steps", ctypes.c_uint64),
        ("waits", ctypes.c_uint32),
        ("current_item", ctypes.c_char * _NOTE_BYTES),
    )


class Heartbeats:
    """The shared memory through which a worker process shows its parent that it is not stuck.

    The parent creates it and passes it to the worker at startup.
    """

    def __init__(self) -> None:
        self._shared: Any = shared(_Shared)
        self._owner = self._steps_seen = 0

    def step(self) -> None:
        """Count a step of progress, which in the worker's main thread is a heartbeat too."""
        self._shared.steps += 1
        self.beat()

    def has_progressed(self) -> bool:
        """Return whether the worker has counted a step since the parent's last call."""
        before, self._steps_seen = self._steps_seen, int(self._shared.steps)
        return before != self._steps_seen

    @property
    def beats(self) -> int:
        """The number of heartbeats so far."""
        return int(self._shared.beats)

    @property
    def is_waiting(self) -> bool:
        """Whether the worker is inside `with waiting()`, where heartbeats are not expected."""
        return bool(self._shared.waits)

    @property
    def current_item(self) -> str:
        """The store or file that the worker last reported reading; empty if it reported none."""
        return bytes(self._shared.current_item).decode("utf-8", "ignore")

    def own(self) -> None:
        """Accept heartbeats only from the calling thread.

        That should be the worker's main thread.
        """
        self._owner = threading.get_ident()

    def beat(self) -> None:
        """Send a heartbeat to the parent process, if called from the worker's main thread."""
        if threading.get_ident() == self._owner:
            self._shared.beats += 1

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Mark the `with` block as a long wait, during which this worker sends no heartbeats.

        The parent process then allows more time before it kills the worker as stuck. This has no
        effect outside the worker's main thread.
        """
        if threading.get_ident() != self._owner:
            yield
            return
        self._shared.waits += 1
        try:
            yield
        finally:
            self._shared.waits -= 1
            self._shared.beats += 1

    def note(self, text: str) -> None:
        """Record which store or file the worker is reading, for the parent to report after a crash.

        `text` is truncated to fit in the shared memory.
        """
        self._shared.current_item = text.encode("utf-8", "replace").replace(b"\0", b"")[
            :_NOTE_BYTES
        ]
