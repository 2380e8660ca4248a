"""Examine the directory of a per-store backup that is being written."""

from __future__ import annotations

import fcntl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.backup.parts.commands import Fleet
from tests.support.subprocess_runs import beside


@contextmanager
def in_use(store: Path) -> Iterator[None]:
    """Hold RocksDB's lock on a store, as a running TiKV does."""
    with (store / "db/LOCK").open("r+b") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        yield


def begun(fleet: Fleet, number: int, *more: object) -> subprocess.CompletedProcess[str]:
    """Run `bkctl backup --part` for one store in a subprocess, so that several can run at once."""
    return beside(
        "backup",
        "--part",
        "--db",
        fleet.stores[number],
        "--region-map",
        "store",
        "--storage",
        fleet.storage,
        "--name",
        fleet.name,
        "--progress",
        "none",
        *fleet.options,
        *more,
    )
