"""Reads a Raft log from Raft Engine's files: snapshots them, scans them once, then serves entries.

The scan keeps no entries in memory, only an index of the batches that hold the needed ones
(`region_index`).
"""

from __future__ import annotations

import os
import tempfile
from array import array
from collections import OrderedDict
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np

from bkctl.cluster.raft_log.batch import (
    CHECKSUM_SIZE,
    HEADER,
    BatchHeader,
    BatchSpan,
    Item,
    check_sums,
    plain_entries,
    read_header,
    read_items,
    read_spans,
)
from bkctl.cluster.raft_log.batch_replay import Replay
from bkctl.cluster.raft_log.directory import LogFiles
from bkctl.cluster.raft_log.file_scan import Walk
from bkctl.cluster.raft_log.log import RaftLog, StoreKey, parse_entry, parse_state
from bkctl.cluster.raft_log.log_file import FileId, LogFile, OpenFile, PlainFile, Queue
from bkctl.cluster.raft_log.region_index import RegionTable, pack_place, split_place
from bkctl.cluster.raft_log.unsupported import UnsupportedLogError
from bkctl.codec.proto import eraftpb_pb2, raft_serverpb_pb2
from bkctl.errors import CorruptionError, SourceError
from bkctl.process.folders import temp_file_errors

_ATTEMPTS = 20
_STORE = 0
_CACHE_BYTES = 16 << 20
_ITEM_BYTES = 300


class RaftEngineLog(RaftLog):
    """A Raft log in Raft Engine's format, with an in-memory index of each Region's entries.

    The entries are read from the files on demand, so the log is usable only until the file snapshot
    that it came from (PinnedRaftEngine) is closed.
    """

    def __init__(
        self, path: Path, tables: dict[int, RegionTable], blocks: BatchBlocks, notes: Sequence[str]
    ) -> None:
        """Create a readable Raft log from the result of scanning Raft Engine's files.

        - `path`: the store's own Raft log directory, for messages.
        - `tables`: by Region ID, the index of the log batches that hold the Region's entries.
        - `blocks`: the reader of those log batches.
        - `notes`: one message for each file that was skipped.
        """
        self.path, self.notes = path, tuple(notes)
        self._tables, self._blocks = tables, blocks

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

    def _stored(self, region_id: int) -> tuple[int, int] | None:
        table = self._tables.get(region_id)
        return None if table is None else (table.first, table.end - 1)

    def _entries(self, region_id: int, low: int, high: int) -> Iterator[eraftpb_pb2.Entry]:
        for start, stop, place in self._tables[region_id].runs(low, high):
            block, batch_location = self._blocks.block(place), self._blocks.where(place)
            for index in range(start, stop):
                try:
                    data = block.entry(region_id, index)
                except CorruptionError as e:
                    raise CorruptionError(
                        f"{batch_location} is invalid: {e}; the Raft log is corrupt"
                    ) from None
                if data is None:
                    raise CorruptionError(
                        f"{batch_location}: Raft log entry {index} of Region {region_id} is missing"
                    )
                yield parse_entry(data, region_id, index, batch_location)


class PinnedRaftEngine:
    """A context manager that holds a snapshot of Raft Engine's files for later reading."""

    def __init__(
        self,
        folders: Sequence[Path],
        *,
        copy_to: Path | None = None,
        point_in_time: bool = False,
        open_file: OpenFile = PlainFile,
    ) -> None:
        """Open the files of a Raft Engine log, so that they can be read later.

        `folders` are the log's directory and its spill directory, if any. If the store is running,
        the needed log batches are copied to the directory `copy_to`. With `point_in_time`,
        corruption in the newest file is treated as the end of the log.

        Raise SourceError if the files are unreadable, and CorruptionError if there are none.
        """
        self._folders, self._open_file = folders, open_file
        self._copy_to, self._point_in_time = copy_to, point_in_time
        self._copy: LogFile | None = None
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

    def read(self, keep_from: Mapping[int, int], *, rescues: bool = False) -> RaftEngineLog:
        """Scan all Raft Engine files, and return the Raft log that they contain.

        `keep_from` maps a Region ID to the first Raft index that is needed. Earlier entries may be
        dropped. If a running store overwrites a file during the scan, the scan restarts with the
        current files, so the log reflects a later time. Raise SourceError if that keeps happening.

        With `rescues`, compacted entries that are needed and still on disk are kept, including all
        entries of the Regions that are not in `keep_from`.
        """
        for _ in range(_ATTEMPTS):
            log = self._try_read(keep_from, rescues=rescues)
            if log is not None:
                return log
            self._files.close()
            self._pin()
        raise SourceError(
            f"{self._folders[0]}: the store overwrote its Raft log {_ATTEMPTS} times while bkctl "
            "read it; try again when the store is less busy"
        )

    def _pin(self) -> None:
        self._files = LogFiles(self._folders, self._open_file)
        self._until: dict[FileId, int] = {}
        try:
            for file in filter(self._files.is_newest, self._files.files):
                self._until[file.id] = Walk(
                    file, is_newest=True, point_in_time=True
                ).written_until()
        except BaseException:
            self._files.close()
            raise

    def _try_read(self, keep_from: Mapping[int, int], *, rescues: bool) -> RaftEngineLog | None:
        """Scan the files and return the log, or None if a file was overwritten
        before it was read.
        """
        # A running store may have compacted entries that the KV store snapshot still needs. For a
        # stopped store, TiKV treats compacted entries as lost, even if they are still on disk.
        replay = Replay(
            keep_from,
            keeps_compacted=rescues or self._copy_to is not None,
            keep_others=0 if rescues else None,
        )
        files: list[tuple[LogFile, int]] = []
        for slot, file in enumerate(self._files.files):
            walk = Walk(
                file,
                is_newest=file.id in self._until,
                until=self._until.get(file.id),
                point_in_time=self._point_in_time,
            )
            try:
                _replay_file(replay, walk, file, slot)
            except CorruptionError:
                if self._files.is_recycled(file):
                    return None
                raise
            if walk.torn_at is not None and self._files.is_recycled(file):
                return None
            files.append((file, walk.signature))
        tables = replay.finish()
        blocks = BatchBlocks(files)
        notes = [
            (
                f"{path}: skipped this Raft log file: files between it and the newest are missing, "
                "which is normal after log recycling"
            )
            for path in self._files.ignored
        ]
        if self._copy_to is not None:
            try:
                self._copy = copy_batches(tables.values(), blocks, self._copy_to)
            except CorruptionError:
                if any(map(self._files.is_recycled, self._files.files)):
                    return None
                raise
            blocks = BatchBlocks([(self._copy, UNSIGNED)])
            self._files.close()
        return RaftEngineLog(self._folders[0], tables, blocks, notes)


def _replay_file(replay: Replay, walk: Walk, file: LogFile, slot: int) -> None:
    take = replay.append if file.id.queue is Queue.APPEND else replay.rewrite
    for offset, items in walk:
        try:
            take(items, pack_place(slot, offset))
        except UnsupportedLogError as e:
            raise e.at(f"{file.path}: the log batch at offset {offset}") from None
        except CorruptionError as e:
            raise CorruptionError(
                f"{file.path}: the log batch at offset {offset}: {e}; the Raft log cannot be read"
            ) from None


# A running store recycles its files, which destroys their content. The batches with needed entries
# are therefore copied when the log is opened; there are few, as applied entries are not kept. The
# copies are identical, except that the signature is removed from the items' checksums.

_SLOT = 0
_ID = FileId(Queue.APPEND, 0)
UNSIGNED = 0


def copy_batches(tables: Collection[RegionTable], blocks: BatchBlocks, folder: Path) -> LogFile:
    """Copy the needed Raft log batches to a temporary file in `folder`, and return that file, open.

    This protects the batches from a running store, which overwrites old Raft Engine files. `tables`
    are the per-Region indexes that refer to the needed batches, and `blocks` reads the originals.
    The indexes are updated to point into the copy, whose checksums include no per-file signature.
    The file disappears when it is closed.

    Raise StorageError if the file cannot be written, and CorruptionError if a batch is no longer
    valid.
    """
    none = np.zeros(0, np.uint64)
    old = np.unique(np.concatenate([none, *(np.array(table.places) for table in tables)]))
    new = np.zeros(len(old), np.uint64)
    with temp_file_errors(folder):
        descriptor, name = tempfile.mkstemp(prefix="raft-", dir=folder)
        with open(descriptor, "wb") as copy:
            reader = PlainFile(Path(name))
            os.unlink(name)
            try:
                for number, place in enumerate(old.tolist()):
                    new[number] = pack_place(_SLOT, copy.tell())
                    stored, signature = blocks.stored(place)[0], blocks.signature(place)
                    signed = int.from_bytes(stored[-CHECKSUM_SIZE:], "little")
                    copy.write(stored[:-CHECKSUM_SIZE])
                    copy.write((signed ^ signature).to_bytes(CHECKSUM_SIZE, "little"))
                size = copy.tell()
            except BaseException:
                reader.close()
                raise
    for table in tables:
        moved = new[np.searchsorted(old, np.array(table.places))]
        table.places = array("Q", moved.tobytes())
    return LogFile(_ID, folder / "copy of the raft log", reader, size)


class Block:
    """One decompressed Raft Engine log batch, from which individual Raft entries can be read."""

    def __init__(self, plain: bytes, items: list[Item]) -> None:
        self._plain, self._items = plain, items
        self._spans: dict[int, list[BatchSpan]] = {}
        # An upper estimate of the memory used, in bytes.
        self.size = len(plain) + _ITEM_BYTES * len(items) + sum(len(i.value) for i in items) * 8

    def entry(self, region_id: int, index: int) -> bytes | None:
        """Return the bytes of a Region's Raft entry, or None if this log batch does not hold it.

        Raise CorruptionError if the batch's entry offsets are invalid.
        """
        spans = self._spans.get(region_id)
        if spans is None:
            spans = read_spans(self._items, region_id, len(self._plain))
            self._spans[region_id] = spans
        for first, bounds in reversed(spans):
            place = index - first
            if 0 <= place < len(bounds) - 1:
                return self._plain[bounds[place] : bounds[place + 1]]
        return None


class BatchBlocks:
    """Reads and caches the log batches of a list of Raft Engine files.

    A batch is addressed by its `place`, an integer that packs its file's list index and its byte
    offset.
    """

    def __init__(self, files: Sequence[tuple[LogFile, int]]) -> None:
        """Prepare to read log batches from a list of Raft Engine files.

        Each element of `files` is a file and its signature, the value that Raft Engine XORs into
        the file's checksums.
        """
        self._files = files
        self._cache: OrderedDict[int, Block] = OrderedDict()
        self._cached = 0

    def where(self, place: int) -> str:
        """Return the file path and offset of a log batch as text for an error message.

        `place` is the batch's location, packed into one integer by `pack_place`.
        """
        slot, offset = split_place(place)
        return f"{self._files[slot][0].path}: the log batch at offset {offset}"

    def signature(self, place: int) -> int:
        """Return the per-file value that Raft Engine XORed into the checksum of a log batch.

        `place` is the batch's file and offset, packed into one integer by `pack_place`.
        """
        return self._files[split_place(place)[0]][1]

    def block(self, place: int) -> Block:
        """Read and decompress one Raft Engine log batch, or return it from the cache.

        `place` is the batch's file and offset, packed into one integer by `pack_place`. Raise
        CorruptionError if the batch has become corrupt since the log was opened.
        """
        cached = self._cache.get(place)
        if cached is not None:
            self._cache.move_to_end(place)
            return cached
        stored, header = self.stored(place)
        try:
            items = read_items(stored[header.items_at : -CHECKSUM_SIZE])
            block = Block(plain_entries(memoryview(stored), header), items)
        except CorruptionError as e:
            raise CorruptionError(
                f"{self.where(place)} is invalid: {e}; the Raft log is corrupt"
            ) from None
        self._cache[place] = block
        self._cached += block.size
        while self._cached > _CACHE_BYTES and len(self._cache) > 1:
            self._cached -= self._cache.popitem(last=False)[1].size
        return block

    def stored(self, place: int) -> tuple[bytes, BatchHeader]:
        """Read and verify one Raft Engine log batch, and return its stored bytes and parsed header.

        Raise CorruptionError if the batch is corrupt.
        """
        slot, offset = split_place(place)
        file, signature = self._files[slot]
        try:
            header = read_header(file.read_at(offset, HEADER.size))
            if header.size > file.size - offset:
                raise CorruptionError("the Raft log batch is truncated")
            data = file.read_at(offset, header.size)
            check_sums(memoryview(data), header, signature)
        except CorruptionError as e:
            raise CorruptionError(
                f"{self.where(place)} is corrupt: {e}, although it was valid when the Raft log "
                "was opened"
            ) from None
        return data, header
