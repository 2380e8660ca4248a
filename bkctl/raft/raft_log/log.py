"""Defines the interface common to both Raft log engines, and parses the command in an entry.

Indexes are Raft's: a Region's entries are numbered consecutively from 1. Ranges are half-open.
Source: TiKV's components/raft_log_engine, components/keys.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from enum import Enum
from pathlib import Path
from typing import Protocol

from bkctl.codec.proto import eraftpb_pb2, raft_cmdpb_pb2, raft_serverpb_pb2
from bkctl.codec.proto.strict import parse
from bkctl.errors import CorruptionError
from bkctl.raft.raft_log.unsupported import UnsupportedLogError, unknown_number

Command = raft_cmdpb_pb2.RaftCmdRequest

_SIMPLE_WRITE = 0  # the first byte of the compact write format of partitioned-raft-kv stores


class StoreKey(Enum):
    """The keys under which a Raft log stores records about the store as a whole.

    Each value is a pair: the key in Raft Engine, and the key in RocksDB.
    """

    IDENT = (b"\x01", b"\x01\x01")
    RECOVER_STATE = (b"\x05", b"\x01\x03")


class RaftLog(ABC):
    """An open snapshot of a Raft log, unaffected by later writes of the store. Not thread-safe.

    Entries after the last index in a Region's RaftLocalState are ignored: they were superseded, but
    may still be on disk. Methods raise CorruptionError, with the file and offset, for corrupt data,
    and SourceError for unreadable files.

    `path` is the store's own Raft log directory, for messages. `notes` has one line for each
    skipped file.
    """

    path: Path
    notes: tuple[str, ...] = ()

    @abstractmethod
    def region_ids(self) -> list[int]:
        """Return the sorted IDs of the Regions that have any data in the log."""

    @abstractmethod
    def raft_local_state(self, region_id: int) -> raft_serverpb_pb2.RaftLocalState | None:
        """Return a Region's Raft hard state and last index, or None if there is no record."""

    @abstractmethod
    def store_value(self, key: StoreKey) -> bytes | None:
        """Return a store-wide record of the Raft log, such as StoreIdent, or None if absent."""

    @abstractmethod
    def _stored(self, region_id: int) -> tuple[int, int] | None:
        """Return the first and last Raft index that the log stores for a Region, or None if empty.

        The range includes entries that were superseded but are still on disk.
        """

    @abstractmethod
    def _entries(self, region_id: int, low: int, high: int) -> Iterator[eraftpb_pb2.Entry]:
        """Yield the entries in `[low, high)`, a non-empty range that the log holds."""

    def is_compacted(self, region_id: int, index: int) -> bool:
        """Return whether TiKV has discarded an entry that this log has kept for a rescue."""
        return False

    def is_removed(self, region_id: int) -> bool:
        """Return whether the log records that TiKV has destroyed the Region's replica."""
        return False

    def first_index(self, region_id: int) -> int | None:
        """Return the index of a Region's first entry, or None if it has no entries."""
        held = self._held(region_id)
        return held.start if held else None

    def last_index(self, region_id: int) -> int | None:
        """Return the index of a Region's last entry, or None if it has no entries."""
        held = self._held(region_id)
        return held[-1] if held else None

    def term_of(self, region_id: int, index: int) -> int | None:
        """Return the term of an entry, or None if the log does not hold the entry."""
        if index not in self._held(region_id):
            return None
        return next(self._entries(region_id, index, index + 1)).term

    def entries(self, region_id: int, low: int, high: int) -> Iterator[eraftpb_pb2.Entry]:
        """Return an iterator over a Region's entries in `[low, high)`, loading one batch at a time.

        Raise CorruptionError immediately if any of them is missing.
        """
        if low >= high:
            return iter(())
        held = self._held(region_id)
        if low not in held or high - 1 not in held:
            available_entries = (
                f"{held.start} to {held[-1]}" if held else "no entries of this Region"
            )
            raise CorruptionError(
                f"{self.path}: Region {region_id}: entries {low} to {high - 1} are needed, but "
                f"the Raft log holds {available_entries}"
            )
        return self._entries(region_id, low, high)

    def _held(self, region_id: int) -> range:
        """Return the Raft indexes of a Region's entries in the log, without superseded entries."""
        stored = self._stored(region_id)
        if stored is None:
            return range(0)
        first, last = stored
        state = self.raft_local_state(region_id)
        return range(first, (last if state is None else min(last, state.last_index)) + 1)


class PinnedRaftLog(Protocol):
    """A context manager that holds a Raft log's files open for later reading."""

    def __enter__(self) -> PinnedRaftLog: ...

    def __exit__(self, *error: object) -> None: ...

    def close(self) -> None:
        """Close the files and the log that was read from them; may be called twice."""

    def renew(self) -> None:
        """Update the snapshot to the Raft log's current state, which takes milliseconds."""

    def read_ahead(self) -> None:
        """Optionally start reading the files that a running TiKV will overwrite first."""

    def read(
        self, keep_from: Mapping[int, int], applied_terms: Mapping[int, int] | None = None
    ) -> RaftLog:
        """Read the open files and return the Raft log. Call this only once.

        The returned log is usable until this object is closed.

        `keep_from` maps a Region ID to the first Raft index that is needed. Earlier entries may be
        dropped. Needed entries are kept even if a running store has compacted them since the KV
        store snapshot. For other Regions, all uncompacted entries are kept.

        For a Region in `applied_terms`, the first needed entry is already applied, so that only
        `term_of` is asked for it. The value is that term if the KV store records it, or else 0.

        Raise CorruptionError for corrupt data, SourceError if the files are unreadable or change
        too fast, and StorageError if temporary files cannot be written.
        """


def parse_state(value: bytes, region_id: int, path: Path) -> raft_serverpb_pb2.RaftLocalState:
    """Parse a RaftLocalState, or raise a CorruptionError that names the Region and `path`."""
    try:
        return parse(raft_serverpb_pb2.RaftLocalState, value)
    except CorruptionError as e:
        raise CorruptionError(
            f"{path}: Region {region_id}: the Raft state is corrupt: {e}"
        ) from None


def parse_entry(data: bytes, region_id: int, index: int, where: str) -> eraftpb_pb2.Entry:
    """Parse a stored Raft log entry, and check that it has the expected `index`.

    Raise CorruptionError if it is invalid. The error message starts with the location `where`.
    """
    try:
        entry = parse(eraftpb_pb2.Entry, data)
        if entry.index != index:
            raise CorruptionError(
                f"the Raft log is inconsistent: the stored entry has index {entry.index} "
                f"instead of {index}"
            )
    except CorruptionError as e:
        raise CorruptionError(
            f"{where}: entry {index} of Region {region_id} is corrupt: {e}"
        ) from None
    return entry


def parse_command(entry: eraftpb_pb2.Entry) -> Command | None:
    """Return the command in a Raft entry, or None if it is empty.

    Raise CorruptionError if it is invalid, and UnsupportedLogError if its format is unknown.
    """
    command = _parse_command(entry)
    if command is not None and command.HasField("custom_request"):
        raise UnsupportedLogError(
            "the write format `custom_request` is not supported (bkctl supports `requests`)"
        )
    return command


def _parse_command(entry: eraftpb_pb2.Entry) -> Command | None:
    data = entry.data
    if entry.entry_type == eraftpb_pb2.EntryConfChange:
        data = parse(eraftpb_pb2.ConfChange, data).context
    elif entry.entry_type == eraftpb_pb2.EntryConfChangeV2:
        data = parse(eraftpb_pb2.ConfChangeV2, data).context
    elif entry.entry_type != eraftpb_pb2.EntryNormal:
        raise unknown_number("Raft entry type", entry.entry_type, "0 to 2")
    elif not data:
        return None
    elif data[0] == _SIMPLE_WRITE:
        raise CorruptionError(
            "the Raft log entry uses the write format of partitioned-raft-kv, which is not "
            "supported",
            remedy="back up this cluster with br",
        )
    return parse(Command, data)
