"""Find the data files of a br log backup that no `.meta` file lists, and describe their parts.

    v1/DATE/HOUR/STORE/[schema-meta/]MINTS-UUID.log     DATE and HOUR are of the largest timestamp

Nothing numbers the `.meta` files, so such data files are the only trace of a lost one. A healthy
log has them too, because TiKV writes the data files of a flush first:

    a flush is running          its commits are after the checkpoint, or are repeats
    a flush failed              the retry wrote the same bytes under other names
    a store was killed          the next leaders logged the commits again, in other parts
    a truncation is under way   the commits are before the truncation point

So only the records tell whether anything is lost; see `bkctl.pitr.log.damage`.
"""

from __future__ import annotations

import hashlib
import re
import time
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from functools import lru_cache
from itertools import groupby

import zstandard
from msgspec import Struct, field

from bkctl.codec.proto.log_backup_pb2 import DataFileInfo
from bkctl.codec.tso import compose
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import TS_SIZE, decode_ts
from bkctl.mvcc.format.write import PUT, parse_write
from bkctl.pitr.log.metadata import LogPart
from bkctl.pitr.log.part_index import PartIndex
from bkctl.pitr.log.part_reader import split_records
from bkctl.process.shortage import raise_if_out_of_memory
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.own_files import LOG_DATA_FOLDER
from bkctl.storage.base import NotFoundError, RandomReader, Storage

_NAME = re.compile(rf"{LOG_DATA_FOLDER}/(\d{{8}}/\d\d)/\d+/(?:[^/]+/)?(\d{{1,20}})-[^/]*\.log")
_HOUR, _DAY = compose(3_600_000), compose(86_400_000)
# A commit can be flushed long after its time, but br pauses a task that lags by this many hours.
_MOST_LAG = 48
# The seconds that a running flush gets to write its `.meta` file after a data file.
_FLUSH_SECONDS = 30
_ZSTD, _ZSTD_MAGIC = 3, b"\x28\xb5\x2f\xfd"
_CHUNK, _COMPRESSED_CHUNK = 1 << 20, 1 << 12
_LONGEST_KEY, _LONGEST_SHORT_VALUE = 1 << 16, 255


class DataFile(Struct, frozen=True):
    """A data file of a log backup, with the bounds of its timestamps according to its name."""

    path: str
    size: int
    min_ts: int
    hour: int
    """The first timestamp of the hour that has its largest timestamp."""

    @property
    def max_ts(self) -> int:
        """An upper bound of the timestamps of the file's records."""
        return self.hour + _HOUR - 1

    @property
    def stem(self) -> str:
        """The path up to its UUID. This prefix stays the same when TiKV retries a flush."""
        return f"{self.path.rpartition('/')[0]}/{self.min_ts}-"


class UnlistedFile(Struct, frozen=True):
    """A log data file that no `.meta` file lists.

    `parts` are its sections with puts. That list is complete only if `is_readable` is set.
    `matched` collects the offsets of the parts whose records were all found in listed files.
    """

    file: DataFile
    parts: tuple[LogPart, ...]
    is_readable: bool
    matched: set[int] = field(default_factory=set)


def data_file(path: str, size: int) -> DataFile | None:
    """Parse the name of a data file, or return None if TiKV does not name a file so."""
    match = _NAME.fullmatch(path)
    hour = match and _start_of(match[1])
    return None if match is None or hour is None else DataFile(path, size, int(match[2]), hour)


@lru_cache(maxsize=64)
def _start_of(hour: str) -> int | None:
    try:
        start = datetime.strptime(hour, "%Y%m%d/%H").replace(tzinfo=UTC)
    except ValueError:
        return None
    return compose(int(start.timestamp()) * 1000) if 1970 <= start.year < 4000 else None


class UnlistedFiles:
    """Finds the log data files that are in storage, but in none of the `.meta` files of `index`.

    `relist` is called to add newly written `.meta` files to `index`.
    """

    def __init__(
        self, storage: Storage, backup_dir: BackupDir, index: PartIndex, relist: Callable[[], None]
    ) -> None:
        self._storage, self._backup_dir = storage, backup_dir
        self._index, self._relist = index, relist
        self._listed_times: tuple[int, int] | None = None
        self._candidates: list[DataFile] = []
        self._examined: dict[str, UnlistedFile | None] = {}

    def between(self, min_ts: int, max_ts: int) -> list[UnlistedFile]:
        """Return the unlisted files that may have timestamps in `[min_ts, max_ts]`."""
        times = self._listed_times
        if times is None or min_ts < times[0] or max_ts > times[1]:
            low, high = times or (min_ts, max_ts)
            times = min(low, min_ts - min_ts % _HOUR), max(high, max_ts)
            self._candidates = self._not_listed(self._list(*times))
            self._listed_times = times
        return self.examine(
            each for each in self._candidates if each.min_ts <= max_ts and each.max_ts >= min_ts
        )

    def examine(self, files: Iterable[DataFile]) -> list[UnlistedFile]:
        """Read and return the data files among `files` that no `.meta` file lists.

        Unreadable leftovers of a failed flush that TiKV has repeated are omitted.
        """
        files = list(files)
        new = [each for each in files if each.path not in self._examined]
        found = {each.path: self._read(each) for each in self._not_listed(new)}
        if unreadable := [each.file for each in found.values() if each and not each.is_readable]:
            left = {each.path for each in self._left_after_flush(unreadable)}
            found |= {each.path: None for each in unreadable if each.path not in left}
        self._examined |= {each.path: found.get(each.path) for each in new}
        return [unlisted for each in files if (unlisted := self._examined[each.path])]

    def _left_after_flush(self, files: list[DataFile]) -> list[DataFile]:
        """Wait for any running flush, and return the unreadable `files` that remain unlisted."""
        began = time.time()
        while True:
            self._relist()
            files = [each for each in self._not_listed(files) if not self._is_retried(each)]
            written = max(map(self._written_at, files), default=0)
            if time.time() >= min(written, began) + _FLUSH_SECONDS:
                return files
            time.sleep(1)

    def _written_at(self, file: DataFile) -> float:
        """Return the Unix time of a file's flush, or 0 if its name shows that it is long past."""
        if file.max_ts + _DAY < compose(int(time.time() * 1000)):
            return 0
        info = self._storage.stat(self._backup_dir.object_name(file.path))
        return 0 if info is None else info.modified

    def _list(self, min_ts: int, max_ts: int) -> Iterator[DataFile]:
        """Yield the data files that may have timestamps in `[min_ts, max_ts]`.

        Most of the hourly directories outside that range are not listed.
        """
        later_hours = 0
        for hour, files in groupby(self._files_from(min_ts), lambda each: each.hour):
            later_hours += hour > max_ts
            for each in files:
                if each.min_ts <= max_ts:
                    later_hours = 0
                    yield each
            if later_hours >= _MOST_LAG:
                return

    def _files_from(self, min_ts: int) -> Iterator[DataFile]:
        root = self._backup_dir.object_name("")
        for day in self._storage.list_folders(root + LOG_DATA_FOLDER):
            start = _start_of(f"{day}/00")
            if start is None or start + _DAY <= min_ts:
                continue
            folder = f"{root}{LOG_DATA_FOLDER}/{day}"
            after = f"{folder}/{(min_ts - start) // _HOUR:02d}" if min_ts > start else ""
            for info in self._storage.list(folder, after):
                if found := data_file(info.name.removeprefix(root), info.size):
                    yield found

    def _not_listed(self, files: Iterable[DataFile]) -> list[DataFile]:
        index, left = self._index, list[DataFile]()
        for _, of_hour in groupby(files, lambda each: each.hour):
            if unknown := [each for each in of_hour if not index.has_file(each.path)]:
                # The times of a file's metadata overlap both its hour and its smallest timestamp.
                ends = [(each.min_ts, max(each.min_ts, each.hour)) for each in unknown]
                times = min(late for _, late in ends), max(early for early, _ in ends)
                index.load(*times)
                if index.has_guesses and not all(index.has_file(each.path) for each in unknown):
                    index.stop_guessing()
                    index.load(*times)
                left += (each for each in unknown if not index.has_file(each.path))
        return left

    def _read(self, file: DataFile) -> UnlistedFile | None:
        parts = []
        try:
            with self._backup_dir.open_file(file.path) as reader:
                for info in _describe_parts(reader):
                    if info.cf:
                        parts.append(LogPart(file.path, file.size, info))
        except NotFoundError:
            return None  # A truncation has removed it.
        except (CorruptionError, zstandard.ZstdError) as e:
            raise_if_out_of_memory(e)
            return UnlistedFile(file, tuple(parts), is_readable=False)
        return UnlistedFile(file, tuple(parts), is_readable=True)

    def _is_retried(self, file: DataFile) -> bool:
        """Return whether the unreadable `file` is left from a failed flush that TiKV repeated.

        Each attempt uses new IVs, so encrypted files are matched only by name prefix and size.
        """
        for path, size, is_encrypted in self._index.files_named(file.stem):
            if size == file.size and is_encrypted:
                return True
            if size > file.size and self._starts_with(path, file):
                return True
        return False

    def _starts_with(self, path: str, start: DataFile) -> bool:
        open_file = self._backup_dir.open_file
        try:
            with open_file(path) as whole, open_file(start.path) as cut:
                chunks = ((at, min(_CHUNK, cut.size - at)) for at in range(0, cut.size, _CHUNK))
                return all(whole.read_at(*each) == cut.read_at(*each) for each in chunks)
        except NotFoundError:
            return False


def _describe_parts(reader: RandomReader) -> Iterator[DataFileInfo]:
    """Rebuild the metadata of a log data file: one entry per zstd frame, or one if uncompressed."""
    chunks = (reader.read_at(at, _CHUNK) for at in range(0, reader.size, _CHUNK))
    part = _PartInfo(0)
    if reader.read_at(0, len(_ZSTD_MAGIC)) != _ZSTD_MAGIC:
        for chunk in chunks:
            part.add(chunk)
        yield part.finish(reader.size, 0)
        return
    zstd = zstandard.ZstdDecompressor()
    frame, end = zstd.decompressobj(), 0
    for chunk in chunks:
        at = 0
        while piece := chunk[at : at + _COMPRESSED_CHUNK]:
            part.add(frame.decompress(piece))
            used = len(piece) - len(frame.unused_data)
            at, end = at + used, end + used
            if frame.eof:
                yield part.finish(end, _ZSTD)
                frame, part = zstd.decompressobj(), _PartInfo(end)
    if part.offset != end:
        raise CorruptionError("the file is truncated")


class _PartInfo:
    """Rebuilds the `DataFileInfo` of a section of a log data file from the section's records.

    The column family stays unset if no record has a value.
    """

    def __init__(self, offset: int) -> None:
        self.offset, self._rest, self._digest = offset, bytearray(), hashlib.sha256()
        self._info = DataFileInfo(type=1, range_offset=offset)
        self._wanted = 0

    def add(self, data: bytes) -> None:
        self._digest.update(data)
        self._info.length += len(data)
        self._rest += data
        # Waiting for twice the bytes keeps the copying linear for a long record.
        if len(self._rest) >= self._wanted:
            self._take_records()

    def finish(self, end: int, compression: int) -> DataFileInfo:
        self._take_records()
        if self._rest or not self._info.number_of_entries:
            raise CorruptionError("a record is truncated")
        info = self._info
        info.sha256, info.range_length = self._digest.digest(), end - self.offset
        info.compression_type = compression
        return info

    def _take_records(self) -> None:
        records, rest = split_records(bytes(self._rest))
        self._rest, self._wanted = bytearray(rest), 2 * len(rest)
        if int.from_bytes(rest[:4], "little") > _LONGEST_KEY:
            raise CorruptionError("a record's key is too long")
        if not records:
            return
        info = self._info
        keys = [key for key, _ in records]
        times = [decode_ts(key[-TS_SIZE:]) for key in keys]
        starts = [_start_ts(value) for _, value in records if value]
        families = {"default" if each is None else "write" for each in starts} | {info.cf}
        if len(families - {""}) > 1:
            raise CorruptionError("a section of the log file mixes records of two column families")
        oldest = [each for each in starts if each is not None]
        if info.number_of_entries:
            keys += info.start_key, info.end_key
            times += info.min_ts, info.max_ts
            oldest.append(info.min_start_ts)
        info.cf, info.start_key, info.end_key = max(families), min(keys), max(keys)
        info.min_ts, info.max_ts, info.min_start_ts = min(times), max(times), min(times + oldest)
        info.number_of_entries += len(records)


def _start_ts(value: bytes) -> int | None:
    """Return the start timestamp of a write record, or None for a value of the default CF."""
    if len(value) <= _LONGEST_SHORT_VALUE:
        return parse_write(value).start_ts
    try:
        record = parse_write(value) if value[0] == PUT else None
    except CorruptionError:
        return None
    return record.start_ts if record and record.short_value else None
