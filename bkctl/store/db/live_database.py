"""Read a snapshot of a running store, which may release files while it is being read.

RocksDB opens files outside the keys that it is asked for: all of level 0, and the next file of each
other level. Once the snapshot has released a file, bkctl's own readers therefore take over, which
open only the files that overlap the keys.
"""

from __future__ import annotations

from pathlib import Path

from bkctl.errors import BkctlError, CorruptionError, LowSpaceError
from bkctl.store.datadir.released_files import has_released, released_error
from bkctl.store.db.database import Database
from bkctl.store.scan.rocksdb_scan import RecordScan

# How a read and an open of a revoked descriptor fail, and a scan that cannot repeat its failure.
_REVOKED = ("Illegal seek", "No such device or address", "scan ended before the end")


class LiveDatabase(Database):
    """A Database for a snapshot of a running store, which may close files to free disk space.

    A read that needs such a file raises LowSpaceError.
    """

    _own_readers: Database | None = None

    def close(self) -> None:
        if self._own_readers is not None:
            self._own_readers.close()
        super().close()

    def get(self, family: str, key: bytes) -> bytes | None:
        if (own_readers := self._without_rocksdb()) is not None:
            return own_readers.get(family, key)
        return super().get(family, key)

    def last_key(self, family: str, lower: bytes, upper: bytes) -> bytes | None:
        if (own_readers := self._without_rocksdb()) is not None:
            return own_readers.last_key(family, lower, upper)
        return super().last_key(family, lower, upper)

    def error(self, error: Exception) -> BkctlError:
        folder = self._db_dir.parent
        if any(each in str(error) for each in _REVOKED) and has_released(folder):
            return released_error(folder)
        return super().error(error)

    def _rocksdb_scan(
        self, family: str, lower: bytes, upper: bytes, readahead: int | None
    ) -> RecordScan:
        if (own_readers := self._without_rocksdb()) is not None:
            return own_readers.scan(family, lower, upper)
        return super()._rocksdb_scan(family, lower, upper, readahead)

    def _without_rocksdb(self) -> Database | None:
        if self._own_readers is None and has_released(self._db_dir.parent):
            from bkctl.store.db.encrypted_database import EncryptedDatabase

            self._own_readers = EncryptedDatabase(self._db_dir, self._source, self._tables)
        return self._own_readers


def open_live_database(db_dir: Path, source: Path) -> Database:
    """Open the snapshot of a running store, even if it has closed files to free disk space.

    `db_dir` is the snapshot's directory, and `source` is the store's path for messages.
    """
    if not has_released(db_dir.parent):
        try:
            return LiveDatabase(db_dir, source)
        except (CorruptionError, LowSpaceError):
            # RocksDB checks the size of every file when it opens a database.
            if not has_released(db_dir.parent):
                raise
    from bkctl.store.db.encrypted_database import EncryptedDatabase

    return EncryptedDatabase(db_dir, source)
