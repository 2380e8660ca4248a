"""Define the tasks and jobs that are sent to workers, and the events that workers send back."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from msgspec import Struct

from bkctl.process import heartbeat
from bkctl.repository.backupmeta.names import CHECKPOINT_FOLDER
from bkctl.store.datadir.store_ident import API_V1
from bkctl.store.db.open_database import open_database

if TYPE_CHECKING:
    from collections.abc import Callable

    from bkctl.backup.worker.uploader import PendingFile, Saver
    from bkctl.codec.cipher import Cipher
    from bkctl.mvcc.entries.entry_batch import EntryBatch
    from bkctl.mvcc.format.lock import DecidedLock
    from bkctl.mvcc.scan.default_cf_values import LongValues
    from bkctl.mvcc.scan.raw_scan import RawLayout
    from bkctl.process.events import OperationCounts, PhaseSeconds
    from bkctl.regions.plan import BackupRange
    from bkctl.repository.backupmeta.meta import BackupFile
    from bkctl.sst.write.writer import Compression
    from bkctl.storage.url import StorageSpec
    from bkctl.store.db.database import Database

DEFAULT_SST_MAX_SIZE = 144 << 20


class StoreSnapshotRef(Struct, frozen=True):
    """The information that a worker process needs to open a store snapshot.

    `db_dir` is the RocksDB directory to scan, and `source` is the store's path for messages.
    Transaction status is looked up in the snapshot `deciding_dir`, which includes all SST files.
    `place` identifies the remote agent if the snapshot is on another machine.
    """

    db_dir: Path
    source: Path
    store_id: int
    deciding_dir: Path
    place: str = ""


class RangeOutput(Protocol):
    """An interface for writing the transactional data of one key range to files.

    Call `finish` or `abandon` to close it.
    """

    @property
    def room(self) -> int:
        """The uncompressed bytes left in the current file; at most 0 if the next batch needs a new
        file.
        """

    @property
    def total_kvs(self) -> int:
        """The number of entries written so far, across all files."""

    @property
    def total_bytes(self) -> int:
        """The uncompressed bytes written so far, across all files."""

    def write(self, batch: EntryBatch, long_values: LongValues) -> None:
        """Append a batch whose keys follow those already written."""

    def finish(self) -> list[PendingFile]:
        """Save the last file, and return all files, which may still be uploading."""

    def abandon(self) -> None:
        """Delete the unfinished file."""

    def discard(self) -> None:
        """Delete the files that were already saved, because the range will be backed up again."""


class BackupTask(Struct, frozen=True):
    """The settings that all ranges of a backup share; timestamps are TSOs, and sizes are bytes.

    Each range is read from the store snapshot in `views` that its index selects. `family` is the
    column family in raw mode, and `api_version` determines the RawKV encoding. Files are written in
    `staging` and saved under `name`/. Checkpoints go to the backup's subdirectory `records`.

    With `decides_locks`, a lock does not block if the snapshots show its transaction's outcome.
    `routes` (`bkctl.backup.worker.key_routes`) are set if the cluster is offline, so that every
    outcome can be inferred.

    `cipher` encrypts the files; without it, `staging_cipher` encrypts them only while they are in
    `staging`. `writer` is included in file names to keep those of different machines distinct. With
    `by_table`, each file holds the rows or one index of a single table, as br requires.

    `hidden` is a file of keys to skip (`bkctl.store.scan.excluded_keys`). `base` names the backups,
    oldest first, that ranges are compared with. `has_free_core` is true if there are fewer workers
    than CPU cores.
    """

    views: tuple[StoreSnapshotRef, ...]
    start_ts: int
    end_ts: int
    is_raw: bool
    family: str
    compression: Compression
    sst_max_size: int
    storage: StorageSpec
    name: str
    staging: Path
    decides_locks: bool = False
    routes: Path | None = None
    cipher: Cipher | None = None
    api_version: int = API_V1
    staging_cipher: Cipher | None = None
    records: str = CHECKPOINT_FOLDER
    writer: int = 0
    by_table: bool = False
    hidden: Path | None = None
    base: tuple[str, ...] = ()
    has_free_core: bool = True

    @property
    def raw_layout(self) -> RawLayout:
        """The encoding of RawKV data, and the time range of the versions to include."""
        from bkctl.mvcc.scan.raw_scan import RawLayout

        return RawLayout(self.api_version, self.start_ts, self.end_ts)

    @property
    def content_key(self) -> bytes:
        """The secret key with which content digests are computed; empty for an unencrypted backup.

        It is needed because the digests are stored unencrypted next to the encrypted files.
        """
        return b"" if self.cipher is None else self.cipher.content_key

    @property
    def sums_keys(self) -> bool:
        """Whether to compute a digest of each range's visible keys, for use by later backups."""
        return True

    @property
    def reused_codec(self) -> str:
        """The compression codec whose SST blocks can be copied to the output without recompression.

        It is empty if the task writes no SST files.
        """
        return self.compression.reused_codec

    def begin_range(self, number: int, brange: BackupRange, saver: Saver) -> RangeOutput | None:
        """Return a writer for a custom output format, or None to write ordinary backup SST files.

        The writer receives the transactional data of one key range. This implementation returns
        None, and subclasses override it.
        """
        return None

    def write_raw(
        self,
        number: int,
        brange: BackupRange,
        database: Database,
        saver: Saver,
        advance: Callable[[int, int], None],
    ) -> list[PendingFile] | None:
        """Let a subclass write a RawKV key range in a custom output format, and return the files.

        This implementation returns None, which means that ordinary backup SST files are written.
        """
        return None

    def note_current_store(self, view: int) -> None:
        """Record which store RocksDB is about to read, for the error message if it crashes."""
        heartbeat.note(str(self.views[view].source))

    def open_view(self, view: int) -> Database:
        """Open the store snapshot with index `view`; raise CorruptionError if it is corrupt."""
        database = open_database(self.views[view].db_dir, self.views[view].source)
        database.reused_codec = self.reused_codec
        if self.hidden is not None:
            from bkctl.store.scan.excluded_keys import HiddenKeys

            database.hidden = HiddenKeys.read(self.hidden)
        return database


class RangeJob(Struct, frozen=True):
    """A batch of key ranges for one worker to back up, each with a number unique in the run.

    `decided` are the transaction locks in these ranges that were resolved in advance, or None.
    """

    task: BackupTask
    ranges: tuple[tuple[int, BackupRange], ...]
    decided: tuple[DecidedLock, ...] | None = None


class RangeStarted(Struct, frozen=True):
    """The event that a worker has started a range."""

    number: int


class RangeAdvanced(Struct, frozen=True):
    """A progress event: the records and uncompressed bytes written so far for a range."""

    number: int
    kvs: int
    plain_bytes: int


class RangeDone(Struct, frozen=True):
    """A worker's report that a key range is backed up and its files are saved.

    `files` is empty if the range has no visible data, or if it is unchanged since the base backup.
    `content` is the digest of the range's visible keys, or empty if unknown.
    """

    number: int
    files: tuple[BackupFile, ...]
    decided_locks: tuple[DecidedLock, ...] = ()
    seconds: PhaseSeconds | None = None
    is_unchanged: bool = False
    content: bytes = b""


class RangeFailed(Struct, frozen=True):
    """A worker's report that a key range could not be backed up, with the error's kind and message.

    `raw_key` is the user key that caused the failure, if it is known.
    """

    number: int
    kind: str
    message: str
    raw_key: bytes | None = None


class RangesEnded(Struct, frozen=True):
    """A worker's report of the results of several key ranges whose files were saved together.

    It also carries the newest commit timestamp seen so far in the job.
    """

    ends: tuple[RangeDone | RangeFailed, ...]
    newest_ts: int = 0


class StorageUsed(Struct, frozen=True):
    """The storage operations that a worker has performed since its previous report."""

    counts: tuple[OperationCounts, ...]


RangeEvent = RangeStarted | RangeAdvanced | RangeDone | RangeFailed | RangesEnded | StorageUsed
