"""Defines the requests to the subprocess of `apply_process`, which describes their order.

They are apart from it, so that the process that sends them need not load the Raft log readers.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field

from bkctl.raft.raft_log.locate import EnginePlace, RocksPlace
from bkctl.store.datadir.log_cache import LogCache
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.datadir.read_policy import UNRESTRICTED, PolicyReader

if TYPE_CHECKING:
    from bkctl.raft.raft_log.excerpt import Excerpt, LogEnd
    from bkctl.store.encryption.dictionary import AtRestPlace
    from bkctl.store.format.wal_salvage import GapStart


class PinLog(Struct, frozen=True):
    """A request to the Raft log subprocess to snapshot the store's Raft log files.

    - `place`: the location of the Raft log.
    - `folder`: a private directory for temporary files.
    - `is_live`: whether a process has the store open.
    - `point_in_time`: whether corruption at the end of the log ends the log instead of failing.
    - `at_rest`: the location of the encryption keys, if the store is encrypted at rest.
    - `salvages`: whether a log that cannot be opened counts as lost instead of failing.
    - `reads`: the restrictions on reading the store.
    - `is_early`: whether RenewPin will follow.
    - `cache`: where the scan of a stopped store's log is kept for the command's later snapshots.
    """

    place: EnginePlace | RocksPlace
    folder: Path
    is_live: bool
    point_in_time: bool
    at_rest: AtRestPlace | None = None
    salvages: bool = False
    reads: PolicyReader = UNRESTRICTED
    is_early: bool = False
    cache: LogCache | None = None

    @property
    def path(self) -> Path:
        """The Raft log's directory, for messages."""
        return self.place.folders[0] if isinstance(self.place, EnginePlace) else self.place.path


class RenewPin(Struct, frozen=True):
    """A request to update the Raft log snapshot of `pin` to the log's current state."""

    pin: PinLog


class ReadLogAhead(Struct, frozen=True):
    """A request to start reading the log that `pin` names, while the parent copies the WAL."""

    pin: PinLog


class LoseLog(Struct, frozen=True):
    """A request to continue without the Raft log, which is missing from the directory `path`."""

    path: Path
    at_rest: AtRestPlace | None


class TellEnds(Struct, frozen=True):
    """A request for the store's ID, and the end of each Region's log."""


class LendEntries(Struct, frozen=True):
    """A request for the Raft entries that this store has and another store lacks.

    By Region ID, `wanted` says where the other store's log ends. The first such request reads the
    Raft log again, from each Region's index in `keep_from` on, so `keep_from` must also cover the
    later requests.
    """

    pin: PinLog
    keep_from: Mapping[int, int]
    wanted: Mapping[int, LogEnd]


class BorrowEntries(Struct, frozen=True):
    """A request to keep entries of the store `lender` in a temporary file in `folder`."""

    lender: str
    folder: Path
    excerpts: list[Excerpt]


class NoteGap(Struct, frozen=True):
    """A request to prepare for filling a gap in the WAL, which must not have been replayed yet.

    `folder` is the directory of the store snapshot, and `source` is the store's own directory.
    """

    folder: Path
    source: Path
    start: GapStart


class RecallGap(Struct, frozen=True):
    """A request that replaces NoteGap if an earlier snapshot has filled the gap in the WAL.

    `note` is that snapshot's reply to SettleGap.
    """

    note: bytes


class SettleGap(Struct, frozen=True):
    """A request to flush the writes that have filled a gap in the WAL, and to reply with a note."""


class ReadRecords(Struct, frozen=True):
    """A request to replay the WAL and report the store's replicas, without its Raft log."""

    read: ReadLog
    at_rest: AtRestPlace | None


class TellDamage(Struct, frozen=True):
    """A request to report the store's remaining damage to the parent process.

    The reply describes any corruption of the Raft log, and lists the key ranges that may still lack
    writes because the WAL is corrupt.
    """


class ReadLog(Struct, frozen=True):
    """A request to the Raft log subprocess to open the store snapshot and read the Raft log.

    - `folder`: the directory of the store snapshot.
    - `source`: the store's own directory, for messages.
    - `imports`: the store's directory of SST files to ingest.
    - `reports_replicas`: whether to reply with the store's identity and the status of each replica.
    - `salvages`: whether to use what is valid of a damaged Raft log, and to rebuild the store's
      identity record (StoreIdent) if it was lost.
    - `store_id`: the store ID for the rebuilt record, or None to infer it from the Regions.
    - `borrows`: whether entries of other stores will be joined to the log.
    """

    folder: Path
    source: Path
    imports: Path
    reports_replicas: bool
    salvages: bool = False
    store_id: int | None = None
    borrows: bool = False


class NeedsLog(Struct, frozen=True):
    """A request to open the store snapshot, and tell whether it ever applied a Raft entry."""

    read: ReadLog


class ApplyLog(Struct, frozen=True):
    """A request to the Raft log subprocess to apply log entries to the store snapshot.

    - `mode`: how far to apply each Region's log by default.
    - `decided`: the Regions whose logs are applied to the end, because this store's replica was
      selected for the backup. It maps each Region ID to the Region's conf_ver at that selection.
      If a log entry raises conf_ver further, the voters may have changed, and `mode` applies again.
    """

    mode: RaftLogMode
    decided: Mapping[int, int] = field(default_factory=dict)


class Finish(Struct, frozen=True):
    """A request to the Raft log subprocess to flush applied entries and close the snapshot."""
