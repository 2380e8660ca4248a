"""Read a snapshot of an encrypted store, which RocksDB cannot open, with bkctl's own readers.

Each block is decrypted in memory and its checksum verified. For an unencrypted store, RocksDB makes
the final decision on corrupt or unsupported data. Here, corruption is an error immediately, and
unsupported features such as range deletions are read by RocksDB from decrypted copies in memory
(`encrypted_fallback_scan`).
"""

from __future__ import annotations

from pathlib import Path
from weakref import WeakSet

from bkctl.errors import BkctlError, CorruptionError, StorageError
from bkctl.process.host.host_errors import read_failure
from bkctl.store.db.database import Database
from bkctl.store.db.encrypted_fallback_scan import MemoryScan
from bkctl.store.scan.batch_scan import ScanReaders
from bkctl.store.scan.column_records import ColumnRecords
from bkctl.store.scan.decoded_blocks import UnreadableError
from bkctl.store.scan.merging_scan import SEEK_CHUNK, MergedScan
from bkctl.store.scan.rocksdb_scan import RecordScan
from bkctl.store.scan.table_cache import Tables
from bkctl.store.titan.blobs import Blobs
from bkctl.store.titan.manifest import FOLDER

_SINGLE_FILE = ".sst: "


class EncryptedDatabase(Database):
    """A Database for an encrypted store snapshot, which reads the SST files without RocksDB."""

    def __init__(self, db_dir: Path, source: Path, tables: Tables | None = None) -> None:
        """Open the encrypted store snapshot in `db_dir`; raise CorruptionError if it is corrupt.

        `source` is the original store's path, which error messages show. `tables` is an existing
        cache of the snapshot's open SST files; by default a new cache is created.
        """
        self._db_dir, self._source = db_dir, source
        self._blobs: Blobs | None = None
        self._scans: WeakSet[MemoryScan] = WeakSet()
        self._own_tables = tables or Tables(db_dir)
        state = self._own_tables.state()
        self.families = state.families
        self._last_sequence = state.last_sequence
        newest = max((file.largest_sequence for file in state.live_files), default=0)
        if newest > state.last_sequence:
            raise CorruptionError(
                f"{source}: the store is inconsistent: its SST files have records with sequence "
                f"number {newest}, but its MANIFEST ends at {state.last_sequence}"
            )

    def close(self) -> None:
        for scan in self._scans:
            scan.close()
        self._own_tables.close()
        if self._blobs is not None:
            self._blobs.close()

    @property
    def last_sequence(self) -> int:
        return self._last_sequence

    def get(self, family: str, key: bytes) -> bytes | None:
        try:
            merged = MergedScan(self.tables(family), family, key, key + b"\0", SEEK_CHUNK)
            found = merged.take()
        except UnreadableError:
            scan = self._in_memory(family, key, key + b"\0")
            records = scan.take(1)
            scan.close()
            return records[0][1] if records else None
        except (BkctlError, OSError) as e:
            raise self._store_error(e) from None
        return None if found is None else self._blob_files().resolve(*found)[0]

    def last_key(self, family: str, lower: bytes, upper: bytes) -> bytes | None:
        """Return the last key in `[lower, upper)`, or None; this scans the entire range."""
        return self._last_scanned_key(family, lower, upper)

    def scan(
        self, family: str, lower: bytes, upper: bytes, *, readahead: int | None = None
    ) -> RecordScan:
        return ColumnRecords(self.scan_columns(family, lower, upper))

    def _readers(self, family: str, upper: bytes) -> ScanReaders:
        def fall_back(start: bytes, why: BkctlError | OSError) -> RecordScan:
            if isinstance(why, UnreadableError):
                return self._in_memory(family, start, upper)
            raise self._store_error(why) from None

        return ScanReaders(
            lambda: self.tables(family), fall_back, self._blob_files(), self.reused_codec
        )

    def _blob_files(self) -> Blobs:
        if self._blobs is None:
            files = self._own_tables.view()
            self._blobs = Blobs(
                self._db_dir / FOLDER,
                self._source / FOLDER,
                lambda path: files.open(f"{FOLDER}/{path.name}"),
            )
        return self._blobs

    def tables(self, family: str) -> Tables:
        self.require(family)
        return self._own_tables

    def _in_memory(self, family: str, lower: bytes, upper: bytes) -> MemoryScan:
        scan = MemoryScan(self._own_tables, self._source, family, lower, upper)
        self._scans.add(scan)
        return scan

    def _store_error(self, error: Exception) -> BkctlError:
        """Convert a reader's exception to a bkctl error that names the store."""
        if isinstance(error, CorruptionError):
            problem = str(error)
            # A message about one file starts with the file's name, which continues the path.
            separator = "/" if _SINGLE_FILE in problem else ": "
            return CorruptionError(f"{self._source}{separator}{problem}")
        if isinstance(error, OSError):
            return read_failure(f"{self._source}: the store", error, StorageError)
        assert isinstance(error, BkctlError)
        return error
