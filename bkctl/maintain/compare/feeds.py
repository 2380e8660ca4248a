"""Stream the records of a store or a backup in key order, in chunks, for comparison."""

from __future__ import annotations

import contextlib
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.maintain.check.file import Finding
from bkctl.maintain.compare.differences import Chunk
from bkctl.maintain.compare.segments import SnapshotSpec
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.scan.lock_resolution import DecidedLocks
from bkctl.mvcc.scan.raw_scan import RawLayout, RawScanner
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import plain_reader
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.sst.format.corruption import DamageList
from bkctl.sst.read.reader import SstReader
from bkctl.storage.base import NotFoundError
from bkctl.store.db.database import Database

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

_BATCH_RECORDS = 1024
_BATCH_BYTES = 1 << 20


class BackupDamagedError(Exception):
    """A backup file cannot be read; `findings` has the details."""

    def __init__(self, *findings: Finding) -> None:
        super().__init__()
        self.findings = findings


class Feed:
    """A buffered, sorted stream of records; the last `suffix` bytes of a key are its timestamp."""

    def __init__(self, chunks: Iterator[Chunk], suffix: int) -> None:
        self._chunks = chunks
        self.suffix = suffix
        self._keys: Sequence[bytes] = ()
        self._values: Sequence[bytes] = ()

    def fill(self) -> bool:
        """Refill the buffer if it is empty, and return whether any records remain."""
        while not self._keys:
            chunk = next(self._chunks, None)
            if chunk is None:
                return False
            self._keys, self._values = chunk
        return True

    def last_user_key(self) -> bytes:
        """Return the last user key in the buffer."""
        last = self._keys[-1]
        return last[: len(last) - self.suffix]

    def take(self, user_key: bytes) -> Chunk:
        """Remove and return the buffered records up to and including `user_key`."""
        count = bisect_right(self._keys, user_key + b"\xff" * self.suffix)
        taken = self._keys[:count], self._values[:count]
        self._keys, self._values = self._keys[count:], self._values[count:]
        return taken

    def take_all(self, user_key: bytes) -> Iterator[Chunk]:
        """Yield all records up to and including `user_key`, refilling the buffer as needed."""
        while self.fill():
            taken = self.take(user_key)
            if not taken[0]:
                return
            yield taken


class BackupFeed(Feed):
    """A sorted stream of a backup's records in one key range.

    The records are either RawKV data, or write CF records together with their default CF values.
    """

    def __init__(
        self, records: Iterator[Chunk], suffix: int, long_values: Iterable[Chunk] = ()
    ) -> None:
        super().__init__(records, suffix)
        self._long_values = Feed(iter(long_values), TS_SIZE)

    def long_values(self, user_key: bytes) -> Iterator[Chunk]:
        """Iterate over the backup's default CF values for all keys up to and including `user_key`.

        Call `take(user_key)` first, to read the write CF records that refer to these values.
        """
        return self._long_values.take_all(user_key)

    def forget(self, user_key: bytes) -> None:
        """Free anything that is cached for the keys up to `user_key`, which have been compared."""


class StoreFeed(Feed):
    """A sorted stream of the write CF records in a store snapshot.

    Their default CF values are read on demand.
    """

    def __init__(
        self, database: Database, lower: bytes, upper: bytes, snapshot: SnapshotSpec
    ) -> None:
        self._scanner = EntryScanner(database, lower, upper, snapshot.start_ts, snapshot.end_ts)
        if snapshot.decided and database.scan("lock", lower, upper).take(1):
            self._scanner.count_decided(DecidedLocks(snapshot.decided))
        self._default_keys: list[bytes] = []
        super().__init__(self._scan(), TS_SIZE)

    def _scan(self) -> Iterator[Chunk]:
        while (batch := self._scanner.scan_entries()) is not None:
            for segment in batch.segments:
                self._default_keys += segment.default_keys.tolist()
                yield segment.keys.tolist(), segment.values.tolist()

    def long_values(self, user_key: bytes) -> Iterator[Chunk]:
        """Yield the store's default CF values for all keys up to and including `user_key`.

        Call `take(user_key)` first, to read the write CF records that refer to these values.
        """
        count = bisect_right(self._default_keys, user_key + b"\xff" * TS_SIZE)
        wanted, self._default_keys = self._default_keys[:count], self._default_keys[count:]
        for keys, values in self._scanner.long_values.fetch(ByteStrings.of(wanted)):
            yield keys.tolist(), values.tolist()


def raw_chunks(
    database: Database, snapshot: SnapshotSpec, lower: bytes, upper: bytes
) -> Iterator[Chunk]:
    """Yield chunks of the store's visible RawKV data in `[lower, upper)`."""
    layout = RawLayout(snapshot.api_version, snapshot.start_ts, snapshot.end_ts)
    scanner = RawScanner(database, snapshot.family, lower, upper, layout)
    while (batch := scanner.scan_batch()) is not None:
        keys, values = batch
        yield keys.tolist(), values.tolist()


def file_chunks(
    file: BackupFile,
    backup_dir: BackupDir,
    lower: bytes,
    upper: bytes,
    opened: contextlib.ExitStack,
    cipher: Cipher | None,
) -> Iterator[Chunk]:
    """Yield chunks of a backup file's records in `[lower, upper)`, opening it on first use."""
    if file.cipher_iv and cipher is None:
        what = "is encrypted, and cannot be compared without its key"
        raise BackupDamagedError(Finding(file.name, None, what))
    try:
        stored = opened.enter_context(backup_dir.open_file(file.name))
        entries = SstReader(plain_reader(stored, file, cipher), file.name).entries(lower)
        keys: list[bytes] = []
        values: list[bytes] = []
        size = 0
        for key, value in entries:
            if key >= upper:
                break
            keys.append(key)
            values.append(value)
            size += len(value)
            if len(keys) >= _BATCH_RECORDS or size >= _BATCH_BYTES:
                yield keys, values
                keys, values, size = [], [], 0
        if keys:
            yield keys, values
    except NotFoundError:
        raise BackupDamagedError(Finding(file.name, None, "is missing")) from None
    except CorruptionError as e:
        damages = DamageList(file.name)
        damages.add_error(0, e)
        raise BackupDamagedError(
            *(Finding(file.name, damage.offset, damage.what) for damage in damages.all())
        ) from None


def common_bound(feeds: Iterable[Feed]) -> bytes | None:
    """Return the user key up to which the sorted streams can be compared without reading more.

    Empty buffers are refilled first. If one stream's buffer then ends at key `c` and another's at
    `f`, the result is `c`. Return None if all streams have ended.
    """
    reached = [feed.last_user_key() for feed in feeds if feed.fill()]
    return min(reached, default=None)
