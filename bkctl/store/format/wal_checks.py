"""Check that a store's WAL files are complete and valid, and decide which of them to replay.

    WAL file   requirement, as far as the MANIFEST allows checking it
    all        tracked files exist with at least their synced size; files that the MANIFEST names
               exist if newer ones do
    each       starts where the previous one ends: sequence numbers have no gaps, except for those
               taken by ingested SST files; they may go backwards
    oldest     starts where the flushed data ends
    newest     may end in a partly written record, with nothing readable after it
    all        reach at least as far as the SST files

Anything else would produce a state that never existed. RocksDB itself stops only at corruption
inside a WAL file, and continues with the next file that starts with exactly the missing write. Such
a file was created by a RocksDB that had stopped at the same point and discarded the writes in
between. bkctl does the same. With `point_in_time`, the writes before any other corruption are used,
as TiKV does at startup.
"""

from __future__ import annotations

from collections.abc import Sequence, Set

from msgspec import Struct

from bkctl.errors import CorruptionError
from bkctl.store.format.manifest import LiveFile, ManifestState
from bkctl.store.format.wal_files import OpenLog
from bkctl.store.format.wal_reader import WalSummary

_POINT_IN_TIME = (
    "use --recovery point-in-time to read only the writes before the corruption, as TiKV would"
)
_INCOMPLETE = (
    "the store is incomplete: supply the missing WAL file, or back up another replica; backup and "
    "export save what is left with --skip-damaged"
)


class _ReadLog(Struct, frozen=True):
    log: OpenLog
    found: WalSummary


def check_logs(
    logs: Sequence[OpenLog],
    found: Sequence[WalSummary],
    state: ManifestState,
    *,
    point_in_time: bool,
    options: int = 0,
) -> set[int]:
    """Validate a store's write-ahead log (WAL); return the numbers of the files to replay.

    - `logs`: the WAL files, oldest first.
    - `found`: the result of reading each of them.
    - `state`: the parsed MANIFEST.
    - `point_in_time`: whether to accept corruption and replay only the writes before it.
    - `options`: the file number of the store's newest OPTIONS file, or 0.

    Raise CorruptionError, naming the file, if a WAL file is missing, truncated or corrupt.
    """
    _check_tracked(logs, state)
    read = [_ReadLog(log, summary) for log, summary in zip(logs, found, strict=True)]
    _check_none_missing(read, state, options)
    taken, damaged = _select_wals(read, state)
    if damaged is not None:
        _check_damage(damaged, read, state, point_in_time=point_in_time)
    else:
        _check_not_truncated(taken, state)
    return {this.log.number for this in taken}


def _check_tracked(logs: Sequence[OpenLog], state: ManifestState) -> None:
    sizes = {log.number: log.size for log in logs}
    for tracked in state.tracked_logs:
        name = f"{tracked.number:06}.log"
        if tracked.synced_size and tracked.number not in sizes:
            raise CorruptionError(
                f"{name}: this write-ahead log is listed in the MANIFEST but is missing",
                remedy=_INCOMPLETE,
            )
        if (size := sizes.get(tracked.number, 0)) < tracked.synced_size:
            raise CorruptionError(
                f"{name}: the write-ahead log is truncated: it has {size} bytes, and "
                f"{tracked.synced_size} were synced according to the MANIFEST",
                remedy=_INCOMPLETE,
            )


def _check_none_missing(read: Sequence[_ReadLog], state: ManifestState, options: int) -> None:
    """Raise CorruptionError if a WAL file that should hold writes is missing or empty.

    Only the newest WAL file may be empty. `read` holds the WAL files found, `state` is the parsed
    MANIFEST, and `options` is the file number of the newest OPTIONS file.
    """
    newest = max((wal.log.number for wal in read), default=0)
    present = {wal.log.number for wal in read if wal.found.size or wal.found.trouble} | {newest}
    expected = set(state.log_history.named)
    flushed = {family.log_number for family in state.family_logs} & present
    # The dummy write that RocksDB makes on opening has a count of zero.
    if options and (expected or flushed or any(wal.found.next != wal.found.first for wal in read)):
        expected |= _expected_wal_numbers(present, state, options)
    if missing := {number for number in expected - present if number < newest}:
        raise CorruptionError(
            f"{min(missing):06}.log: this write-ahead log, or the first one after it, is missing "
            "or empty although newer ones exist",
            remedy=_INCOMPLETE,
        )


def _expected_wal_numbers(present: Set[int], state: ManifestState, options: int) -> set[int]:
    """Return the numbers of the WAL files that must exist in a store that has accepted writes.

    `present` holds the numbers of the WAL files found, `state` is the parsed MANIFEST, and
    `options` is the file number of the newest OPTIONS file.
    """
    # When RocksDB opens a database, it uses three file numbers in this order: one that it records
    # in the MANIFEST but gives to no file, one for a new WAL file, and one for the OPTIONS file.
    # A recorded number above `options` therefore belongs to a real WAL file. The WAL file created
    # on opening has a number below `options`.
    oldest = state.log_history.kept_from
    if not oldest:
        return set()
    named = {oldest, *(family.log_number for family in state.family_logs)}
    expected = {number for number in named if number > max(options, oldest - 1)}
    if oldest < options and all(number > options for number in present):
        expected.add(oldest)
    return expected


def _select_wals(
    read: Sequence[_ReadLog], state: ManifestState
) -> tuple[list[_ReadLog], _ReadLog | None]:
    """Return the WAL files to replay, and the corrupt WAL file that ends the replay or None."""
    taken: list[_ReadLog] = []
    last: _ReadLog | None = None
    damaged: _ReadLog | None = None
    for this in read:
        if this.found.first is not None:
            if damaged is None:
                _check_continuity(last, this, state)
            elif last is None or this.found.first != last.found.next:
                continue
            last, damaged = this, None
        taken.append(this)
        if this.found.trouble and damaged is None:
            damaged = this
    return taken, damaged


def _check_continuity(last: _ReadLog | None, this: _ReadLog, state: ManifestState) -> None:
    """Raise CorruptionError if sequence numbers are missing before the WAL file `this`.

    `last` is the previous WAL file. If `last` is None, `this` must continue where the data already
    flushed to SST files ends.
    """
    first_sequence, history = this.found.first or 0, state.log_history
    if last is not None and last.found.next is not None:
        missing, preceding_data = range(last.found.next, first_sequence), "the previous WAL file"
        explained = _may_be_ingested(missing, last.log.number, state)
    else:
        missing, preceding_data = range(history.flushed_to + 1, first_sequence), "the flushed data"
        is_oldest = this.log.number <= max(state.min_log_number, history.kept_from)
        explained = is_oldest or _may_be_ingested(missing, history.next_file, state)
    if missing and not explained:
        raise CorruptionError(
            f"{this.log.path}: the writes with RocksDB sequence numbers {missing[0]} to "
            f"{missing[-1]} are missing: {preceding_data} ends with {missing[0] - 1}, and this "
            f"WAL file starts with {first_sequence}",
            remedy=_INCOMPLETE,
        )


def _may_be_ingested(missing: range, log: int, state: ManifestState) -> bool:
    """Return whether SST ingestion, rather than lost writes, can explain a gap in the WAL.

    An ingestion uses or reserves sequence numbers that do not appear in the WAL. `missing` is the
    range of absent sequence numbers, `log` is the number of the WAL file before the gap, and
    `state` is the parsed MANIFEST.
    """
    # The MANIFEST does not list ingested files that were compacted before it was created. An older
    # gap is therefore accepted if there are enough unexplained file numbers for one ingested file
    # per missing sequence number.
    history = state.log_history
    ingested = {number for number in state.ingested if number in missing}
    reserved = sum(
        each.count
        for each in state.reservations
        if each.next_file > log and each.last_sequence < missing.stop
    )
    if len(ingested) + reserved >= len(missing):
        return True
    recent = range(max(missing.start, history.start_sequence + 1), missing.stop)
    if len(recent) - sum(number in recent for number in ingested) > reserved:
        return False
    known = sum(log < number < history.next_file for number in state.known_numbers)
    return len(missing) - len(ingested) - reserved <= history.next_file - log - known


def _check_damage(
    damaged: _ReadLog, read: Sequence[_ReadLog], state: ManifestState, *, point_in_time: bool
) -> None:
    """Raise CorruptionError unless the writes after a corrupt WAL record can safely be ignored.

    They can be ignored if the record is just a partly written last write, or if the user chose
    `point_in_time` recovery. In both cases, no SST file may hold later writes.

    `damaged` is the corrupt WAL file, `read` holds all WAL files, and `state` is the parsed
    MANIFEST.
    """
    log, found = damaged.log, damaged.found
    newer = [this for this in read if this.log.number > log.number and this.found.first is not None]
    # TiKV does not start with such SST files either. They also prove that the WAL file was once
    # complete: RocksDB syncs closed WAL files before it flushes a column family.
    ahead = _flushed_beyond(log.number, state)
    if not ahead and (point_in_time or (found.is_torn and not newer)):
        return
    problem = found.trouble
    if not found.is_torn:
        problem += ", and valid records follow it"
    if newer:
        problem += "; newer logs follow it"
    if ahead:
        problem += f"; {ahead[0].name} holds writes from after the corruption"
    remedy = _INCOMPLETE if ahead else _POINT_IN_TIME
    raise CorruptionError(f"{log.path}: the write-ahead log is corrupt: {problem}", remedy=remedy)


def _check_not_truncated(taken: Sequence[_ReadLog], state: ManifestState) -> None:
    """Raise CorruptionError if an SST file proves that the end of the WAL is missing.

    The proof is a flushed (not ingested) record with a higher sequence number than any in the WAL.
    `taken` holds the WAL files to be replayed, and `state` is the parsed MANIFEST.
    """
    last = next((this for this in reversed(taken) if this.found.first is not None), None)
    if last is None or any(tracked.number == last.log.number for tracked in state.tracked_logs):
        return  # a tracked WAL file has already been checked for truncation
    highest = max(this.found.highest for this in taken)
    for file in _flushed_beyond(last.log.number, state):
        if file.largest_sequence > highest and file.largest_sequence not in state.ingested:
            raise CorruptionError(
                f"{last.log.path}: the write-ahead log is truncated: it ends at RocksDB sequence "
                f"number {highest}, but {file.name} holds a later write with sequence number "
                f"{file.largest_sequence}",
                remedy=_INCOMPLETE,
            )


def _flushed_beyond(number: int, state: ManifestState) -> list[LiveFile]:
    """Return all SST files of the column families that no longer need the WAL file `number`.

    Such a column family was flushed after that WAL file was closed.
    """
    families = {family.id for family in state.family_logs if family.log_number > number}
    return [file for file in state.live_files if file.family_id in families]
