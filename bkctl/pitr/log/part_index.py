"""Select the sections of a br log backup's data files (parts) by key range and time.

A log can have millions of parts, so they are indexed in a temporary SQLite database, which moves to
an unnamed file when it outgrows its cache. Each `.meta` file is parsed at most once, and not at all
if its name shows that it is of another time.
"""

from __future__ import annotations

import contextlib
import sqlite3
import weakref
from collections.abc import Iterable, Iterator

from bkctl.codec.proto.log_backup_pb2 import DataFileInfo
from bkctl.errors import CorruptionError, StorageError
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.compactions import Compactions, LostLogRecords
from bkctl.pitr.log.file_times import TimestampRange, likely_times_of, times_of
from bkctl.pitr.log.metadata import LogPart, read_parts
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.storage.base import map_concurrently

_FILES_AT_A_TIME = 8
# The bytes of an encoded key that hold `t` and the table ID.
_TABLE_PREFIX = 10
_SCHEMA = """
    PRAGMA journal_mode = OFF;
    PRAGMA cache_size = -8192;
    CREATE TABLE parts (prefix, is_write, min_ts, max_ts, first, last, path, file_size, info);
    CREATE INDEX by_table ON parts (prefix, is_write, max_ts);
    CREATE TABLE files (path PRIMARY KEY, size, is_encrypted) WITHOUT ROWID;
"""
_INSERT = "INSERT INTO parts VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)"
_SELECT = """
    SELECT path, file_size, info FROM parts
    WHERE (prefix = x'' OR prefix BETWEEN :first_prefix AND :last_prefix) AND is_write = :is_write
        AND max_ts >= :min_ts AND min_ts <= :max_ts AND last >= :start AND first < :end
    ORDER BY rowid
"""


class PartIndex:
    """An index of the log's data file sections (`LogPart`) by key range and time.

    It covers the sections with puts in the `.meta` files `names` and in `compactions`.
    `has_guesses` says whether `load` skips `.meta` files by times only estimated from their names.
    """

    def __init__(self, backup_dir: BackupDir, names: list[str], compactions: Compactions) -> None:
        self._backup_dir, self._compactions = backup_dir, compactions
        self._unread: dict[str, TimestampRange] = {}
        self._compacted_times: TimestampRange | None = None
        self.has_guesses = False
        self._read_names: set[str] = set()
        self._corrupt: dict[str, CorruptionError] = {}
        self.add(names)
        self._db = sqlite3.connect("", check_same_thread=False)
        weakref.finalize(self, self._db.close)
        with _index_errors():
            self._db.executescript(_SCHEMA)

    def add(self, names: Iterable[str]) -> None:
        """Register the `.meta` files `names` for loading; names already registered are allowed."""
        for name in names:
            if name not in self._read_names and name not in self._unread:
                likely = likely_times_of(name)
                self._unread[name] = likely or times_of(name)
                self.has_guesses |= likely is not None
        self._read_times = (MAX_TS, 0)

    def stop_guessing(self) -> None:
        """Stop skipping `.meta` files by time ranges that are only estimated from their names."""
        if self.has_guesses:
            self._unread = {name: times_of(name) for name in self._unread}
            self._read_times, self.has_guesses = (MAX_TS, 0), False

    def holes(self, min_ts: int, max_ts: int) -> list[LostLogRecords]:
        """Return the losses in `[min_ts, max_ts]` where br deleted log data without a copy."""
        self._load_compacted(TimestampRange(min_ts, max_ts))
        return self._compactions.holes(TimestampRange(min_ts, max_ts))

    def corrupt(self, min_ts: int, max_ts: int) -> dict[str, CorruptionError]:
        """Map each corrupt `.meta` file that may cover `[min_ts, max_ts]` to its error.

        `select` omits the data that these files list.
        """
        self.load(min_ts, max_ts)
        times = TimestampRange(min_ts, max_ts)
        return {name: e for name, e in self._corrupt.items() if times_of(name).overlaps(times)}

    def has_file(self, path: str) -> bool:
        """Return whether the `.meta` files that are loaded so far name a data file."""
        with _index_errors():
            return bool(self._db.execute("SELECT 1 FROM files WHERE path = ?", (path,)).fetchall())

    def files_named(self, stem: str) -> list[tuple[str, int, bool]]:
        """Return (path, size, is encrypted) for each indexed data file with the prefix `stem`."""
        with _index_errors():
            query = "SELECT * FROM files WHERE path BETWEEN ? AND ?"
            found = self._db.execute(query, (stem, stem + "~"))
            return [(path, int(size), bool(is_encrypted)) for path, size, is_encrypted in found]

    def select(
        self, min_ts: int, max_ts: int, start: bytes, end: bytes, *, is_write: bool
    ) -> Iterator[LogPart]:
        """Yield the data file sections that may have records in a range of keys and times.

        `is_write` selects the write CF instead of the default CF. `start` and `end` are encoded
        keys, and `end` is exclusive. Both times are inclusive.
        """
        with _index_errors():
            self.load(min_ts, max_ts)
            self._load_compacted(TimestampRange(min_ts, max_ts))
            bounds = {
                "first_prefix": start[:_TABLE_PREFIX],
                "last_prefix": end[:_TABLE_PREFIX],
                "is_write": is_write,
                "min_ts": _sortable(min_ts),
                "max_ts": _sortable(max_ts),
                "start": start,
                "end": end,
            }
            for path, file_size, info in self._db.execute(_SELECT, bounds):
                if not self._compactions.replaces(path):
                    yield LogPart(path, int(file_size), DataFileInfo.FromString(info), (start, end))

    def load(self, min_ts: int, max_ts: int) -> None:
        """Read the `.meta` files that may end at or after `min_ts`, and begin by `max_ts`."""
        if self._read_times[0] <= min_ts and max_ts <= self._read_times[1]:
            return
        wanted = TimestampRange(min_ts, max_ts)
        names = [name for name, times in self._unread.items() if times.overlaps(wanted)]
        for first in range(0, len(names), _FILES_AT_A_TIME):
            batch = names[first : first + _FILES_AT_A_TIME]
            listed = map_concurrently(self._parts_in, batch)
            rows = (_row(part) for parts in listed for part in parts if part.adds_versions)
            files = {
                part.path: (part.path, str(part.file_size), bool(part.info.encryption.iv))
                for parts in listed
                for part in parts
            }
            with _index_errors(), self._db:
                self._db.executemany(_INSERT, rows)
                self._db.executemany("INSERT OR IGNORE INTO files VALUES (?, ?, ?)", files.values())
            for name in batch:
                del self._unread[name]
            self._read_names.update(batch)
        if names or not self._read_names:
            self._compactions.check_not_merged()
        low, high = self._read_times
        if min_ts <= high and low <= max_ts:
            min_ts, max_ts = min(min_ts, low), max(max_ts, high)
        self._read_times = (min_ts, max_ts)

    def _load_compacted(self, times: TimestampRange) -> None:
        if self._compacted_times is None or self._compacted_times & times != times:
            with _index_errors(), self._db:
                self._db.executemany(_INSERT, map(_row, self._compactions.new_parts(times)))
            self._compacted_times = times

    def _parts_in(self, name: str) -> list[LogPart]:
        try:
            return read_parts(self._backup_dir, name)
        except CorruptionError as e:
            self._corrupt[name] = e
            return []


def _row(part: LogPart) -> tuple[object, ...]:
    info = part.info
    first, last = info.start_key, info.end_key or b"\xff" * 32
    prefix = first[:_TABLE_PREFIX] if first[:_TABLE_PREFIX] == last[:_TABLE_PREFIX] else b""
    times = _sortable(info.min_ts), _sortable(info.max_ts)
    stored = part.path, str(part.file_size), info.SerializeToString()
    return prefix, part.is_write, *times, first, last, *stored


def _sortable(ts: int) -> bytes:
    """Encode a timestamp for SQLite, whose integers have only 63 bits."""
    return ts.to_bytes(8, "big")


@contextlib.contextmanager
def _index_errors() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as e:
        raise StorageError(
            f"cannot index the log backup's metadata in a temporary file: {e}. Set TMPDIR to a "
            "writable directory with free space"
        ) from None
