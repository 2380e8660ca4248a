"""Split a backup into the key ranges to compare with a store, each with its backup files."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import pairwise

from msgspec import Struct

from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.format.lock import DecidedLock
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.store.datadir.store_ident import API_V1, has_plain_keys
from bkctl.verify.against.causes import DifferenceCause
from bkctl.verify.files.file import DEFAULT


class Layer(Struct, frozen=True):
    """The SST files that one backup of a chain has for a key range.

    `backup` is the backup's name. Files of the same column family do not overlap.
    """

    backup: str
    files: tuple[BackupFile, ...]


class UncertainCommits(Struct, frozen=True):
    """Keys that were backed up from a replica that may not have matched the rest of its Region.

    The doubt applies to commits in `(start_ts, end_ts]`, and `cause` gives its reason:

    - `MINORITY`: the Region had no Raft quorum, so the backup may lack commits.
    - `UNCOMMITTED`: uncommitted Raft log entries were applied, so it may have extra commits.
    """

    cause: DifferenceCause
    keys: KeySet
    start_ts: int
    end_ts: int

    def is_of(self, cause: DifferenceCause, raw_key: bytes, commit_ts: int) -> bool:
        """Return whether `cause` can explain a wrong version of `raw_key` at `commit_ts`.

        That requires `cause` to equal `self.cause`, the key to be in `self.keys`, and the timestamp
        to be in `(start_ts, end_ts]`.
        """
        return (
            cause is self.cause
            and self.start_ts < commit_ts <= self.end_ts
            and raw_key in self.keys
        )


class ChainPart(Struct, frozen=True):
    """The files of a backup chain that cover one key range, for comparison with a store.

    `layers` has the files of each backup, oldest backup first. The other fields help to explain the
    differences that the comparison finds:

    - `newest`: the name of the newest backup.
    - `since`: the start timestamp of the newest backup for this key range.
    - `doubts`: key and time ranges in which a backup may have missing or extra commits.
    - `may_be_collected`: the GC safe point may have passed the newest backup's end timestamp.
    - `seen_at`: when the store was read, in Unix seconds.
    - `is_collected`: the GC safe point is known to have passed that timestamp.
    """

    layers: tuple[Layer, ...]
    newest: str
    since: int
    doubts: tuple[UncertainCommits, ...]
    may_be_collected: bool
    seen_at: int
    is_collected: bool = False


class ComparedRange(Struct, frozen=True):
    """A range of raw user keys to compare with a store, and the backup files that cover it.

    The range is `[start_key, end_key)`. If `chain` is set, the backup is compared together with its
    base backups, and `files` includes their files.
    """

    start_key: bytes
    end_key: bytes
    files: tuple[BackupFile, ...]
    chain: ChainPart | None = None

    @property
    def keys(self) -> KeyRange:
        """The range of raw user keys to compare."""
        return KeyRange(self.start_key, self.end_key)


class SnapshotSpec(Struct, frozen=True):
    """Specifies which data of a store is compared with a backup.

    - `start_ts`, `end_ts`: the backup's time range.
    - `family`, `api_version`: for RawKV data, the column family and the encoding.
    - `decided`: the transaction locks that the backup resolved; the comparison assumes the
      same outcomes.
    """

    start_ts: int
    end_ts: int
    is_raw: bool
    family: str = DEFAULT
    api_version: int = API_V1
    decided: tuple[DecidedLock, ...] = ()

    @property
    def has_plain_keys(self) -> bool:
        """Whether this is RawKV data before API V2, whose keys have no encoding or timestamp."""
        return has_plain_keys(self.is_raw, self.api_version)

    @property
    def suffix(self) -> int:
        """The length of the timestamp at the end of each stored key."""
        return 0 if self.has_plain_keys else TS_SIZE

    @property
    def has_versions(self) -> bool:
        """Whether this is RawKV data in API V2, which keeps timestamped versions of each key."""
        return self.is_raw and not self.has_plain_keys


def split_into_segments(
    planned: Sequence[KeyRange], files: Sequence[BackupFile], families: Sequence[str]
) -> list[ComparedRange]:
    """Return the key ranges in which to compare a backup with a store, in key order.

    `planned` are the ranges of raw user keys that the backup is expected to cover. They and the
    ranges of the backup's `files` are split at all of their boundaries, so that each resulting
    range has at most one file per column family. Keys that are neither planned nor in a file are
    omitted.
    """
    spans = [*planned, *(file.keys for file in files if file.cf in families)]
    starts = {keys.start_key for keys in spans}
    cuts = sorted(starts | {keys.end_key for keys in spans if keys.end_key})
    wanted = KeySet.of(spans)
    by_family = [
        sorted((file for file in files if file.cf == family), key=lambda file: file.start_key)
        for family in families
    ]
    segments: list[ComparedRange] = []
    for start, end in pairwise([*cuts, b""]):
        if start in starts or start in wanted:
            covering = (_covering(ordered, start) for ordered in by_family)
            segments.append(ComparedRange(start, end, tuple(file for file in covering if file)))
    return segments


def _covering(ordered: Sequence[BackupFile], raw_key: bytes) -> BackupFile | None:
    at = bisect_right(ordered, raw_key, key=lambda file: file.start_key) - 1
    if at < 0:
        return None
    end_key = ordered[at].keys.end_key
    return None if end_key and end_key <= raw_key else ordered[at]
