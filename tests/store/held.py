"""Read the entire contents of a store through bkctl."""

from __future__ import annotations

from pathlib import Path

from bkctl.store.db.open_database import open_database
from bkctl.store.open_store import Source, SourceOptions
from tests.store.logged import FAMILIES, State


def held(path: Path, *, point_in_time: bool = False, wal_dir: Path | None = None) -> State:
    """Return all records that a backup would read from the store at `path`, by CF and key."""
    options = SourceOptions(path, wal_dir=wal_dir, point_in_time=point_in_time)
    with Source(options) as source:
        return in_view(source.db_dir, source.path)


def in_view(db_dir: Path, path: Path) -> State:
    """Return all records in `db_dir`, a snapshot of the store at `path`, by CF and key."""
    state: State = {}
    database = open_database(db_dir, path)
    for family in FAMILIES:
        scan = database.scan(family, b"", b"\xff")
        while records := scan.take(1024):
            state.update({(family, key): value for key, value in records})
    database.close()
    return state
