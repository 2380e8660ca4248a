"""Read the entire contents of a store through bkctl."""

from __future__ import annotations

from pathlib import Path

from bkctl.store.db.database import Database
from bkctl.store.open_store import Source, SourceOptions
from tests.store.logged import FAMILIES, State


def held(path: Path, *, point_in_time: bool = False, wal_dir: Path | None = None) -> State:
    """What a backup of the store would read."""
    options = SourceOptions(path, wal_dir=wal_dir, point_in_time=point_in_time)
    with Source(options) as source:
        return in_view(source.db_dir, source.path)


def in_view(db_dir: Path, path: Path) -> State:
    """What a view of the store at `path` shows."""
    state: State = {}
    database = Database(db_dir, path)
    for family in FAMILIES:
        scan = database.scan(family, b"", b"\xff")
        while records := scan.take(1024):
            state.update({(family, key): value for key, value in records})
    database.close()
    return state
