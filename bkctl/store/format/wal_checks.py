"""Whether a store's write-ahead logs are all there and whole, and how much of each a view takes.

    log      what must hold, as far as the MANIFEST tells
    all      those that it tracks are there, with at least the size that was synced, and those that
             it names, where newer ones are
    each     begins where the one before it ends: numbers of writes run on without a hole, but for
             those that ingested SST files took; they may go back
    oldest   begins where what is flushed ends
    newest   may end in a record half written, with nothing readable behind it
    all      reach as far as the SST files do

Everything else would show a state that never was. RocksDB by itself stops at damage inside a log
only, and goes on with the next log that begins with the very write that it lacks: such a log was
begun by a RocksDB that had stopped there, and what lay between is given up for good. So it is here.
`point_in_time` takes what lies before other damage, as TiKV does at its start.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from pathlib import Path

from msgspec import Struct

from bkctl.errors import CorruptionError
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.format.manifest import LiveFile, ManifestState
from bkctl.store.format.wal_files import OpenLog
from bkctl.store.format.wal_reader import Opener, WalSummary, read_wal

_POINT_IN_TIME = "--recovery point-in-time takes what lies before it, as TiKV would"
_INCOMPLETE = "the store is incomplete: bring the missing log, or back up another replica"


class KeptLog(Struct, frozen=True):
    """A log as the view is to have it: its copy, cut to `size` bytes.

    Its writes are numbered up to `next_sequence`; 0 for one without any.
    """

    copy: Path
    size: int
    has_writes: bool
    next_sequence: int = 0


class _ReadLog(Struct, frozen=True):
    log: OpenLog
    found: WalSummary


def check_logs(
    logs: Sequence[OpenLog],
    copies: Path,
    state: ManifestState,
    *,
    point_in_time: bool,
    opened: Opener = FileReader,
    options: int = 0,
) -> list[KeptLog]:
    """Read the copies of the logs, and say how much of each to keep; oldest first.

    `copies` is the folder that holds them under their names; `opened` opens one. `options` is the
    number of the store's newest OPTIONS file, 0 if there is none. Raises CorruptionError, naming
    the log, where one is missing, cut or damaged.
    """
    _check_tracked(logs, state)
    read = [_ReadLog(log, read_wal(copies / log.path.name, log.number, opened)) for log in logs]
    _check_gone(read, state, options)
    taken, damaged = _take(read, state)
    if damaged is not None:
        _check_damage(damaged, read, state, point_in_time=point_in_time)
    else:
        _check_reach(taken, state)
    return [
        KeptLog(
            copies / this.log.path.name,
            this.found.size,
            this.found.first is not None,
            next_sequence=this.found.next or 0,
        )
        for this in taken
    ]


def _check_tracked(logs: Sequence[OpenLog], state: ManifestState) -> None:
    sizes = {log.number: log.size for log in logs}
    for tracked in state.tracked_logs:
        name = f"{tracked.number:06}.log"
        if tracked.synced_size and tracked.number not in sizes:
            raise CorruptionError(
                f"{name}: the write-ahead log, which the MANIFEST counts, is missing; {_INCOMPLETE}"
            )
        if (size := sizes.get(tracked.number, 0)) < tracked.synced_size:
            raise CorruptionError(
                f"{name}: the write-ahead log was cut: it has {size} bytes, and "
                f"{tracked.synced_size} were synced, the MANIFEST says; {_INCOMPLETE}"
            )


def _check_gone(read: Sequence[_ReadLog], state: ManifestState, options: int) -> None:
    """Raise CorruptionError where a log before others is gone, or all that was in it.

    RocksDB begins no new log as long as the newest has nothing in it.
    """
    newest = max((this.log.number for this in read), default=0)
    there = {this.log.number for this in read if this.found.size or this.found.trouble} | {newest}
    begun = set(state.log_history.named)
    flushed = {family.log_number for family in state.family_logs} & there
    # An opening's dummy write counts none.
    if options and (begun or flushed or any(this.found.next != this.found.first for this in read)):
        begun |= _begun_for_sure(there, state, options)
    if gone := {number for number in begun - there if number < newest}:
        raise CorruptionError(
            f"{min(gone):06}.log: the write-ahead log, or the first behind it, is missing or "
            f"empty, and newer ones are there; {_INCOMPLETE}"
        )


def _begun_for_sure(there: Set[int], state: ManifestState, options: int) -> set[int]:
    """Logs that there were, by the number of the newest OPTIONS file, of a store that took writes.

    An opening names a number that no log has, begins a log, and writes an OPTIONS file, numbered in
    that order, before it takes a write. So what is numbered above that file was a log, and the one
    that it began, if it counts, is numbered below.
    """
    oldest = state.log_history.kept_from
    if not oldest:
        return set()
    named = {oldest, *(family.log_number for family in state.family_logs)}
    begun = {number for number in named if number > max(options, oldest - 1)}
    if oldest < options and all(number > options for number in there):
        begun.add(oldest)
    return begun


def _take(read: Sequence[_ReadLog], state: ManifestState) -> tuple[list[_ReadLog], _ReadLog | None]:
    """The logs that count, and the one at whose damage they end, if any."""
    taken: list[_ReadLog] = []
    last: _ReadLog | None = None
    damaged: _ReadLog | None = None
    for this in read:
        if this.found.first is not None:
            if damaged is None:
                _check_joint(last, this, state)
            elif last is None or this.found.first != last.found.next:
                continue
            last, damaged = this, None
        taken.append(this)
        if this.found.trouble and damaged is None:
            damaged = this
    return taken, damaged


def _check_joint(last: _ReadLog | None, this: _ReadLog, state: ManifestState) -> None:
    """Raise CorruptionError where writes are missing between two logs, or before the oldest."""
    first, history = this.found.first or 0, state.log_history
    if last is not None and last.found.next is not None:
        missing, what = range(last.found.next, first), "the log before it"
        explained = _may_be_ingested(missing, last.log.number, state)
    else:
        missing, what = range(history.flushed_to + 1, first), "what is flushed"
        is_oldest = this.log.number <= max(state.min_log_number, history.kept_from)
        explained = is_oldest or _may_be_ingested(missing, history.next_file, state)
    if missing and not explained:
        raise CorruptionError(
            f"{this.log.path}: writes {missing[0]} to {missing[-1]} are missing: {what} ends with "
            f"{missing[0] - 1}, and the log begins with {first}; {_INCOMPLETE}"
        )


def _may_be_ingested(missing: range, log: int, state: ManifestState) -> bool:
    """Whether ingested files can have taken these numbers while this log was the newest.

    A MANIFEST tells nothing of those that were compacted before it was begun, but that as many
    files as numbers, at least, must have been there.
    """
    history = state.log_history
    told = {number for number in state.ingested if number in missing}
    if len(told) == len(missing):
        return True
    recent = range(max(missing.start, history.begun_at + 1), missing.stop)
    if not all(number in told for number in recent):
        return False
    known = sum(log < number < history.next_file for number in state.known_numbers)
    return len(missing) - len(told) <= history.next_file - log - known


def _check_damage(
    damaged: _ReadLog, read: Sequence[_ReadLog], state: ManifestState, *, point_in_time: bool
) -> None:
    """Raise CorruptionError unless the logs may end where one is damaged."""
    log, found = damaged.log, damaged.found
    newer = [this for this in read if this.log.number > log.number and this.found.first is not None]
    # TiKV does not start with such files, either. They show that the log was whole, too: RocksDB
    # syncs those that are closed before it flushes a family.
    ahead = _flushed_beyond(log.number, state)
    if not ahead and (point_in_time or (found.is_torn and not newer)):
        return
    where = "" if found.is_torn else ", and sound records follow it"
    remedy = f"{ahead[0].name} holds writes from behind it; {_INCOMPLETE}" if ahead else ""
    raise CorruptionError(
        f"{log.path}: the write-ahead log is damaged: {found.trouble}{where}"
        f"{'; newer logs follow it' if newer else ''}; {remedy or _POINT_IN_TIME}"
    )


def _check_reach(taken: Sequence[_ReadLog], state: ManifestState) -> None:
    """Raise CorruptionError where SST files hold newer writes than logs that were cut."""
    last = next((this for this in reversed(taken) if this.found.first is not None), None)
    if last is None or any(tracked.number == last.log.number for tracked in state.tracked_logs):
        return  # one that is tracked has been found to be whole
    highest = max(this.found.highest for this in taken)
    for file in _flushed_beyond(last.log.number, state):
        if file.largest_sequence > highest and file.largest_sequence not in state.ingested:
            raise CorruptionError(
                f"{last.log.path}: the write-ahead log ends with write {highest}, but {file.name} "
                f"holds write {file.largest_sequence}: the log was cut; {_INCOMPLETE}"
            )


def _flushed_beyond(number: int, state: ManifestState) -> list[LiveFile]:
    """Files of families that were flushed when a newer log than this had been begun."""
    families = {family.id for family in state.family_logs if family.log_number > number}
    return [file for file in state.live_files if file.family_id in families]
