"""Keep one Raft log or WAL from counting for several stores.

Hosts often have their logs at the same path outside the data directory. If the data
directories are gathered on one host, all of their configurations name that host's log.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from bkctl.errors import BkctlError, UsageError
from bkctl.raft.raft_apply.replayer import data_dir_of
from bkctl.raft.raft_log.locate import EnginePlace, find_raft_log
from bkctl.store.datadir.layout import db_dir_of, has_wal_files
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.datadir.tikv_config import read_tikv_config
from bkctl.store.open_store import SourceOptions


def with_own_raft_logs(stores: Sequence[SourceOptions]) -> list[SourceOptions]:
    """Return the local `stores`, with those marked whose configuration names another one's log.

    A log belongs to the store that has it as `--raft-dir`. Raise UsageError unless that is exactly
    one store, because the other logs may only have been left behind. A shared WAL is refused too.
    """
    _refuse_shared_wal(stores)
    users: dict[str, dict[str, bool]] = {}
    for store in stores:
        if store.raft_log is not RaftLogMode.IGNORE and (log := _log_of(store)):
            users.setdefault(os.path.realpath(log), {})[_data_dir(store)] = bool(store.raft_dir)
    lacking: set[str] = set()
    for folder, is_owner in users.items():
        if len(is_owner) == 1:
            continue
        if sum(is_owner.values()) != 1:
            raise UsageError(
                f"{folder}: {len(is_owner)} stores name this Raft log, which belongs to only one; "
                "specify each Raft log that you have with --raft-dir STORE=DIR"
            )
        lacking.update(path for path in is_owner if not is_owner[path])
    return [replace(e, lacks_raft_log=True) if _data_dir(e) in lacking else e for e in stores]


def _refuse_shared_wal(stores: Sequence[SourceOptions]) -> None:
    users: dict[str, set[str]] = {}
    for store in stores:
        with suppress(BkctlError, OSError):  # Opening the store reports the error, or warns.
            db_dir, folder = db_dir_of(store.path), store.wal_dir
            config = None if folder or has_wal_files(db_dir) else read_tikv_config(db_dir)
            if config is not None and config.wal_dir:
                folder = config.relocate(config.wal_dir)
            if folder and has_wal_files(folder):
                users.setdefault(os.path.realpath(folder), set()).add(_data_dir(store))
    for path, own in users.items():
        if len(own) > 1:
            raise UsageError(
                f"{path}: {len(own)} stores name this WAL directory, which belongs to only one; "
                "specify each store's with --wal-dir STORE=DIR (an empty one if it is lost)"
            )


def _data_dir(store: SourceOptions) -> str:
    return os.path.realpath(store.path).removesuffix("/db")


def _log_of(store: SourceOptions) -> Path | None:
    """Return the directory of the Raft log that would be read for a store."""
    if store.raft_dir:
        return store.raft_dir
    try:
        place = find_raft_log(data_dir_of(db_dir_of(store.path)), salvages=True)
    except (BkctlError, OSError):
        return None  # Opening the store reports the error, or warns of the log that it assumes.
    if place is None:
        return None
    return place.folders[0] if isinstance(place, EnginePlace) else place.path
