"""Decide whether a read of a br log backup lacks commits, and record what is skipped."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, groupby
from operator import attrgetter
from pathlib import Path

from msgspec import Struct
from msgspec.structs import astuple, replace

from bkctl.codec.memcomparable import decode, encode
from bkctl.codec.tso import format_ts
from bkctl.errors import CorruptionError
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.keys import MAX_TS, TS_SIZE, decode_ts
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.pitr.log.compactions import LostLogRecords
from bkctl.pitr.log.file_times import times_of
from bkctl.pitr.log.metadata import LogPart
from bkctl.pitr.log.part_reader import DamagedLogError, PartReader
from bkctl.pitr.log.sorting import sort_batches
from bkctl.pitr.log.unlisted import DataFile, UnlistedFile, UnlistedFiles
from bkctl.pitr.log.versions import OnMissing, sortable
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.repository.catalog.logs.log_backup import LogRange
from bkctl.repository.read.lost_keys import Loss
from bkctl.tidb.tablecodec import META, META_END, META_KEYS, TABLE, table_of

Entries = Iterable[list[bytes]]
"""Batches of records, in the form of `bkctl.pitr.log.versions.sortable`."""

_LENGTH_SIZE = 4
_MARK_SIZE = 8
_PARTS_AT_A_TIME = 4096
_UNLISTED = "is not listed in any .meta file, and"


class Bounds(Struct, frozen=True):
    """The timestamps `[min_ts, max_ts]` and the encoded keys `[start, end)` of a read."""

    min_ts: int
    max_ts: int
    start: bytes
    end: bytes

    @classmethod
    def around(cls, others: Iterable[Bounds]) -> Bounds:
        """Return the narrowest bounds that include all `others`."""
        firsts, lasts, starts, ends = zip(*map(astuple, others), strict=True)
        return cls(min(firsts), max(lasts), min(starts), max(ends))

    def of_part(self, part: LogPart) -> Bounds | None:
        """Return these bounds narrowed to the keys and times of a log part, or None if disjoint."""
        info = part.info
        end = info.end_key + b"\0" if info.end_key else self.end
        return self._within(info.min_ts, info.max_ts, info.start_key[:-TS_SIZE], end)

    def of_file(self, file: DataFile) -> Bounds | None:
        """Narrow these bounds to what a data file's name allows; return None if nothing remains."""
        keys = _keys_of_file(file)
        return self._within(file.min_ts, file.max_ts, encode(keys.start_key), encode(keys.end_key))

    def entries(self, reader: PartReader, parts: Iterable[LogPart]) -> Iterator[list[bytes]]:
        """Yield batches of the log records in `parts` within these bounds, encoded for sorting."""
        bounds = self.min_ts, self.max_ts, self.start, self.end
        for part, records in reader.read(parts):
            yield sortable(records, *bounds, is_write=part.is_write)

    def _within(self, min_ts: int, max_ts: int, start: bytes, end: bytes) -> Bounds | None:
        min_ts, max_ts = max(min_ts, self.min_ts), min(max_ts, self.max_ts)
        start, end = max(start, self.start), min(end, self.end)
        return Bounds(min_ts, max_ts, start, end) if min_ts <= max_ts and start < end else None


_EVERYTHING = Bounds(0, MAX_TS, b"", b"\xff")


class Missing(Struct, frozen=True):
    """Records from `ts` on that exist only in the data file `path`, which no `.meta` file lists.

    `what` is the problem, for messages. `part` locates the records in the file, or is None if they
    cannot be read.
    """

    path: str
    ts: int
    what: str
    keys: KeyRange
    part: LogPart | None = None


class DamageCheck:
    """Finds the lost or corrupt log files that affect a read.

    Damage is recorded in `salvage`, or raised if that is None. `listed(bounds, is_write)` returns
    the write CF or default CF records of the data files that the `.meta` files list.
    """

    def __init__(
        self,
        where: str,
        reader: PartReader,
        listed: Callable[[Bounds, bool], Entries],
        salvage: LogSalvage | None,
        work_dir: Path | None,
    ) -> None:
        self._where, self._reader, self._listed = where, reader, listed
        self._salvage, self._work_dir = salvage, work_dir

    def missing(
        self, files: Iterable[UnlistedFile], bounds: Bounds, *, is_write: bool = True
    ) -> Iterator[Missing]:
        """Yield a finding wherever the unlisted `files` may have records that listed files lack.

        Only records within `bounds` are compared: write CF records if `is_write` is set, or else
        default CF records.
        """
        for unlisted in files:
            file = unlisted.file
            for part, ts in self._unmatched(unlisted, bounds, is_write):
                what = f"has records from {format_ts(ts)} that no listed file has"
                yield Missing(file.path, ts, f"{_UNLISTED} {what}", _keys_of(part), part)
            if is_write and not unlisted.is_readable and (own := bounds.of_file(file)):
                what = (
                    f"may have records from {format_ts(own.min_ts)}, but is encrypted or corrupt, "
                    "so it cannot be compared with the listed files"
                )
                yield Missing(file.path, own.min_ts, f"{_UNLISTED} {what}", _keys_of_file(file))

    def _unmatched(
        self, file: UnlistedFile, bounds: Bounds, is_write: bool
    ) -> Iterator[tuple[LogPart, int]]:
        """Yield the parts of `file` with records that no listed file has, and the earliest time.

        A search of the listed parts costs as much as the table has of them, so all parts of a
        table are compared at once.
        """
        tables: dict[int, list[tuple[LogPart, Bounds]]] = {}
        for part in file.parts:
            is_open = part.is_write == is_write and part.info.range_offset not in file.matched
            if is_open and (own := bounds.of_part(part)):
                tables.setdefault(table_of(_keys_of(part).start_key) or 0, []).append((part, own))
        for found in tables.values():
            least = self._compare(found, is_write)
            for part, own in found:
                if (offset := part.info.range_offset) in least:
                    yield part, least[offset]
                elif self._salvage is None and own == _EVERYTHING.of_part(part):
                    file.matched.add(offset)

    def _compare(self, found: list[tuple[LogPart, Bounds]], is_write: bool) -> dict[int, int]:
        """Return the result of `_first_unmatched` for unlisted parts with their bounds."""
        span = Bounds.around([own for _, own in found])
        numbered = (
            (part.info.range_offset, sortable(records, *astuple(span), is_write=is_write))
            for part, records in self._reader.read(part for part, _ in found)
        )
        try:
            return _first_unmatched(numbered, self._listed(span, is_write), self._work_dir)
        except DamagedLogError:
            if len(found) == 1:
                raise
        # The corrupt part may lie between these parts, where none of them needs it.
        found, half = sorted(found, key=lambda each: each[1].start), len(found) // 2
        return self._compare(found[:half], is_write) | self._compare(found[half:], is_write)

    def recovered(self, files: Iterable[UnlistedFile], bounds: Bounds) -> Iterator[LogPart]:
        """Yield the sections of the unlisted `files` that have commits missing from listed files.

        Such commits indicate a lost `.meta` file, so raise DamagedLogError unless salvaging.
        """
        for each in self.missing(files, bounds):
            problem = f"the log file {each.path} {each.what}"
            if self._salvage is None:
                message = f"{self._where}: a .meta file may be lost: {problem}"
                raise DamagedLogError(message, each.path, each.what)
            if each.part is None:
                self._salvage.add(each.keys, problem)
            else:
                self._salvage.add(each.keys, _read_unchecked(each.path))
                yield each.part

    def check_metadata(self, errors: Mapping[str, CorruptionError], files: UnlistedFiles) -> None:
        """Raise DamagedLogError for corrupt `.meta` files or, if salvaging, record them as lost."""
        for name, error in errors.items():
            if self._salvage is None:
                raise DamagedLogError(str(error))
            times = times_of(name)
            if files.between(times.first, times.last):
                self._salvage.warnings[f"{error}; looking for its data files instead"] = None
            else:
                reason = f"{name} is corrupt, and none of its data files was found"
                self._salvage.add(KeyRange(b"", b""), reason)

    def check_holes(self, holes: Iterable[LostLogRecords], bounds: Bounds, log: LogRange) -> None:
        """Raise DamagedLogError for lost log records or, if salvaging, record their keys."""
        for hole in holes:
            for start, end in [(META, META_END)] * hole.has_schemas + [(TABLE, b"u")]:
                if max(encode(start), bounds.start) >= min(encode(end), bounds.end):
                    continue
                if self._salvage is None:
                    what = hole.describe(log)
                    raise DamagedLogError(f"{self._where}: {hole.name} {what}", hole.name, what)
                self._salvage.add(KeyRange(start, end), f"{hole.name} {hole.problem}")

    def within_times(self, parts: Iterable[LogPart], bounds: Bounds) -> Iterator[LogPart]:
        """Yield those of `parts` whose recorded or true times overlap those of `bounds`.

        The recorded times have no checksum, so a part that they exclude is read. Pass only
        parts whose `possible_times` overlap, so that only the flushes at the ends are read.
        """
        excluded: list[LogPart] = []
        for part in parts:
            if part.info.min_ts <= bounds.max_ts and bounds.min_ts <= part.info.max_ts:
                yield part
                continue
            excluded.append(part)
            if len(excluded) == _PARTS_AT_A_TIME:
                yield from self._with_records(excluded, bounds)
                excluded = []
        yield from self._with_records(excluded, bounds)

    def _with_records(self, parts: list[LogPart], bounds: Bounds) -> list[LogPart]:
        """Read `parts`, and return the intact ones with a record in the times of `bounds`."""
        found: dict[tuple[str, int, int], LogPart] = {}
        try:
            for part, records in self._reader.read(parts):
                times = (decode_ts(key[-TS_SIZE:]) for key, _ in records)
                if any(bounds.min_ts <= ts <= bounds.max_ts for ts in times):
                    found[part.extent] = part
        except DamagedLogError:
            # A corrupt part says nothing against its metadata, and must not spoil other times.
            if len(parts) == 1:
                return []
            return [each for part in parts for each in self._with_records([part], bounds)]
        return list(found.values())

    def intact(self, parts: Iterable[LogPart]) -> Iterator[LogPart]:
        """Yield the log parts `parts`. If salvaging, check them first and omit the corrupt ones."""
        if self._salvage is None:
            yield from parts
            return
        for path, group in groupby(parts, attrgetter("path")):
            of_file = list(group)
            is_intact = self._error(of_file) is None
            for part in of_file:
                if is_intact or (error := self._error([part])) is None:
                    yield part
                elif part.is_write:
                    self._salvage.add(_keys_of(part), f"the log file {path} {error.what}")
                else:
                    self._salvage.warnings[str(error)] = None

    def _error(self, parts: list[LogPart]) -> DamagedLogError | None:
        try:
            deque(self._reader.read(parts), maxlen=0)
        except DamagedLogError as e:
            return e
        return None

    def value_finder(
        self, files: Callable[[], Iterable[UnlistedFile]], bounds: Bounds
    ) -> OnMissing | None:
        """If salvaging, return a function that looks for missing default CF values in `files`."""
        if (salvage := self._salvage) is None:
            return None

        def entries() -> Iterator[list[bytes]]:
            older = replace(bounds, min_ts=0)
            parts = (part for each in files() for part in each.parts if not part.is_write)
            yield from older.entries(self._reader, filter(older.of_part, parts))

        spare = _SpareValues(entries(), self._work_dir)

        def find(raw_key: bytes, start_ts: int) -> bytes | None:
            value = spare.get(raw_key, start_ts)
            salvage.has_spare_values |= value is not None
            reason = (
                "changes were skipped, because the log has lost their long values"
                if value is None
                else "long values were read without a checksum from log files that no .meta lists"
            )
            salvage.add(KeyRange(raw_key, raw_key + b"\0"), reason)
            return value

        return find


def _read_unchecked(path: str) -> str:
    return f"no .meta file lists the log file {path}, so it was read without a checksum"


def _keys_of(part: LogPart) -> KeyRange:
    first, last = part.info.start_key[:-TS_SIZE], part.info.end_key[:-TS_SIZE]
    try:
        return KeyRange(decode(first), decode(last) + b"\0")
    except CorruptionError:
        return KeyRange(b"", b"")


def _keys_of_file(file: DataFile) -> KeyRange:
    return KeyRange(META, META_END) if "/schema-meta/" in file.path else KeyRange(TABLE, b"u")


def _first_unmatched(
    unlisted: Iterable[tuple[int, list[bytes]]], listed: Entries, work_dir: Path | None
) -> dict[int, int]:
    """Map the offsets of `unlisted` parts to the lowest timestamp of a record not in `listed`.

    Only Puts, Deletes and default CF values are compared. Locks and rollbacks change no row, and
    TiKV does not log them again after a restart.
    """

    def marked(batch: list[bytes], number: int) -> list[bytes]:
        mark = number.to_bytes(_MARK_SIZE, "big")
        ends = ((each, _key_size(each) + TS_SIZE) for each in batch)
        return [each[:end] + mark for each, end in ends if each[end] in (PUT, DELETE, 0)]

    batches = filter(None, (marked(batch, offset + 1) for offset, batch in unlisted))
    if (first := next(batches, None)) is None:
        return {}
    least, known = dict[int, int](), b""
    for batch in sort_batches(chain([first], batches, (marked(e, 0) for e in listed)), work_dir):
        for entry in batch:
            record, number = entry[:-_MARK_SIZE], int.from_bytes(entry[-_MARK_SIZE:], "big")
            if not number:
                known = record
            elif record != known:
                ts = int.from_bytes(record[-TS_SIZE:], "big")
                least[number - 1] = min(least.get(number - 1, ts), ts)
    return least


def _key_size(entry: bytes) -> int:
    return int.from_bytes(entry[-_LENGTH_SIZE:], "big")


class _SpareValues:
    """Looks up default CF values in log data files that no `.meta` file lists.

    Lookups must be in key order. The records `entries` are read at the first lookup.
    """

    def __init__(self, entries: Entries, work_dir: Path | None) -> None:
        self._sorted = chain.from_iterable(sort_batches(entries, work_dir))
        self._next: bytes | None = b""
        self._key, self._values = b"", dict[int, bytes]()

    def get(self, raw_key: bytes, start_ts: int) -> bytes | None:
        """Return the value that the transaction `start_ts` wrote to a key, if it is there."""
        if (key := encode(raw_key)) != self._key:
            self._key, self._values, at = key, {}, len(key) + TS_SIZE
            while (entry := self._next) is not None and entry[: len(key)] <= key:
                if entry.startswith(key):
                    ts = int.from_bytes(entry[len(key) : at], "big")
                    self._values[ts] = entry[at + 1 : -_LENGTH_SIZE]
                self._next = next(self._sorted, None)
        return self._values.get(start_ts)


class LogSalvage:
    """Collects the log backup damage that reads have skipped instead of failing.

    `warnings` describes damage whose keys are unknown. `has_spare_values` says whether a default CF
    value came from a data file that no `.meta` file lists.
    """

    def __init__(self) -> None:
        self._keys: dict[tuple[str, int | None, bytes], KeyRange] = {}
        self.warnings: dict[str, None] = {}
        self.has_spare_values = False
        self._all: KeySet | None = None

    def add(self, keys: KeyRange, reason: str) -> None:
        """Record that `keys` may lack changes. Ranges with the same table and reason are merged."""
        group = reason, table_of(keys.start_key), keys.start_key[:1]
        old = self._keys.get(group, keys)
        end = old.end_key and keys.end_key and max(old.end_key, keys.end_key)
        self._keys[group] = KeyRange(min(old.start_key, keys.start_key), end)
        self._all = None

    def affects(self, raw_key: bytes) -> bool:
        """Return whether a key may lack changes."""
        if self._all is None:
            self._all = KeySet.of(self._keys.values())
        return raw_key in self._all

    @property
    def losses(self) -> list[Loss]:
        """The keys whose values may be outdated, missing or wrong, in key order."""
        found = (Loss(keys, group[0]) for group, keys in self._keys.items())
        return sorted(found, key=lambda each: (each.keys.start_key, each.reason))

    def uncertain(self, selected: KeySet) -> Iterator[UncoveredKeys]:
        """Yield the ranges of `selected` that may be wrong: all, if TiDB meta keys were lost."""
        meta = [each for each in self.losses if META_KEYS.within(each.keys)]
        losses = [each for each in self.losses if not META_KEYS.within(each.keys)]
        if meta:
            more = f" (and {len(meta) - 1:,} more)" if meta[1:] else ""
            reason = f"TiDB's schemas or ID counters are uncertain: {meta[0].reason}{more}"
            losses.insert(0, Loss(KeyRange(b"", b""), reason))
        for each in losses:
            for own in selected.within(each.keys).ranges:
                yield UncoveredKeys(own, 0, each.reason)
