"""What all raft logs answer, wherever TiKV keeps them, and what an entry commands.

Indexes are raft's: entries of a region are numbered from 1 on, without a gap; ranges are half open.
Source: TiKV's components/raft_log_engine, components/keys.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from enum import Enum
from pathlib import Path
from typing import Protocol

from google.protobuf.message import DecodeError

from bkctl.codec.proto import eraftpb_pb2, raft_cmdpb_pb2, raft_serverpb_pb2
from bkctl.codec.proto.strict import parse
from bkctl.errors import CorruptionError

Command = raft_cmdpb_pb2.RaftCmdRequest

_SIMPLE_WRITE = 0  # how the compact form of writes begins that partitioned stores use


class StoreKey(Enum):
    """What a raft log knows of the store itself: (key in raft-engine, key in RocksDB)."""

    IDENT = (b"\x01", b"\x01\x01")
    RECOVER_STATE = (b"\x05", b"\x01\x03")


class RaftLog(ABC):
    """An open raft log. It stays as it was when it was pinned, whatever the store does.

    Entries behind the last index of a region's RaftLocalState do not count: they were replaced by
    fewer, and may still lie about. Methods raise CorruptionError for damage, naming file and place,
    SourceError for what cannot be read. Not for use by two threads at a time.

    `path` is the store's own directory of the log, for messages; `notes` say, a line each, which
    files were left out.
    """

    path: Path
    notes: tuple[str, ...] = ()

    @abstractmethod
    def region_ids(self) -> list[int]:
        """The regions that it has anything of, in order."""

    @abstractmethod
    def raft_local_state(self, region_id: int) -> raft_serverpb_pb2.RaftLocalState | None:
        """What a region's peer has promised, and its last index; None if there is no record."""

    @abstractmethod
    def store_value(self, key: StoreKey) -> bytes | None:
        """A record of the store's own; None if there is none."""

    @abstractmethod
    def _stored(self, region_id: int) -> tuple[int, int] | None:
        """(first, last) of a region's entries, those too that do not count; None without any."""

    @abstractmethod
    def _entries(self, region_id: int, low: int, high: int) -> Iterator[eraftpb_pb2.Entry]:
        """The entries `[low, high)`, one at least, which are held."""

    def first_index(self, region_id: int) -> int | None:
        """The first entry it holds of a region; None if it holds none."""
        held = self._held(region_id)
        return held.start if held else None

    def last_index(self, region_id: int) -> int | None:
        """The last entry it holds of a region; None if it holds none."""
        held = self._held(region_id)
        return held[-1] if held else None

    def term_of(self, region_id: int, index: int) -> int | None:
        """The term of an entry; None if it does not hold it."""
        if index not in self._held(region_id):
            return None
        return next(self._entries(region_id, index, index + 1)).term

    def entries(self, region_id: int, low: int, high: int) -> Iterator[eraftpb_pb2.Entry]:
        """The entries `[low, high)` of a region, in order, a batch in memory at a time.

        Raises CorruptionError at once if it does not hold them all.
        """
        if low >= high:
            return iter(())
        held = self._held(region_id)
        if low not in held or high - 1 not in held:
            what = f"{held.start} to {held[-1]}" if held else "none of it"
            raise CorruptionError(
                f"{self.path}: region {region_id}: entries {low} to {high - 1} are wanted of the "
                f"raft log, which holds {what}"
            )
        return self._entries(region_id, low, high)

    def _held(self, region_id: int) -> range:
        """The indexes of the entries that count."""
        stored = self._stored(region_id)
        if stored is None:
            return range(0)
        first, last = stored
        state = self.raft_local_state(region_id)
        return range(first, (last if state is None else min(last, state.last_index)) + 1)


class PinnedRaftLog(Protocol):
    """A context manager: a raft log whose files are held, to be read later."""

    def __enter__(self) -> PinnedRaftLog: ...

    def __exit__(self, *error: object) -> None: ...

    def close(self) -> None:
        """Let the files go, and the log that was read of them; may be called twice."""

    def read(self, keep_from: Mapping[int, int]) -> RaftLog:
        """Read it through; once only. The log stays open as long as this.

        Of the regions in `keep_from`, entries from the index given on are kept, and earlier ones
        need not be; of a running store's even if the log says that they were compacted since (the
        kv store was pinned before). Of others all are kept that are not compacted.

        Raises CorruptionError for damage, SourceError for what cannot be read or changes too fast,
        StorageError where temporary files cannot be written.
        """


def parse_state(value: bytes, region_id: int, path: Path) -> raft_serverpb_pb2.RaftLocalState:
    """Read a RaftLocalState; CorruptionError names region and `path` for anything else."""
    try:
        return parse(raft_serverpb_pb2.RaftLocalState, value)
    except CorruptionError as e:
        raise CorruptionError(
            f"{path}: region {region_id}: its raft state is damaged: {e}"
        ) from None


def parse_entry(data: bytes, region_id: int, index: int, where: str) -> eraftpb_pb2.Entry:
    """Read the entry that is to have `index`; CorruptionError names region and `where`."""
    try:
        entry = parse(eraftpb_pb2.Entry, data)
        if entry.index != index:
            raise CorruptionError(f"it has index {entry.index}")
    except CorruptionError as e:
        raise CorruptionError(
            f"{where}: entry {index} of region {region_id} is damaged: {e}"
        ) from None
    return entry


def command_of(entry: eraftpb_pb2.Entry) -> Command | None:
    """The command of an entry; None for one without. CorruptionError for what is none."""
    data = entry.data
    if entry.entry_type == eraftpb_pb2.EntryConfChange:
        data = parse(eraftpb_pb2.ConfChange, data).context
    elif entry.entry_type == eraftpb_pb2.EntryConfChangeV2:
        data = parse(eraftpb_pb2.ConfChangeV2, data).context
    elif not data:
        return None
    elif data[0] == _SIMPLE_WRITE:
        raise CorruptionError("it is of a partitioned store, whose form is not known")
    else:
        try:
            # Most have no field that is not known: that is seen at a sixth of the price.
            command = Command.FromString(data)
            size = command.ByteSize()
            command.DiscardUnknownFields()
            if command.ByteSize() == size:
                return command
        except DecodeError:
            pass
    return parse(Command, data)
