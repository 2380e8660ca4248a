"""Open a store snapshot with RocksDB, or with bkctl's own readers if it is encrypted."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.store.datadir.released_files import guarded_folder
from bkctl.store.datadir.snapshot_files import is_encrypted_snapshot

if TYPE_CHECKING:
    from bkctl.store.db.database import Database


def open_database(db_dir: Path, source: Path) -> Database:
    """Open the store snapshot in `db_dir`; `source` is the store's path, shown in messages.

    Raise CorruptionError if the snapshot is corrupt.
    """
    if is_encrypted_snapshot(db_dir):
        from bkctl.store.db.encrypted_database import EncryptedDatabase

        return EncryptedDatabase(db_dir, source)
    if guarded_folder(db_dir) is not None:
        from bkctl.store.db.live_database import open_live_database

        return open_live_database(db_dir, source)
    from bkctl.store.db.database import Database

    return Database(db_dir, source)
