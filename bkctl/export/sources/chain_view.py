"""Presents a backup chain like a store snapshot, with the newest version of each key."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError, DamagedBackupError
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.repository.read.batch_reader import ChainRecords, ChainScan
from bkctl.repository.read.lost_keys import SKIP_DAMAGED_ADVICE
from bkctl.repository.read.repaired_chain import Repairs
from bkctl.storage.base import NotFoundError
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.store.db.database import Database
from bkctl.store.scan.batch_scan import ColumnScan, Stored
from bkctl.store.scan.rocksdb_scan import RecordScan
from bkctl.store.titan.stored import StoredValues

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher
    from bkctl.sst.read.key_expansion import Suffixes

_GROUP = 9


class ChainView(Database):
    """A read-only adapter that lets an export scan a backup chain as if it were
    a store's RocksDB.
    """

    def __init__(
        self,
        spec: StorageSpec,
        names: Sequence[str],
        cipher: Cipher | None,
        repairs: Repairs | None = None,
    ) -> None:
        self._storage = open_storage(spec)
        self._names, self._cipher, self._repairs = names, cipher, repairs
        self._opened: dict[str, ChainRecords] = {}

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
        if family not in self._opened:
            self._opened[family] = ChainRecords(
                self._storage, self._names, family, self._cipher, self._repairs
            )
        advice = f"; {SKIP_DAMAGED_ADVICE}" if self._repairs is None else ""
        return ChainColumns(self._opened[family], lower, upper, advice)


class ChainColumns(ColumnScan):
    """A scan that reads one column family of a backup chain in batches of keys and values."""

    def __init__(self, records: ChainRecords, lower: bytes, upper: bytes, advice: str = "") -> None:
        """Start the scan; `advice` is appended to errors about corrupt or missing files."""
        self._records, self._end, self._advice = records, upper, advice
        self._rows: ChainScan = records.scan(_without_ts(lower), upper)

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        try:
            return self._rows.take()
        except NotFoundError as e:
            raise DamagedBackupError(
                f"a file of the backup is missing: {e}{self._advice}"
            ) from None
        except CorruptionError as e:
            raise DamagedBackupError(f"{e}{self._advice}") from None

    def take_stored(self) -> Stored | None:
        """Return the next batch of keys and values, or None at the end of the scan."""
        read = self.take()
        return None if read is None else (read[0], StoredValues(read[1]))

    def resolve(self, keys: ByteStrings, stored: StoredValues) -> ByteStrings:
        return stored.strings

    def seek(self, key: bytes) -> None:
        self._rows = self._records.scan(_without_ts(key), self._end)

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
