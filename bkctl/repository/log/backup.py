"""Open a br log backup, and read the versions that were committed in a range of keys and times."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

from bkctl.codec.memcomparable import encode
from bkctl.codec.tso import format_ts
from bkctl.errors import CorruptionError, DamagedBackupError, UsageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.catalog.listing import RootBackupDir, root_name
from bkctl.repository.catalog.log_backup import LogRange, read_log_range
from bkctl.repository.log.keys import NO_LOG_KEYS, LogKeys
from bkctl.repository.log.metadata import list_metadata, read_migrations
from bkctl.repository.log.part_index import PartIndex
from bkctl.repository.log.part_reader import PartReader
from bkctl.repository.log.sorting import sort_batches
from bkctl.repository.log.versions import LogVersion, join_values, sortable
from bkctl.storage.base import Storage

# Longer than any key that TiKV accepts.
_AFTER_ALL_KEYS = b"\xff" * (1 << 14)


class LogBackup:
    """A br log backup. It has all commits in (`range.start_ts`, `range.end_ts`].

    `cluster_id` is 0 if the log does not record it. The storage must stay open during reads.
    """

    def __init__(self, storage: Storage, backup_dir: BackupDir, keys: LogKeys) -> None:
        """Read the log's time range; see `open_log` for the errors."""
        self._storage, self._backup_dir, self._keys = storage, backup_dir, keys
        self.where = backup_dir.where
        meta = read_log_meta(backup_dir)
        migrations = read_migrations(storage, backup_dir)
        if migrations.unsupported:
            raise UsageError(
                f"{self.where}: cannot read the log backup: {migrations.unsupported}, which bkctl "
                "does not support; use br restore point"
            )
        self.cluster_id = meta.cluster_id
        start_ts = max(meta.start_version, migrations.truncated_to)
        self.range: LogRange = read_log_range(storage, backup_dir, start_ts)

    @cached_property
    def _index(self) -> PartIndex:
        # Listed after the checkpoint was read, so a running task cannot leave a gap before it.
        return PartIndex(self._backup_dir, list_metadata(self._storage, self._backup_dir))

    def check_covers(self, after_ts: int, through_ts: int) -> None:
        """Raise UsageError unless the log has all commits in (`after_ts`, `through_ts`]."""
        first, last = self.range.start_ts, self.range.end_ts
        for ts in (through_ts, after_ts):
            if not first <= ts <= last:
                raise UsageError(
                    f"{self.where}: the log backup does not reach {'back ' if ts < first else ''}"
                    f"to {_time(ts)}; it covers {_time(first)} to {_time(last)}"
                )

    def is_of_cluster(self, cluster_id: int) -> bool:
        """Return whether the log may be of this cluster; an ID of 0 is unknown."""
        return not cluster_id or self.cluster_id in (0, cluster_id)

    def check_cluster(self, cluster_id: int, backup: str) -> None:
        """Raise UsageError if the backup named `backup` is of another cluster than the log."""
        if not self.is_of_cluster(cluster_id):
            raise UsageError(
                f"{self.where}: the log backup is of cluster {self.cluster_id}, but backup "
                f"{backup} is of cluster {cluster_id}; specify a backup and a log of one cluster"
            )

    def has_keys(self, after_ts: int, through_ts: int, start_key: bytes, end_key: bytes) -> bool:
        """Return False if the metadata alone shows that `versions` would yield nothing."""
        start, end = _encoded(start_key, end_key)
        try:
            parts = self._index.select(after_ts + 1, through_ts, start, end, is_write=True)
            return next(parts, None) is not None
        except CorruptionError as e:
            raise DamagedBackupError(str(e)) from None

    def versions(
        self,
        after_ts: int,
        through_ts: int,
        start_key: bytes = b"",
        end_key: bytes = b"",
        work_dir: Path | None = None,
    ) -> Iterator[LogVersion]:
        """Yield the commits in (`after_ts`, `through_ts`] of the raw keys `[start_key, end_key)`.

        They come in key order, and then oldest first. An empty `end_key` is unbounded. All parts
        are checked before the first version is yielded. Raise UsageError if the log does not cover
        the times or a key is wrong, DamagedBackupError if the log is corrupt, or StorageError.
        """
        self.check_covers(after_ts, through_ts)
        if after_ts >= through_ts:
            return
        entries = self._entries(after_ts + 1, through_ts, *_encoded(start_key, end_key))
        try:
            yield from join_values(sort_batches(entries, work_dir))
        except DamagedBackupError:
            raise
        except CorruptionError as e:
            what = str(e).removeprefix(f"{self.where}: ")
            raise DamagedBackupError(f"{self.where}: the log backup is corrupt: {what}") from None

    def _entries(self, min_ts: int, max_ts: int, start: bytes, end: bytes) -> Iterator[list[bytes]]:
        reader = PartReader(self._backup_dir, self._keys)
        # A long value is logged under its start timestamp, which can be before the time range.
        min_start_ts = None
        writes = self._index.select(min_ts, max_ts, start, end, is_write=True)
        for part, records in reader.read(writes):
            oldest = part.info.min_start_ts
            min_start_ts = oldest if min_start_ts is None else min(min_start_ts, oldest)
            yield sortable(records, min_ts, max_ts, start, end, is_write=True)
        if min_start_ts is not None:
            values = self._index.select(min_start_ts, max_ts, start, end, is_write=False)
            for _, records in reader.read(values):
                yield sortable(records, min_start_ts, max_ts, start, end, is_write=False)


def open_log(storage: Storage, keys: LogKeys = NO_LOG_KEYS) -> LogBackup:
    """Open the br log backup at the root of `storage`.

    Raise UsageError if there is none or bkctl cannot read its format, DamagedBackupError if it is
    corrupt, or StorageError.
    """
    try:
        return LogBackup(storage, find_log(storage), keys)
    except CorruptionError as e:
        raise DamagedBackupError(str(e)) from None


def find_log(storage: Storage) -> BackupDir:
    """Return the directory at the root of `storage`; raise UsageError if it has no backupmeta."""
    if storage.stat(META_NAME) is None:
        raise UsageError(
            f"{storage.url}: there is no log backup ({META_NAME} is missing); specify the URL that "
            "br log start was given"
        )
    return RootBackupDir(storage, root_name(storage))


def read_log_meta(backup_dir: BackupDir) -> BackupMeta:
    """Read a log backup's backupmeta; raise UsageError if it is that of another kind of backup."""
    meta = backup_dir.read_meta()
    if meta.end_version or not meta.start_version:
        raise UsageError(
            f"{backup_dir.where} is not a log backup; specify the URL that br log start was given"
        )
    return meta


def _encoded(start_key: bytes, end_key: bytes) -> tuple[bytes, bytes]:
    return encode(start_key), encode(end_key) if end_key else _AFTER_ALL_KEYS


def _time(ts: int) -> str:
    return f"{ts} ({format_ts(ts)})"
