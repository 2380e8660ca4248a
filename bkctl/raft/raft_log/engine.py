"""Reads a Raft log from Raft Engine's files: snapshots them, scans them once, then serves entries.

The scan keeps no entries in memory, only an index of the batches that hold the needed ones
(`region_index`). It has to read every file, because an idle Region's state can be in any of them.

A running store overwrites its oldest append files, after it has rewritten what it still needs of
them. The scan starts with those files, right after the snapshot (`read_ahead`), to stay ahead of
the store. If it loses a file all the same, it takes a new snapshot of the files, and keeps what it
has read of those that remain. Rewrite files are only ever deleted, so they are read last.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from msgspec import Struct

from bkctl.codec.proto import eraftpb_pb2, raft_serverpb_pb2
from bkctl.errors import CorruptionError, SourceError
from bkctl.raft.raft_log.batches.append_summary import AppendSummary
from bkctl.raft.raft_log.batches.batch_blocks import BatchBlocks
from bkctl.raft.raft_log.batches.batch_replay import BatchReplay
from bkctl.raft.raft_log.batches.region_index import RegionTable, pack_place
from bkctl.raft.raft_log.files.directory import LogFiles
from bkctl.raft.raft_log.files.file_scan import Walk
from bkctl.raft.raft_log.files.log_file import FileId, LogFile, OpenFile, PlainFile, Queue
from bkctl.raft.raft_log.files.log_reads import LogReads
from bkctl.raft.raft_log.log import RaftLog, StoreKey, parse_entry, parse_state
from bkctl.raft.raft_log.needed_entries import Applied, copy_entries, drop_applied
from bkctl.raft.raft_log.unsupported import UnsupportedLogError
from bkctl.store.datadir.log_cache import CacheEntry, LogCache

_ATTEMPTS = 20
# After this many lost files, the store is faster than the read limit, and the waits are deferred.
_LIMITED_ATTEMPTS = 3
# Until the applied indexes are known, this many items are kept, which are about 1 GiB of the log.
_ITEMS_AHEAD = 1_500_000
_STORE = 0
# The slots below this one are for rewrite files.
_FIRST_APPEND_SLOT = 1 << 20


class RaftEngineLog(RaftLog):
    """A Raft log in Raft Engine's format, with an in-memory index of each Region's entries.

    The entries are read from the files on demand, so the log is usable only until the file snapshot
    that it came from (PinnedRaftEngine) is closed.
    """

    def __init__(
        self,
        path: Path,
        tables: dict[int, RegionTable],
        blocks: BatchBlocks,
        notes: Sequence[str],
        applied: Mapping[int, Applied] | None = None,
        cleaned: Collection[int] = (),
    ) -> None:
        """Create a readable Raft log from the result of scanning Raft Engine's files.

        - `path`: the store's own Raft log directory, for messages.
        - `tables`: by Region ID, the index of the log batches that hold the Region's entries.
        - `blocks`: the reader of those log batches.
        - `notes`: one message for each file that was skipped.
        - `applied`: by Region ID, the term of the entry before those in `tables`.
        - `cleaned`: the IDs of the Regions whose entire log TiKV has removed at some time.
        """
        self.path, self.notes = path, tuple(notes)
        self._tables, self._blocks, self._applied = tables, blocks, applied or {}
        self._cleaned = cleaned

    def region_ids(self) -> list[int]:
        return sorted(region_id for region_id in self._tables if region_id != _STORE)

    def raft_local_state(self, region_id: int) -> raft_serverpb_pb2.RaftLocalState | None:
        table = self._tables.get(region_id)
        if table is None or table.raft_state is None:
            return None
        return parse_state(table.raft_state, region_id, self.path)

    def store_value(self, key: StoreKey) -> bytes | None:
        table = self._tables.get(_STORE)
        return None if table is None else table.get(key.value[0])

    def term_of(self, region_id: int, index: int) -> int | None:
        applied = self._applied.get(region_id)
        if applied is not None and index == applied.log_index:
            return applied.term
        return super().term_of(region_id, index)

    def is_compacted(self, region_id: int, index: int) -> bool:
        table = self._tables.get(region_id)
        return table is not None and table.first <= index < table.compacted

    def is_removed(self, region_id: int) -> bool:
        return region_id in self._cleaned and region_id not in self._tables

    def _stored(self, region_id: int) -> tuple[int, int] | None:
        table = self._tables.get(region_id)
        return None if table is None else (table.first, table.end - 1)

    def _entries(self, region_id: int, low: int, high: int) -> Iterator[eraftpb_pb2.Entry]:
        for start, stop, place in self._tables[region_id].runs(low, high):
            where = self._blocks.where(place)
            for index in range(start, stop):
                yield parse_entry(
                    self._blocks.entry(place, region_id, index), region_id, index, where
                )


class PinnedRaftEngine:
    """A context manager that holds a snapshot of Raft Engine's files for later reading."""

    def __init__(
        self,
        folders: Sequence[Path],
        *,
        copy_to: Path | None = None,
        point_in_time: bool = False,
        open_file: OpenFile = PlainFile,
        reads: LogReads | None = None,
        cache: LogCache | None = None,
    ) -> None:
        """Open the files of a Raft Engine log, so that they can be read later.

        `folders` are the log's directory and its spill directory, if any. If the store is running,
        the needed entries are copied to the directory `copy_to`. With `point_in_time`, corruption
        in the newest file is treated as the end of the log. `reads` is what `open_file` reads with.
        A stopped store's scan of the append files is shared through `cache`.

        Raise SourceError if the files are unreadable, and CorruptionError if there are none.
        """
        self._folders, self._open_file = folders, open_file
        self._copy_to, self._point_in_time = copy_to, point_in_time
        self._copy: LogFile | None = None
        self._reads = reads or LogReads()
        self._appended, self._cache = _AppendScan(), cache
        # The offset at which the snapshot ends in the newest file of each queue.
        self._written: dict[FileId, int] = {}
        self._pin()

    def __enter__(self) -> PinnedRaftEngine:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the files; may be called twice."""
        self._files.close()
        if self._copy is not None:
            self._copy.reader.close()
            self._copy = None

    @property
    def files(self) -> tuple[LogFile, ...]:
        """The open files, in replay order."""
        return self._files.files

    def renew(self) -> None:
        """Update the snapshot to the log's current state, reading only the newly written data."""
        self._files.close()
        self._pin()

    def read_ahead(self) -> None:
        """Scan the oldest append files now, because a running store overwrites them next."""
        if (entry := self.cache_entry()) is not None and entry.find(_KeptScan) is not None:
            return
        try:
            self._scan_append_queue(_ITEMS_AHEAD)
        except (CorruptionError, UnsupportedLogError):
            self._appended.restart()  # `read` finds and reports it

    def read(
        self,
        keep_from: Mapping[int, int],
        applied_terms: Mapping[int, int] | None = None,
        *,
        rescues: bool = False,
    ) -> RaftEngineLog:
        """Scan all Raft Engine files, and return the Raft log that they contain.

        See `PinnedRaftLog.read`. If a running store overwrites a file that is still to be read, the
        log reflects a later time. Raise SourceError if that keeps happening.

        With `rescues`, compacted entries that are needed and still on disk are kept, including all
        entries of the Regions that are not in `keep_from`.
        """
        if (entry := self.cache_entry()) is not None:
            self._scan_once(entry, keep_from)
        self._appended.narrow(keep_from)
        for attempt in range(_ATTEMPTS):
            # A running store may have compacted entries that the KV store snapshot still needs. For
            # a stopped store, TiKV treats compacted entries as lost, even if they are on disk.
            replay = BatchReplay(
                keep_from,
                keeps_compacted=rescues or self._copy_to is not None,
                keep_others=0 if rescues else None,
            )
            with self._reads.hurrying(attempt >= _LIMITED_ATTEMPTS):
                log = None
                if self._scan_append_queue():
                    log = self._index(replay, keep_from, applied_terms or {})
            if log is not None:
                self._reads.catch_up()
                return log
            self.renew()
        raise SourceError(
            f"{self._folders[0]}: the store overwrote its Raft log {_ATTEMPTS} times while bkctl "
            "read it",
            remedy="try again when the store is less busy",
        )

    def cache_entry(self, label: bytes = b"") -> CacheEntry | None:
        """Return the place for results that later snapshots of the same files can use, if any."""
        if self._cache is None or not self.files:
            return None
        files = ((file.path, file.reader.fileno()) for file in self.files)
        return self._cache.entry(files, self._point_in_time, label)

    def _scan_once(self, entry: CacheEntry, keep_from: Mapping[int, int]) -> None:
        """Take over an earlier scan that has the needed entries; or scan, and keep the result."""
        if (kept := entry.find(_KeptScan)) is not None:
            lowest = {n: min(first, keep_from.get(n, 0)) for n, first in kept.keep_from.items()}
            if lowest == kept.keep_from:
                self._appended.take_over(kept)
                self._is_scanned = True
                return
            keep_from = lowest
        self._appended.narrow(keep_from)
        if self._scan_append_queue():
            entry.save(self._appended.kept())

    def _pin(self) -> None:
        self._files = LogFiles(self._folders, self._open_file)
        earlier, self._written = self._written, {}
        self._is_scanned = False
        try:
            with self._reads.hurrying():
                for file in self._files.newest:
                    # The append queue must only not end before the rewrite queue does.
                    if file.id.queue is Queue.REWRITE or self._copy_to is not None:
                        walk = Walk(file, is_newest=True, point_in_time=True)
                        self._written[file.id] = walk.written_until(earlier.get(file.id, 0))
        except BaseException:
            self._files.close()
            raise

    def _walk(self, file: LogFile) -> Walk:
        return Walk(
            file,
            is_newest=self._files.is_newest(file),
            until=self._written.get(file.id),
            point_in_time=self._point_in_time,
        )

    def _queue(self, queue: Queue) -> list[LogFile]:
        return [file for file in self.files if file.id.queue is queue]

    def _scan_append_queue(self, max_items: int | None = None) -> bool:
        """Continue scanning the append files, until they end or `max_items` items are held.

        Return False if TiKV overwrote a file during the scan, which must then start again.
        """
        scan = self._appended
        for file in [] if self._is_scanned else scan.unread(self._queue(Queue.APPEND)):
            if max_items is not None and scan.summary.size >= max_items:
                return True
            walk = self._walk(file)
            try:
                scan.read(file, walk)
            except CorruptionError:
                if not self._files.is_recycled(file):
                    raise
            else:
                is_short = walk.torn_at is not None or walk.end < self._written.get(file.id, 0)
                if not (is_short and self._files.is_recycled(file)):
                    continue
            scan.restart()
            return False
        self._is_scanned = True
        return True

    def _index(
        self,
        replay: BatchReplay,
        keep_from: Mapping[int, int],
        applied_terms: Mapping[int, int],
    ) -> RaftEngineLog | None:
        """Build and return the Raft log from Raft Engine's rewrite files and append files.

        The append files must have been scanned. Return None if a running TiKV has overwritten a
        needed entry. `PinnedRaftLog.read` describes `keep_from` and `applied_terms`.
        """
        files = self._appended.files(self._queue(Queue.APPEND))
        for slot, file in enumerate(self._queue(Queue.REWRITE)):
            walk = self._walk(file)
            _replay_rewrite_file(replay, walk, file, slot)
            files[slot] = file, walk.signature
        blocks = BatchBlocks(files)
        for item, place in self._appended.summary.items():
            try:
                replay.append([item], place)
            except CorruptionError as e:
                raise CorruptionError(
                    f"{blocks.where(place)}: {e}; the Raft log cannot be read"
                ) from None
        tables = replay.finish()
        is_live = self._copy_to is not None
        applied = drop_applied(tables, blocks, keep_from, applied_terms, is_live=is_live)
        notes = [
            (
                f"{path}: skipped this Raft log file: files between it and the newest are missing, "
                "which is normal after log recycling"
            )
            for path in self._files.ignored
        ]
        if self._copy_to is not None:
            try:
                self._copy, blocks = copy_entries(tables, blocks, self._copy_to)
            except CorruptionError:
                if any(map(self._files.is_recycled, self.files)):
                    return None
                raise
            self._files.close()
        return RaftEngineLog(self._folders[0], tables, blocks, notes, applied, replay.cleaned)


class _KeptScan(Struct, frozen=True):
    """The state of a finished `_AppendScan`."""

    keep_from: dict[int, int]
    read: dict[int, tuple[int, int, int]]
    items: list[tuple[bytes, bytes]]


class _AppendScan:
    """A scan of the append queue that can continue in a later snapshot of the files."""

    def __init__(self) -> None:
        self._keep_from: Mapping[int, int] = {}
        self.restart()

    def narrow(self, keep_from: Mapping[int, int]) -> None:
        """Keep only the Raft entries from `keep_from[region_id]` on, for each listed Region."""
        self._keep_from = keep_from
        self.summary.narrow(keep_from)

    def restart(self) -> None:
        """Discard the results, so that the scan starts again from the first file."""
        self.summary = AppendSummary(self._keep_from)
        # By file number, in order: the file's slot, its signature, and the offset that was reached.
        self._read: dict[int, tuple[int, int, int]] = {}

    def kept(self) -> _KeptScan:
        """Return the results, for `take_over`."""
        return _KeptScan(dict(self._keep_from), self._read, self.summary.packed())

    def take_over(self, kept: _KeptScan) -> None:
        """Replace the results with those of an earlier scan of the same files."""
        self._keep_from, self._read = kept.keep_from, kept.read
        self.summary = AppendSummary(kept.keep_from)
        self.summary.add_packed(kept.items)

    def unread(self, files: Sequence[LogFile]) -> list[LogFile]:
        """Return the Raft Engine `files` that have not been scanned to their end.

        Also discard the scan results of older files, which TiKV has purged.
        """
        oldest = self._read.get(files[0].id.number)
        if oldest is None:
            self.restart()
        else:
            self.summary.forget_before(pack_place(oldest[0], 0))
        last = max(self._read, default=-1)
        return [
            file
            for file in files
            if file.id.number > last or (file.id.number == last and self._read[last][2] < file.size)
        ]

    def read(self, file: LogFile, walk: Walk) -> None:
        """Scan the unread log batches of `file` with `walk`, and add them to `summary`."""
        slot, _, start = self._read.get(
            file.id.number, (_FIRST_APPEND_SLOT + len(self._read), 0, 0)
        )
        for rows in walk.rows(pack_place(slot, 0), start):
            self.summary.add(rows)
        self._read[file.id.number] = slot, walk.signature, walk.end

    def files(self, files: Sequence[LogFile]) -> dict[int, tuple[LogFile, int]]:
        """Return (file, checksum signature) for the scanned Raft Engine `files`, by slot.

        A slot is the number that stands for the file in a log batch's location (`pack_place`).
        """
        found = ((file, self._read[file.id.number]) for file in files)
        return {slot: (file, signature) for file, (slot, signature, _) in found}


def _replay_rewrite_file(replay: BatchReplay, walk: Walk, file: LogFile, slot: int) -> None:
    for offset, items in walk:
        try:
            replay.rewrite(items, pack_place(slot, offset))
        except UnsupportedLogError as e:
            raise e.at(f"{file.path}: the log batch at offset {offset}") from None
