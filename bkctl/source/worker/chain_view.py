"""Presents a backup chain like a store snapshot, with the newest version of each key."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.repository.read.chain_excerpt import reporting_damage
from bkctl.repository.read.chain_records import ChainRecords, ChainScan
from bkctl.storage.url import open_storage
from bkctl.store.datadir.store_ident import has_plain_keys
from bkctl.store.db.database import Database
from bkctl.store.scan.batch_scan import ColumnScan, Stored
from bkctl.store.scan.rocksdb_scan import RecordScan
from bkctl.store.titan.stored import StoredValues

if TYPE_CHECKING:
    from bkctl.regions.plan import BackupRange
    from bkctl.repository.read.chain_excerpt import ChainExcerpt
    from bkctl.source.worker.messages import ChainRef, ScanTask
    from bkctl.source.worker.uploader import PendingFile, Saver
    from bkctl.sst.read.key_expansion import Suffixes

_GROUP = 9


class ChainView(Database):
    """A read-only adapter that lets a worker scan a backup chain as if it were a store."""

    def __init__(self, ref: ChainRef, task: ScanTask) -> None:
        """Open the chain's storage; raise UsageError or StorageError."""
        self._ref, self.reused_codec = ref, task.reused_codec
        self._is_plain = has_plain_keys(task.is_raw, task.api_version)
        self.families = (task.family,) if task.is_raw else ("write", "default")
        self._storage = open_storage(ref.storage)
        self._opened = {
            family: ChainRecords(
                self._storage, family, is_plain=self._is_plain, checks_hashes=ref.checks_hashes
            )
            for family in self.families
        }

    def select(self, excerpts: Sequence[ChainExcerpt]) -> None:
        """Limit further scans to `excerpts`, which are key ranges with their backup files."""
        for records in self._opened.values():
            records.select(excerpts)

    def close(self) -> None:
        for records in self._opened.values():
            records.close()
        self._opened.clear()
        self._storage.close()

    def scan(
        self, family: str, lower: bytes, upper: bytes, *, readahead: int | None = None
    ) -> RecordScan:
        """Return an empty scan of the lock column family, because backups contain no locks.

        Other column families must be read with `scan_columns`.
        """
        if family != "lock":
            raise ValueError(
                f"internal error: column family {family} of a backup must be read with "
                "scan_columns(); scan() supports only the lock column family"
            )
        return _EmptyScan()

    def scan_columns(
        self, family: str, lower: bytes, upper: bytes, suffixes: Suffixes | None = None
    ) -> ColumnScan:
        def start(key: bytes) -> ChainScan:
            first = key if self._is_plain else _without_ts(key)
            return self._opened[family].scan(first, upper, self.reused_codec)

        return ChainColumns(start, lower)

    def checked(
        self, brange: BackupRange, write: Callable[[], list[PendingFile]], saver: Saver
    ) -> list[PendingFile]:
        """Call `write`, which scans `brange` in the backup chain, and return its output files.

        If a backup file that was read has a wrong hash, discard the output and raise an error.
        Hashes are computed during the scan, so that a file is downloaded only once.
        """
        try:
            files = write()
        except CorruptionError:
            self._check_hashes(brange)  # names the file, whichever of its parts is corrupt
            raise
        try:
            self._check_hashes(brange)
        except BaseException:
            saver.discard(files)
            raise
        return files

    def _check_hashes(self, brange: BackupRange) -> None:
        if self._ref.checks_hashes:
            with reporting_damage():
                for records in self._opened.values():
                    records.check_hashes(brange.data_start_key, brange.data_end_key)


class ChainColumns(ColumnScan):
    """A scan that reads one column family of a backup chain in batches of keys and values."""

    def __init__(self, start: Callable[[bytes], ChainScan], lower: bytes) -> None:
        """Prepare a scan from the data key `lower`.

        `start` is a function that returns the backup chain's records from a given data key on.
        """
        self._start = start
        self._rows = start(lower)

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        with reporting_damage():
            return self._rows.take()

    def take_stored(self) -> Stored | None:
        """Return the next batch of keys and values, or None at the end of the scan."""
        read = self.take()
        return None if read is None else (read[0], StoredValues(read[1]))

    def resolve(self, keys: ByteStrings, stored: StoredValues) -> ByteStrings:
        return stored.strings

    def seek(self, key: bytes) -> None:
        self._rows = self._start(key)

    def lookup(self, keys: ByteStrings, plain_bytes: int) -> StoredValues | None:
        """Always return None, which means that `keys` cannot be looked up one by one.

        Unlike a store, a backup can only be scanned.
        """
        return None


def _without_ts(data_key: bytes) -> bytes:
    """Return a RocksDB key of TiKV without its MVCC timestamp suffix, if it has one."""
    is_versioned = len(data_key[1:]) % _GROUP == TS_SIZE
    return data_key[:-TS_SIZE] if is_versioned else data_key


class _EmptyScan:
    """A scan that returns no records."""

    def take(self, count: int) -> list[tuple[bytes, bytes]]:
        return []

    def take_bounded(self, count: int, plain_bytes: int) -> list[tuple[bytes, bytes]]:
        return []

    def seek(self, key: bytes) -> None:
        pass
