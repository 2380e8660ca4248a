"""Use file metadata to find when a store was last written and whether it has changed."""

from __future__ import annotations

import os
from pathlib import Path

from bkctl.process.files.reads import names_if_any, status_of
from bkctl.process.host.host_errors import read_failure

_MAX_SECONDS = float(1 << 36)  # fits a TSO


def last_write(store: Path) -> float:
    """Return the latest modification time in a data or RocksDB directory, in Unix seconds.

    Return 0 if it has no files. Unreadable files can only make the time earlier, which is safe.
    Raise the error of `read_failure` if no file can be read.
    """
    newest, error = 0.0, None
    for folder in (store, store / "db", store / "raft-engine"):
        try:
            for name in names_if_any(folder):
                if (status := status_of(f"{folder}/{name}")) is not None:
                    newest = max(newest, status.st_mtime)
        except OSError as e:
            error = error or read_failure(f"{e.filename or folder}:", e)
    if error is not None and not newest:
        raise error
    return min(newest, _MAX_SECONDS)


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
