"""Memory that a worker process shares with its parent, and the heartbeats that lie there.

They outlive the worker and cost it no message:

    beats     counts how often the worker's main thread came by between two steps of its work
    waits     how many waits that have a deadline of their own it is in (a storage's retries, say)
    at_hand   what it is about to give to RocksDB: a store or a file, for the message if it dies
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
    """Zeroed memory of a ctypes type, shared with the processes that get it at their start.

    It stays until this process ends. A signal that raised while `multiprocessing` frees memory
    would leave its books in disorder, and a traceback on stderr.
    """
    value = RawValue(kind)
    _kept.append(value)
    return value


class _Shared(ctypes.Structure):
    _fields_ = (
        ("beats", ctypes.c_uint64),
        ("waits", ctypes.c_uint32),
        ("at_hand", ctypes.c_char * _NOTE_BYTES),
    )


class Heartbeats:
    """One worker's heartbeats, made by its parent and given to it at its start."""

    def __init__(self) -> None:
        self._shared: Any = shared(_Shared)
        self._owner = 0

    @property
    def beats(self) -> int:
        """How often the worker came by."""
        return int(self._shared.beats)

    @property
    def is_waiting(self) -> bool:
        """Whether it is in a wait that has a deadline of its own."""
        return bool(self._shared.waits)

    @property
    def at_hand(self) -> str:
        """What it had in hand last; empty if it never said."""
        return bytes(self._shared.at_hand).decode("utf-8", "ignore")

    def own(self) -> None:
        """From now on the calling thread gives them."""
        self._owner = threading.get_ident()

    def beat(self) -> None:
        """Count, if their thread asks."""
        if threading.get_ident() == self._owner:
            self._shared.beats += 1

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Within the block the worker waits, if their thread asks."""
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
        """Say what is in hand; what does not fit is cut off."""
        self._shared.at_hand = text.encode("utf-8", "replace").replace(b"\0", b"")[:_NOTE_BYTES]
