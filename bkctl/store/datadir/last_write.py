"""Use file metadata to find when a store was last written and whether it has changed."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_MAX_SECONDS = float(1 << 36)  # fits a TSO


def last_write(store: Path) -> float:
    """Return the latest modification time in a data or RocksDB directory, in Unix seconds.

    Return 0 if it cannot be determined.
    """
    return min(max(_modification_times(store), default=0.0), _MAX_SECONDS)


def state_of_files(store: Path) -> str:
    """Return a string with the names and sizes of a database's SST, WAL and MANIFEST files.

    Comparing two such strings shows whether the database was written to in between.
    """
    with os.scandir(store) as entries:
        found = [
            f"{entry.name} {entry.stat().st_size}"
            for entry in entries
            if entry.name.endswith((".sst", ".log")) or entry.name.startswith("MANIFEST-")
        ]
    return " ".join(sorted(found))


def _modification_times(store: Path) -> Iterator[float]:
    for folder in (store, store / "db", store / "raft-engine"):
        with suppress(OSError), os.scandir(folder) as entries:  # errors are reported on opening
            for entry in entries:
                yield entry.stat().st_mtime
