"""Stream the records of a store or a backup in key order, in batches, for comparison."""

from __future__ import annotations

import contextlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import starmap
from typing import TYPE_CHECKING, Protocol

from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.scan.lock_resolution import DecidedLocks
from bkctl.mvcc.scan.raw_scan import RawLayout, RawScanner
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import plain_reader, stored_end, stored_extent
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.sst.check.validated_records import validated_records
from bkctl.sst.check.validation import BATCH_BYTES
from bkctl.sst.format.corruption import DamageList
from bkctl.sst.read.reader import SstReader
from bkctl.storage.base import NotFoundError
from bkctl.store.db.database import Database
from bkctl.user_data import private_key
from bkctl.verify.against.batches import NO_RECORDS, Batch
from bkctl.verify.against.segments import SnapshotSpec
from bkctl.verify.files.file import Finding

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


class BackupDamagedError(Exception):
    """A backup file cannot be read; `findings` has the details."""

    def __init__(self, *findings: Finding) -> None:
        super().__init__()
        self.findings = findings


class RecordStream(Protocol):
    """A buffered, sorted stream of records; the last `suffix` bytes of a key are its timestamp."""

    suffix: int

    def buffered_up_to(self) -> bytes | None:
        """Refill the buffer if it is empty; return its last user key, or None at the end."""

    def take(self, user_key: bytes) -> Batch:
        """Remove and return the buffered records up to and including `user_key`."""


class BackupRecords(RecordStream, Protocol):
    """The records of a backup or a chain: RawKV data, or write records and their values."""

    def long_values(self, user_key: bytes) -> Iterator[Batch]:
        """Yield the default CF values for all keys up to and including `user_key`.

        Call `take(user_key)` first, to read the write CF records that refer to these values.
        """


class Feed(RecordStream):
    """A record stream that reads from a sequence of batches."""

    def __init__(self, batches: Iterable[Batch], suffix: int) -> None:
        self._batches = iter(batches)
        self.suffix = suffix
        self._buffer = NO_RECORDS

    def buffered_up_to(self) -> bytes | None:
        while not self._buffer:
            batch = next(self._batches, None)
            if batch is None:
                return None
            self._buffer = batch
        return _user_key(self._buffer.keys[-1], self.suffix)

    def take(self, user_key: bytes) -> Batch:
        buffer = self._buffer
        count = bisect_right(buffer.keys, user_key + b"\xff" * self.suffix)
        self._buffer = buffer.slice(count, len(buffer)) if count < len(buffer) else NO_RECORDS
        return buffer.slice(0, count)


def _user_key(key: bytes, suffix: int) -> bytes:
    return key[: len(key) - suffix]


class BackupFeed(Feed, BackupRecords):
    """The records of a single backup in one key range."""

    def __init__(
        self, records: Iterable[Batch], suffix: int, long_values: Iterable[Batch] = ()
    ) -> None:
        super().__init__(records, suffix)
        self._long_values = Feed(long_values, TS_SIZE)

    def long_values(self, user_key: bytes) -> Iterator[Batch]:
        return (batch for (batch,) in steps([self._long_values], user_key))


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
        # The default CF keys that the buffered records refer to.
        self._default_keys = NO_RECORDS.keys
        super().__init__(self._scan(), TS_SIZE)

    def _scan(self) -> Iterator[Batch]:
        for read in self._scanner.reads():
            if (segment := self._scanner.picker.pick(*read)) is not None:
                self._default_keys = segment.default_keys
                yield Batch(segment.keys, segment.values)

    def long_values(self, user_key: bytes) -> Iterator[Batch]:
        """Yield the store's default CF values for all keys up to and including `user_key`.

        Call this after each `take(user_key)`, which returns the records that refer to the values.
        """
        keys = self._default_keys
        count = bisect_right(keys, user_key + b"\xff" * TS_SIZE)
        self._default_keys = keys.slice(count, len(keys))
        return starmap(Batch, self._scanner.long_values.fetch(keys.slice(0, count)))


def raw_batches(
    database: Database, snapshot: SnapshotSpec, lower: bytes, upper: bytes
) -> Iterator[Batch]:
    """Yield batches of the store's visible RawKV data in `[lower, upper)`."""
    layout = RawLayout(snapshot.api_version, snapshot.start_ts, snapshot.end_ts)
    scanner = RawScanner(database, snapshot.family, lower, upper, layout)
    while (batch := scanner.scan_batch()) is not None:
        yield Batch(*batch)


def file_batches(
    file: BackupFile,
    backup_dir: BackupDir,
    bounds: tuple[bytes, bytes],
    suffix: int,
    opened: contextlib.ExitStack,
    cipher: Cipher | None,
    batch_bytes: int = BATCH_BYTES,
) -> Iterator[Batch]:
    """Yield batches of a backup file's records in the key range `bounds`, opening it on first use.

    `suffix` is the length of the timestamp at the end of each key. Raise BackupDamagedError if the
    file is missing or corrupt.
    """
    if file.cipher_iv and cipher is None:
        what = "is encrypted, and cannot be compared without its key"
        raise BackupDamagedError(Finding(file.name, None, what))
    try:
        stored = opened.enter_context(
            backup_dir.open_file(file.name, stored_end(file, 0), file.size)
        )
        sst = SstReader(plain_reader(stored, file, cipher), file.name)
        stored.expect(*stored_extent(file, *sst.extent(*bounds, margin=1)))
        for records in validated_records(sst, *bounds, batch_bytes):
            keys = records.keys
            if keys.lengths[row := int(keys.lengths.argmin())] < suffix:
                what = f"stored key {private_key(keys[row])} is too short to hold a timestamp"
                raise BackupDamagedError(Finding(file.name, records.offset_of(row), what))
            start, stop = (bisect_left(keys, bound) for bound in bounds)
            yield Batch(keys, records.values).slice(start, stop)
    except NotFoundError:
        raise BackupDamagedError(Finding(file.name, None, "is missing")) from None
    except CorruptionError as e:
        damages = DamageList(file.name)
        damages.add_error(0, e)
        raise BackupDamagedError(
            *(Finding(file.name, damage.offset, damage.what) for damage in damages.all())
        ) from None


def common_bound(feeds: Iterable[RecordStream]) -> bytes | None:
    """Return the user key up to which the sorted streams can be compared without reading more.

    Empty buffers are refilled first. If one stream's buffer then ends at key `c` and another's at
    `f`, the result is `c`. Return None if all streams have ended.
    """
    reached = (feed.buffered_up_to() for feed in feeds)
    return min((key for key in reached if key is not None), default=None)


def steps(feeds: Sequence[RecordStream], user_key: bytes | None = None) -> Iterator[list[Batch]]:
    """Read sorted streams side by side, to their end or up to and including `user_key`.

    Each item has one batch per stream. The batches cover the same key range, and not all are empty.
    """
    while (bound := common_bound(feeds)) is not None:
        batches = [feed.take(bound if user_key is None else min(bound, user_key)) for feed in feeds]
        if not any(batches):
            return
        yield batches
