"""Keeps Python's garbage collector from repeatedly scanning a million Region objects."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterator


@contextlib.contextmanager
def collector_paused() -> Iterator[None]:
    """Disable cyclic garbage collection in the block, and exempt existing objects from it
    afterwards.

    Use it for blocks that create many objects without reference cycles: a full collection scans all
    objects, and runs again each time their number grows by a quarter.
    """
    if not gc.isenabled():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
