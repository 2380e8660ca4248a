"""Select the sections of a br log backup's data files (parts) by key range and time.

A log can have millions of parts, so they are indexed in a temporary SQLite database, which moves to
an unnamed file when it outgrows its cache. Each `.meta` file is parsed at most once, and not at all
if its name shows that it is of another time.
"""

from __future__ import annotations

import contextlib
import hashlib
import sqlite3
import weakref
from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator, Mapping

from bkctl.codec.proto.log_backup_pb2 import DataFileInfo
from bkctl.codec.tso import compose
from bkctl.errors import CorruptionError, TempSpaceError
from bkctl.mvcc.format.keys import MAX_TS, TS_SIZE
from bkctl.pitr.log.compactions import Compactions, LostLogRecords
from bkctl.pitr.log.file_times import (
    ALL_TIMES,
    TimestampRange,
    flush_ts_of,
    likely_times_of,
    resolved_ts_of,
    times_of,
)
from bkctl.pitr.log.metadata import LogPart, read_parts, times_of_parts
from bkctl.process import phases
from bkctl.process.folders import temp_file_errors
from bkctl.process.host.sqlite_files import sqlite_folder
from bkctl.process.host.temp_space import require_temp_space
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.storage.base import map_concurrently

_FILES_AT_A_TIME = 8
# The bytes of an encoded key that hold `t` and the table ID.
_TABLE_PREFIX = 10
_UNBOUNDED = b"\xff" * 32
_CACHE_SIZE = 8 << 20
# The index of a real log is twice as large as its `.meta` files. Parts without puts take no space.
_LEAST_GROWTH = 1.5
_SCHEMA = f"""
    PRAGMA journal_mode = OFF;
    PRAGMA cache_size = -{_CACHE_SIZE >> 10};
    CREATE TABLE parts (
        prefix, is_write, earliest, latest, max_ts, first, last, min_start_ts, memory, start, end,
        path, file_size, info
    );
    CREATE TABLE chosen (id INTEGER PRIMARY KEY, is_whole);
    CREATE TABLE changed (key PRIMARY KEY) WITHOUT ROWID;
    CREATE INDEX by_table ON parts (prefix, is_write, latest);
    CREATE TABLE files (path PRIMARY KEY, size, is_encrypted, flushed) WITHOUT ROWID;
"""
_INSERT = f"INSERT INTO parts VALUES ({', '.join('?' * 14)})"
_MATCHING = """
    FROM parts
    WHERE (prefix = x'' OR prefix BETWEEN :first_prefix AND :last_prefix) AND is_write = :is_write
        AND latest >= :min_ts AND earliest <= :max_ts AND last >= :start AND first < :end
        AND (latest > :changed_after OR :is_all OR EXISTS (
            SELECT 1 FROM changed WHERE key <= last
                AND key >= ifnull(substr(first, 1, length(first) / 9 * 9), x'')
        ))
"""
_CHOSEN = "FROM chosen CROSS JOIN parts ON parts.rowid = id"
# What a part and a record take in memory, besides the records' bytes; and an SST's compression.
_PART_MEMORY, _RECORD_MEMORY, _SST_RATIO = 1500, 56, 6
_LARGEST, _MINUTE, _MOMENT = 1 << 44, compose(60_000), (1 << 32) - 1

Outline = tuple[bytes, bytes, int, int, int, int]
"""A part's first and last key, its ID, its sizes in memory and as stored, and its latest time."""


class PartIndex:
    """An index of the log's data file sections (`LogPart`) by key range and time.

    It covers the sections with puts in the `.meta` files of `sizes` and in `compactions`.
    `has_guesses` says whether `load` skips `.meta` files by times only estimated from their names.
    """

    def __init__(
        self, backup_dir: BackupDir, sizes: Mapping[str, int], compactions: Compactions
    ) -> None:
        self._backup_dir, self._compactions = backup_dir, compactions
        self._unread: dict[str, TimestampRange] = {}
        self._compacted_times: TimestampRange | None = None
        self.has_guesses = False
        self.only_tables: Container[int] | None = None
        """If set before the first use, only these table IDs are indexed; 0 is TiDB's meta keys."""
        self.records = Counter[int]()
        """The number of indexed records by the rounded time at which their parts end."""
        self._read_names: dict[str, TimestampRange] = {}
        self._corrupt: dict[str, CorruptionError] = {}
        self._sizes: dict[str, int] = {}
        self.add(sizes)
        self._db = sqlite3.connect("", check_same_thread=False)
        weakref.finalize(self, self._db.close)
        with index_errors():
            self._db.executescript(_SCHEMA)

    def add(self, sizes: Mapping[str, int]) -> None:
        """Register `.meta` files with their sizes for loading; known names are allowed."""
        for name, size in sizes.items():
            if name not in self._read_names and name not in self._unread:
                self._sizes[name], likely = size, likely_times_of(name)
                self._unread[name] = likely or times_of(name)
                self.has_guesses |= likely is not None
        self._read_times = (MAX_TS, 0)

    def stop_guessing(self) -> None:
        """Stop skipping `.meta` files by time ranges that are only estimated from their names."""
        if self.has_guesses:
            self._unread = {name: times_of(name) for name in self._unread}
            self._read_times, self.has_guesses = (MAX_TS, 0), False

    @property
    def names(self) -> Collection[str]:
        """The names of all `.meta` files."""
        return self._sizes.keys()

    def check_not_merged(self) -> None:
        """Raise StorageError if br has merged migrations since the log was opened."""
        self._compactions.check_not_merged()

    def digest(self, min_ts: int, max_ts: int) -> str:
        """Hash the names and sizes of the `.meta` files that can have records in a time range."""
        wanted, start = TimestampRange(min_ts, max_ts), TimestampRange(min_ts, min_ts)
        found = hashlib.sha256()
        for name in sorted(self._sizes):
            if (times := times_of(name)) == ALL_TIMES:
                if (resolved := resolved_ts_of(name)) >= min_ts:
                    times = TimestampRange(resolved, resolved)
                elif (likely_times_of(name) or ALL_TIMES).overlaps(start):
                    self.load(min_ts, min_ts)
                    times = self._read_names[name]
                else:
                    continue
            if times.overlaps(wanted):
                found.update(f"{name} {self._sizes[name]}\n".encode(errors="surrogateescape"))
        return found.hexdigest()[:32]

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
        with index_errors():
            return bool(self._db.execute("SELECT 1 FROM files WHERE path = ?", (path,)).fetchall())

    def flushed_at(self, path: str) -> int:
        """Return the earliest time at which TiKV can have written a data file, or else MAX_TS."""
        with index_errors():
            found = self._db.execute("SELECT flushed FROM files WHERE path = ?", (path,)).fetchone()
        return MAX_TS if found is None else int.from_bytes(found[0], "big")

    def files_named(self, stem: str) -> list[tuple[str, int, bool]]:
        """Return (path, size, is encrypted) for each indexed data file with the prefix `stem`."""
        with index_errors():
            query = "SELECT path, size, is_encrypted FROM files WHERE path BETWEEN ? AND ?"
            found = self._db.execute(query, (stem, stem + "~"))
            return [(path, int(size), bool(is_encrypted)) for path, size, is_encrypted in found]

    def select(
        self,
        min_ts: int,
        max_ts: int,
        start: bytes,
        end: bytes,
        *,
        is_write: bool,
        changed_after: int = 0,
        in_order: bool = True,
    ) -> Iterator[LogPart]:
        """Yield the parts that may have records in a range of keys, by their `possible_times`.

        `is_write` selects the write CF instead of the default CF. `start` and `end` are encoded
        keys, and `end` is exclusive. Both times are inclusive. Parts that end by `changed_after`
        must span a key of `add_changed`. `in_order` yields the parts file by file.
        """
        rows = f"FROM parts WHERE rowid IN (SELECT rowid {_MATCHING}) ORDER BY rowid"
        query = f"SELECT path, file_size, info {rows if in_order else _MATCHING}"
        with index_errors():
            bounds = self._bounds(min_ts, max_ts, start, end, is_write, changed_after)
            for path, file_size, info in self._db.execute(query, bounds):
                if not self._compactions.replaces(path):
                    yield LogPart(path, int(file_size), DataFileInfo.FromString(info), (start, end))

    def _bounds(
        self, min_ts: int, max_ts: int, start: bytes, end: bytes, is_write: bool, changed_after: int
    ) -> dict[str, object]:
        """Load the metadata of a time range, and return the parameters of `_MATCHING`."""
        self.load(min_ts, max_ts)
        self._load_compacted(TimestampRange(min_ts, max_ts))
        return {
            "first_prefix": start[:_TABLE_PREFIX],
            "last_prefix": end[:_TABLE_PREFIX],
            "is_write": is_write,
            "min_ts": _sortable(min_ts),
            "max_ts": _sortable(max_ts),
            "start": start,
            "end": end,
            "changed_after": _sortable(changed_after),
            "is_all": not changed_after,
        }

    def drop_bounds(self, part: LogPart) -> None:
        """Select a part for all keys from now on, because its recorded key bounds are wrong."""
        info = DataFileInfo.FromString(part.info.SerializeToString())
        info.start_key = info.end_key = b""
        query = """
            UPDATE parts SET prefix = x'', first = x'', last = ?, info = ?
            WHERE path = ? AND start = ?
        """
        with index_errors(), self._db:
            self._db.execute(query, (_UNBOUNDED, info.SerializeToString(), *part.extent[:2]))

    def add_changed(self, keys: Iterable[bytes]) -> None:
        """Remember encoded keys without timestamps, whose older versions are needed."""
        with index_errors(), self._db:
            self._db.executemany("INSERT OR IGNORE INTO changed VALUES (?)", zip(keys))

    def only_changed(self, records: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
        """Return the records of the keys of `add_changed`."""
        find, query = self._db.cursor().execute, "SELECT 1 FROM changed WHERE key = ?"
        with index_errors():
            return [each for each in records if find(query, (each[0][:-TS_SIZE],)).fetchone()]

    def choose(
        self,
        min_ts: int,
        max_ts: int,
        ranges: Iterable[tuple[bytes, bytes]],
        *,
        is_write: bool,
        changed_after: int,
    ) -> int:
        """Choose what `select` would yield for `ranges`; the write CF starts a new choice.

        Return the oldest start timestamp among the chosen parts, or MAX_TS.
        """
        # An SST file can be read in part.
        is_whole = "end > 0 AND (path NOT LIKE '%.sst' OR (first >= :start AND last < :end))"
        with index_errors(), self._db:
            if is_write:
                self._db.execute("DELETE FROM chosen")
            for start, end in ranges:
                bounds = self._bounds(min_ts, max_ts, start, end, is_write, changed_after)
                self._db.execute(
                    f"INSERT OR IGNORE INTO chosen SELECT rowid, {is_whole} {_MATCHING}", bounds
                )
            (oldest,) = self._db.execute(f"SELECT min(min_start_ts) {_CHOSEN}").fetchone()
        return MAX_TS if oldest is None else int.from_bytes(oldest, "big")

    def chosen_extents(self) -> Iterator[tuple[str, int, int]]:
        """Yield where the chosen parts that are read as a whole are stored, file by file."""
        with index_errors():
            rows = self._db.execute(f"SELECT path, start, end {_CHOSEN} WHERE is_whole ORDER BY id")
            yield from (each for each in rows if not self._compactions.replaces(each[0]))

    def chosen_size(self) -> int:
        """Return the stored bytes of the chosen parts."""
        with index_errors():
            return int(self._db.execute(f"SELECT total(end - start) {_CHOSEN}").fetchone()[0])

    def chosen_by_key(self) -> Iterator[Outline]:
        """Yield the chosen parts in the order of their first keys. An SST file has the time 0."""
        time = "CASE WHEN path LIKE '%.sst' THEN x'00' ELSE max_ts END"
        query = f"SELECT first, last, id, memory, end - start, {time} {_CHOSEN} ORDER BY 1, 2, 4"
        with index_errors():
            for first, last, id, memory, size, ts in self._db.execute(query):
                yield first, last, id, memory, size, int.from_bytes(ts, "big")

    def stored(
        self, ids: Iterable[int]
    ) -> Iterator[tuple[tuple[str, int, bytes], tuple[int, int]]]:
        """Yield the path, the file size and the `DataFileInfo` of parts, and their byte ranges."""
        find = self._db.cursor().execute
        query = "SELECT path, file_size, info, start, end FROM parts WHERE rowid = ?"
        with index_errors():
            for path, size, info, start, end in (
                find(query, (id,)).fetchone() for id in sorted(ids)
            ):
                if not self._compactions.replaces(path):
                    yield (path, int(size), info), (start, end or _LARGEST)

    def load(self, min_ts: int, max_ts: int) -> None:
        """Read the `.meta` files that may end at or after `min_ts`, and begin by `max_ts`.

        Raise TempSpaceError as soon as it is clear that their index does not fit.
        """
        if self._read_times[0] <= min_ts and max_ts <= self._read_times[1]:
            return
        wanted = TimestampRange(min_ts, max_ts)
        names = [name for name, times in self._unread.items() if times.overlaps(wanted)]
        left = sum(self._sizes[name] for name in names)
        for first in range(0, len(names), _FILES_AT_A_TIME):
            self._require_space(left if self.only_tables is None else 0)
            batch = names[first : first + _FILES_AT_A_TIME]
            listed = map_concurrently(self._parts_in, batch)
            rows = (self._row(part) for parts in listed for part in parts if self._is_wanted(part))
            spans = list(map(times_of_parts, listed))
            flushed = (max(flush_ts_of(n), e.last) for n, e in zip(batch, spans, strict=True))
            files = [
                (each.path, str(each.file_size), bool(each.info.encryption.iv), _sortable(ts))
                for parts, ts in zip(listed, flushed, strict=True)
                for each in {part.path: part for part in parts}.values()
            ]
            with index_errors(), self._db:
                self._db.executemany(_INSERT, rows)
                self._db.executemany("INSERT OR IGNORE INTO files VALUES (?, ?, ?, ?)", files)
            for name in batch:
                del self._unread[name]
                left -= self._sizes[name]
            self._read_names.update(zip(batch, spans, strict=True))
            with phases.phase(f"reading the log's metadata ({first:,} of {len(names):,} files)"):
                phases.waiting()
        if names or not self._read_names:
            self._compactions.check_not_merged()
        low, high = self._read_times
        if min_ts <= high and low <= max_ts:
            min_ts, max_ts = min(min_ts, low), max(max_ts, high)
        self._read_times = (min_ts, max_ts)

    def _is_wanted(self, part: LogPart) -> bool:
        tables = self.only_tables
        return part.adds_versions and (tables is None or part.info.table_id in tables)

    def _require_space(self, metadata_size: int) -> None:
        """Raise TempSpaceError if the index of further `.meta` files of this size cannot fit."""
        if (needed := int(metadata_size * _LEAST_GROWTH) - _CACHE_SIZE) > 0:
            purpose = f"{self._backup_dir.where}: at the least, indexing the log backup's metadata"
            with temp_file_errors(folder := sqlite_folder()):
                require_temp_space(folder, needed, purpose)

    def _load_compacted(self, times: TimestampRange) -> None:
        if self._compacted_times is None or self._compacted_times & times != times:
            with index_errors(), self._db:
                self._db.executemany(_INSERT, map(self._row, self._compactions.new_parts(times)))
            self._compacted_times = times

    def _parts_in(self, name: str) -> list[LogPart]:
        try:
            return read_parts(self._backup_dir, name)
        except CorruptionError as e:
            self._corrupt[name] = e
            return []

    def _row(self, part: LogPart) -> tuple[object, ...]:
        info, (path, start, end) = part.info, part.extent
        first, last = info.start_key, info.end_key or _UNBOUNDED
        prefix = first[:_TABLE_PREFIX] if first[:_TABLE_PREFIX] == last[:_TABLE_PREFIX] else b""
        if part.is_sst:  # Only its records have the start timestamps, so this is a guess.
            oldest, size = max(0, info.min_ts - _MINUTE), info.length * _SST_RATIO
            records = size // 100
        else:
            oldest, size, records = info.min_start_ts, info.length, info.number_of_entries
        if end > min(part.file_size or _LARGEST, _LARGEST):
            start = end = 0  # The metadata is corrupt, which a read of the part reports.
        self.records[min(info.max_ts, 1 << 62) | _MOMENT] += records
        memory = min(_PART_MEMORY + size + records * _RECORD_MEMORY, _LARGEST)
        times = map(_sortable, (*part.possible_times, info.max_ts))
        stored = start, end, path, str(part.file_size), info.SerializeToString()
        return prefix, part.is_write, *times, first, last, _sortable(oldest), memory, *stored


def _sortable(ts: int) -> bytes:
    """Encode a timestamp for SQLite, whose integers have only 63 bits."""
    return ts.to_bytes(8, "big")


@contextlib.contextmanager
def index_errors() -> Iterator[None]:
    """Report a failure of a temporary SQLite database as TempSpaceError."""
    try:
        yield
    except sqlite3.OperationalError as e:
        raise TempSpaceError(
            f"cannot index the log backup in a temporary file: {e}. Set --work-dir or TMPDIR to a "
            "writable directory with free space"
        ) from None
