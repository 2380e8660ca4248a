"""What a worker is told: the task all ranges share, the ranges, and what it answers."""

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
    """A store's pinned view: `db_dir` is to be opened, `source` is the store's for messages.

    Locks are decided by the view `deciding_dir`, which leaves no file out. `place` is where all
    this is, if not on this machine.
    """

    db_dir: Path
    source: Path
    store_id: int
    deciding_dir: Path
    place: str = ""


class RangeOutput(Protocol):
    """Makes the files of one transactional range; `finish` or `abandon` ends it."""

    @property
    def room(self) -> int:
        """The plain bytes left in the file at hand; none or less when the next batch goes on."""

    @property
    def total_kvs(self) -> int:
        """Entries counted so far, over all files."""

    @property
    def total_bytes(self) -> int:
        """Plain bytes counted so far, over all files."""

    def write(self, batch: EntryBatch, long_values: LongValues) -> None:
        """Append a batch that follows what is written."""

    def finish(self) -> list[PendingFile]:
        """Save the last file; all files, which may still be on their way."""

    def abandon(self) -> None:
        """Remove the file that is unfinished."""

    def discard(self) -> None:
        """Remove all that was saved, too, as the range is done anew."""


class BackupTask(Struct, frozen=True):
    """One backup's settings, the same for all its ranges; timestamps are TSOs, sizes bytes.

    A range is read in the one of `views` whose number it has. `family` is the column family of raw
    mode. Files are made in `staging` and saved under `name`/. With `decides_locks`, locks whose
    transactions' ends the views tell do not block; `routes` (`bkctl.backup.worker.key_routes`) are
    given where the cluster is dead, so that all have an end. With `cipher` files are encrypted;
    without, they are in `staging` alone if there is a `staging_cipher`. `api_version` tells how raw
    pairs are laid out. Finished ranges are recorded in `records`, a folder of the backup's.
    `writer` is in the names of files, so that those of several machines differ. With `by_table`
    each file holds rows of one table, or one index of it, as br wants it. `hidden` has the keys
    whose records are passed over (`bkctl.store.scan.excluded_keys`). `base` names the backups,
    oldest first, that ranges are compared with. `has_free_core` is whether the workers leave one.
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
        """How raw pairs are laid out, and which of them count."""
        from bkctl.mvcc.scan.raw_scan import RawLayout

        return RawLayout(self.api_version, self.start_ts, self.end_ts)

    @property
    def content_key(self) -> bytes:
        """What hashes of raw pairs are keyed with, as they are told beside encrypted files."""
        return b"" if self.cipher is None else self.cipher.content_key

    @property
    def sums_keys(self) -> bool:
        """Whether a later backup is to know what each range shows."""
        return True

    @property
    def reused_codec(self) -> str:
        """The codec of blocks that are taken over; empty where no SST files are written."""
        return self.compression.reused_codec

    def begin_range(self, number: int, brange: BackupRange, saver: Saver) -> RangeOutput | None:
        """What a transactional range's entries are written to; `number` is the range's own.

        None is the files of a backup.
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
        """Write a range of raw pairs into files; None if that is to be done as for a backup."""
        return None

    def note_at_hand(self, view: int) -> None:
        """Say what RocksDB is about to be given, for the message if it crashes on it."""
        heartbeat.note(str(self.views[view].source))

    def open_view(self, view: int) -> Database:
        """Open one of the views; raises CorruptionError where it is damaged."""
        database = open_database(self.views[view].db_dir, self.views[view].source)
        database.reused_codec = self.reused_codec
        if self.hidden is not None:
            from bkctl.store.scan.excluded_keys import HiddenKeys

            database.hidden = HiddenKeys.read(self.hidden)
        return database


class RangeJob(Struct, frozen=True):
    """A batch of ranges for one worker, by their numbers in the run.

    `decided` are the locks in them that were decided before, if they were.
    """

    task: BackupTask
    ranges: tuple[tuple[int, BackupRange], ...]
    decided: tuple[DecidedLock, ...] | None = None


class RangeStarted(Struct, frozen=True):
    """A worker begins a range."""

    number: int


class RangeAdvanced(Struct, frozen=True):
    """Records and plain bytes emitted so far for a range in work."""

    number: int
    kvs: int
    plain_bytes: int


class RangeDone(Struct, frozen=True):
    """A range is saved, in these files (none where nothing was visible, or `is_unchanged`).

    `content` is the sum of the keys that it shows (`bkctl.mvcc.entries.key_digest`), empty if not
    known.
    """

    number: int
    files: tuple[BackupFile, ...]
    decided_locks: tuple[DecidedLock, ...] = ()
    seconds: PhaseSeconds | None = None
    is_unchanged: bool = False
    content: bytes = b""


class RangeFailed(Struct, frozen=True):
    """A range could not be backed up; see `bkctl.backup.dispatch.range_failure.RangeFailure`."""

    number: int
    kind: str
    message: str
    raw_key: bytes | None = None


class RangesEnded(Struct, frozen=True):
    """What came of ranges that were saved together; `newest_ts` is the newest commit so far."""

    ends: tuple[RangeDone | RangeFailed, ...]
    newest_ts: int = 0


class StorageUsed(Struct, frozen=True):
    """What a worker did at the storage since it last told."""

    counts: tuple[OperationCounts, ...]


RangeEvent = RangeStarted | RangeAdvanced | RangeDone | RangeFailed | RangesEnded | StorageUsed
