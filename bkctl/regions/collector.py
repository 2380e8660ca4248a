"""Keeps Python's garbage collector from repeatedly scanning a million Region objects."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterator


@contextlib.contextmanager
def collector_paused() -> Iterator[None]:
    """Pause Python's cyclic garbage collector for the duration of a `with` statement.

    This speeds up code that creates very many objects without reference cycles. Afterwards, all
    existing objects are excluded from future collections (`gc.freeze`).
    """
    # A full collection scans all objects, and runs again each time their number grows by a quarter.
    if not gc.isenabled():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
