"""Remember the `.meta` files of a br log backup, to notice when one of them vanishes.

    .bkctl-checks/SUBJECT.flushes         the time range of each hour's record
    .bkctl-checks/SUBJECT.flushes.HOUR    the files whose last record is in that hour, compressed

Nothing numbers a log's flushes, so only an earlier listing shows that one is lost. The records are
about a task, and so apply to every copy of its log, even to one that lags behind.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Container, Iterable, Iterator, Sequence

from msgspec import Struct

from bkctl.codec.tso import compose
from bkctl.pitr.log.compactions import LostLogRecords
from bkctl.pitr.log.file_times import TimestampRange, span_of
from bkctl.pitr.log.metadata import LogPart, times_of_parts
from bkctl.pitr.log.migrations import Migrations
from bkctl.repository.catalog.checks import CheckRecords
from bkctl.repository.catalog.logs.log_backup import BASE, METADATA_FOLDER, LogRange
from bkctl.storage.base import DeniedError, map_concurrently

_KIND = "flushes"
_HOUR = compose(3_600_000)
_HOURS_AT_A_TIME = 8
_VANISHED = "is gone, although an earlier verification saw it and br has not truncated it"


class Flush(Struct, frozen=True, gc=False):
    """A `.meta` file, whose commits are from `first` to `last`.

    A log whose checkpoint has reached `due` must have the file.
    """

    name: str
    first: int
    last: int
    due: int

    @classmethod
    def of(cls, name: str, parts: Sequence[LogPart]) -> Flush:
        """Describe the file `name`, which lists `parts`."""
        times = times_of_parts(parts)
        writes = [each.info for each in parts if each.is_write and each.adds_versions]
        # A rollback has its start timestamp, so it can be logged after the checkpoint passed that.
        commits = (e.min_ts if e.min_start_ts < e.min_ts else e.max_ts for e in writes)
        first = min((each.min_ts for each in writes), default=times.first)
        return cls(name, first, times.last, min(commits, default=times.last))

    @property
    def times(self) -> TimestampRange:
        """The times of the commits that the flush can have."""
        return TimestampRange(self.first, self.last)


class _Hour(Struct, frozen=True):
    """Lines of `LAST LAST-FIRST LAST-DUE NAME` with hexadecimal numbers, after zlib and Base64."""

    files: str


class SeenFlushes:
    """The `.meta` files that verifications have seen of the log `subject`."""

    def __init__(self, records: CheckRecords, subject: str) -> None:
        self._records, self._subject = records, subject
        self._hours: dict[int, TimestampRange] | None = None
        self._absent: dict[int, list[Flush]] = {}

    def absent(self, times: TimestampRange, listed: Container[str]) -> list[Flush]:
        """Return the seen files of `times` that are not `listed`, which must not shrink."""
        hours = [hour for hour, own in self._spans().items() if own.overlaps(times)]
        for hour, seen in self._read_all([each for each in hours if each not in self._absent]):
            self._absent[hour] = [each for each in seen if each.name not in listed]
        found = (each for hour in hours for each in self._absent[hour])
        return [each for each in found if each.times.overlaps(times) and each.name not in listed]

    def update(self, flushes: Iterable[Flush], log: LogRange, migrations: Migrations) -> None:
        """Add the files of a listing, and forget those that br has truncated or may remove."""
        new: dict[int, list[Flush]] = {}
        for each in flushes:
            if each.last > log.start_ts:
                new.setdefault(each.last // _HOUR, []).append(each)
        before, spans = self._spans(), dict[int, TimestampRange]()
        edited = {each.meta for each in migrations.edits}
        hours = {hour for hour, own in before.items() if own.last > log.start_ts} | new.keys()
        for hour, seen in self._read_all(sorted(hours)):
            merged = {each.name: each for each in (*new.get(hour, ()), *seen)}
            if not (kept := [merged[name] for name in sorted(merged) if name not in edited]):
                continue
            spans[hour] = span_of(each.times for each in kept)
            if kept != seen:
                self._records.write(self._subject, f"{_KIND}.{hour}", _packed(kept))
        if spans != before:
            self._records.write(self._subject, _KIND, list(spans.items()))
        if outdated := before.keys() - spans.keys():
            self._records.delete(self._subject, (f"{_KIND}.{hour}" for hour in outdated))
        self._hours, self._absent = spans, {}

    def _spans(self) -> dict[int, TimestampRange]:
        if self._hours is None:
            try:
                found = self._records.read(self._subject, _KIND, list[tuple[int, TimestampRange]])
            except DeniedError:
                found = None  # The catalog warns of a reader who may not see the records.
            self._hours = dict(found or ())
        return self._hours

    def _read_all(self, hours: Sequence[int]) -> Iterator[tuple[int, list[Flush]]]:
        for first in range(0, len(hours), _HOURS_AT_A_TIME):
            batch = hours[first : first + _HOURS_AT_A_TIME]
            yield from zip(batch, map_concurrently(self._read, batch), strict=True)

    def _read(self, hour: int) -> list[Flush]:
        try:
            stored = self._records.read(self._subject, f"{_KIND}.{hour}", _Hour)
            return [] if stored is None else _unpacked(stored)
        except (DeniedError, ValueError, zlib.error):
            return []  # An archived or invalid record proves no loss, and is written anew.


def losses(absent: Iterable[Flush], log: LogRange, migrations: Migrations) -> list[LostLogRecords]:
    """Return the `absent` files that `log` needs, and that no migration explains.

    br stores a truncation point or a migration before it deletes files, so read both after the
    listing. Read the end of `log` before it. br drops the edits that it has finished, after which
    only their compaction remains.
    """
    needed = [each for each in absent if each.last > log.start_ts and each.due <= log.end_ts]
    edited = {each.meta for each in migrations.edits} if needed else set()
    compacted = [each.times for each in migrations.compactions if each.migration == BASE]
    return [
        LostLogRecords(each.name, _VANISHED, each.times, has_schemas=True)
        for each in needed
        if each.name not in edited and not any(map(each.times.overlaps, compacted))
    ]


def _packed(flushes: Iterable[Flush]) -> _Hour:
    folder = f"{METADATA_FOLDER}/"
    text = "\n".join(
        f"{e.last:X} {e.last - e.first:X} {e.last - e.due:X} {e.name.removeprefix(folder)}"
        for e in flushes
    )
    return _Hour(base64.b64encode(zlib.compress(text.encode(errors="surrogateescape"))).decode())


def _unpacked(hour: _Hour) -> list[Flush]:
    text = zlib.decompress(base64.b64decode(hour.files))
    found = []
    for line in text.decode(errors="surrogateescape").split("\n"):
        *numbers, name = line.split(" ", 3)
        last, length, margin = (int(each, 16) for each in numbers)
        found.append(Flush(f"{METADATA_FOLDER}/{name}", last - length, last, last - margin))
    return found
