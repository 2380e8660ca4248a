"""When a store was written to last, and whether it was since, by its files."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_MAX_SECONDS = float(1 << 36)  # fits a TSO


def last_write(store: Path) -> float:
    """When the newest file of a data directory, or of a database, changed, in unix seconds.

    0 where that cannot be told.
    """
    return min(max(_times_of(store), default=0.0), _MAX_SECONDS)


def state_of_files(store: Path) -> str:
    """The files that a database is made of, with their sizes: others once it was written to."""
    with os.scandir(store) as entries:
        found = [
            f"{entry.name} {entry.stat().st_size}"
            for entry in entries
            if entry.name.endswith((".sst", ".log")) or entry.name.startswith("MANIFEST-")
        ]
    return " ".join(sorted(found))


def _times_of(store: Path) -> Iterator[float]:
    for folder in (store, store / "db", store / "raft-engine"):
        with suppress(OSError), os.scandir(folder) as entries:  # who opens it will say so
            for entry in entries:
                yield entry.stat().st_mtime
