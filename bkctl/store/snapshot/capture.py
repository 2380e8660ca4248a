"""Open a consistent set of the files of a store that may be running.

    db/ and db/titandb/
      CURRENT                   names the MANIFEST
      MANIFEST-000005           names the files
      000014.sst 000002.blob    immutable, and deleted only after the MANIFEST has released them
      000021.log                the WAL, of which only the newest file grows

The work is done in rounds. Each applies the new records of Titan's and then of RocksDB's MANIFEST,
opens the files that they add, loads the new entries of `file.dict`, and notes the WAL's length. If
neither MANIFEST has changed by the end of a round, the open files are the store's state at that
moment. The first round can take many seconds. Later ones handle only what has changed meanwhile, so
they take about a millisecond on a store of any size.

Titan adds a blob file to its MANIFEST before RocksDB has a blob index that points to it, and
removes it once none does, so the blob files match the state of the same round.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.errors import CancelledError, CorruptionError, SourceError
from bkctl.process.files.reads import list_names
from bkctl.sst.format.file_reader import Pread
from bkctl.store.datadir.damage import DATA_START
from bkctl.store.datadir.layout import StoreLayout
from bkctl.store.datadir.open_and_link import allow_descriptors, reading
from bkctl.store.format.manifest import LiveFile, ManifestState
from bkctl.store.format.removals import RemovalTracker
from bkctl.store.format.version_edit import NEXT_FILE, decode_edit
from bkctl.store.format.wal_files import HeldLogs, OpenLog, file_numbers, matching_files
from bkctl.store.snapshot.held_files import HeldFiles
from bkctl.store.snapshot.named_manifest import FollowedManifest, NamedManifest
from bkctl.store.snapshot.removed_files import find_removals, refusal
from bkctl.store.titan.manifest import BlobFileMeta, BlobFileSet

if TYPE_CHECKING:
    from bkctl.store.snapshot.manifest_rescue import ManifestRescue

_ROUNDS = 10_000
# How long a running store may take to finish the MANIFEST record that it is writing.
_PAUSES, _PAUSE_SECONDS = 100, 0.01


class _FileSet[File: (LiveFile, BlobFileMeta)]:
    """Keeps `held` equal to the files that a MANIFEST lists.

    `problem` is the error for a listed file that is missing or has the wrong size.
    """

    def __init__(self, held: HeldFiles, describe: Callable[[File], str]) -> None:
        self._held = held
        self._describe: Callable[[File], str] = describe
        self._names: dict[int, str] = {}
        self._unopened: dict[int, File] = {}
        self.problem: CorruptionError | None = None

    @property
    def unopened_count(self) -> int:
        """The number of listed files that are not open yet."""
        return len(self._unopened)

    def note(self, changes: Mapping[int, File | None], *, is_complete: bool) -> None:
        """Apply MANIFEST changes: close the deleted files, and queue the new files for `open`.

        With `is_complete`, `changes` lists all live files, so any other file counts as deleted.

        `changes` has None for a deleted file.
        """
        gone = self._names.keys() - changes.keys() if is_complete else set()
        for number, file in changes.items():
            if file is None:
                gone.add(number)
            elif number not in self._names:
                self._names[number], self._unopened[number] = file.name, file
        for number in gone & self._names.keys():
            self._unopened.pop(number, None)
            self._held.drop(self._names.pop(number))

    def open(self) -> None:
        """Open the files that are not open yet."""
        self.problem = None
        for number, file in list(self._unopened.items()):
            try:
                self._held.add({file.name: (file.size, self._describe(file))})
            except CorruptionError as e:
                self.problem = self.problem or e
            else:
                del self._unopened[number]


def _describe_blob(file: BlobFileMeta) -> str:
    return f"titandb's MANIFEST lists this file ({file.size} bytes)"


class Capture:
    """Opens a store's SST files into `held`, its blob files into `held_blobs`, and its WAL files.

    These attributes are valid after `run`:

    - `manifest`: RocksDB's MANIFEST, and the state that it describes.
    - `logs`: the WAL files that this state needs, oldest first. They stay open until `close`.
    - `listed_ssts`: the numbers of the SST files in the directory, shortly before that state.
    - `removed`: the SST files that a repair tool has removed from a stopped store's MANIFEST. For a
      rescue, the state lists them again.
    """

    def __init__(
        self,
        layout: StoreLayout,
        held: HeldFiles,
        held_blobs: HeldFiles,
        pread: Pread,
        rescue: ManifestRescue | None,
        *,
        point_in_time: bool,
    ) -> None:
        """Prepare to capture a store, whose MANIFESTs are read with `pread`.

        With `point_in_time`, a truncated final record of a MANIFEST is ignored. For a stopped
        store, `rescue` may choose the MANIFEST and the blob files.
        """
        self._layout, self._rescue, self._pread = layout, rescue, pread
        self._ssts = _FileSet(held, self._describe_sst)
        self._blobs = _FileSet(held_blobs, _describe_blob)
        named = partial(NamedManifest, layout.db_dir, layout.at_rest)
        self.manifest = FollowedManifest(
            named if rescue is None else rescue.manifest,
            RemovalTracker,
            pread,
            torn_tail_ok=point_in_time,
        )
        self._titan = FollowedManifest(
            partial(NamedManifest, layout.titan_dir, layout.at_rest),
            BlobFileSet,
            pread,
            torn_tail_ok=point_in_time,
        )
        self._rescued_blobs: tuple[BlobFileMeta, ...] | None = None
        self._logs = HeldLogs(layout.wal_dir, layout.configured_wal_dir)
        self.has_titan = False
        self.logs: tuple[OpenLog, ...] = ()
        self.listed_ssts: list[int] = []
        self.removed: tuple[LiveFile, ...] = ()

    def _describe_sst(self, file: LiveFile) -> str:
        what = "the MANIFEST lists this file"
        if file in self.removed:
            what = "the MANIFEST listed this file until a repair tool removed it"
        return f"{what} ({file.size} bytes, column family {file.family})"

    def run(self, is_cancelled: Callable[[], bool], *, is_live: bool) -> None:
        """Capture the store's current state; may be called again for a newer one.

        Raise CorruptionError if a file is missing, truncated or corrupt, SourceError if the store
        cannot be read, and CancelledError once `is_cancelled` returns true.
        """
        pauses = 0
        for number in range(_ROUNDS):
            if number and is_cancelled():
                raise CancelledError(0)
            self._round(lists=not number, is_live=is_live)
            if self._moved_on():
                continue
            unfinished = self._titan.problem or self.manifest.problem
            if unfinished is not None and is_live and pauses < _PAUSES:
                pauses += 1
                time.sleep(_PAUSE_SECONDS)
            elif problem := unfinished or self._blobs.problem or self._ssts.problem:
                raise problem
            else:
                return
        raise SourceError(
            f"{self._layout.db_dir}: cannot snapshot the store: it changed its files {_ROUNDS:,} "
            "times while bkctl was opening them; try again when it is less busy, or back up a "
            "RocksDB checkpoint of it"
        )

    def _round(self, *, lists: bool, is_live: bool) -> None:
        self._note_blobs()
        is_new = self.manifest.advance()
        versions, db_dir = self.manifest.versions, self._layout.db_dir
        if is_new and not is_live:
            self._note_removals()
        self._ssts.note(versions.take_changes(), is_complete=is_new)
        if is_new:
            count = self._ssts.unopened_count + self._blobs.unopened_count
            allow_descriptors(count, db_dir, "SST and blob files")
        self._blobs.open()
        self._ssts.open()
        next_file = versions.counters.get(NEXT_FILE, 0)
        if lists or is_new:
            # These are listed before the WAL is measured, so that it covers any unfinished flush.
            with reading(db_dir):
                self.listed_ssts = file_numbers(db_dir, "sst")
            highest = max(self.listed_ssts, default=0)
            self._logs.open_listed(versions.min_log_number, next_file, highest)
        self._logs.open_new(versions.min_log_number, next_file)
        if self._layout.at_rest is not None:
            # TiKV adds an entry before it creates the file, and removes it after the file.
            self._layout.at_rest.refresh()
        self.logs = self._logs.measure()

    def _note_removals(self) -> None:
        versions, path = self.manifest.versions, self.manifest.named.path
        removals = find_removals(self._layout, path, versions, self._pread)
        self.removed = tuple(each.file for each in removals)
        if self._rescue is not None:
            versions.undo(removals)
            return
        for file in self.removed:
            # The Region records decide whether other files are needed; this one has metadata.
            if file.smallest_key < DATA_START:
                raise refusal(self._layout.db_dir, file)

    def _note_blobs(self) -> None:
        self.has_titan = self.has_titan or _has_titan_files(self._layout.titan_dir)
        if not self.has_titan:
            return
        if self._rescue is None:
            is_new = self._titan.advance()
            self._blobs.note(self._titan.versions.take_changes(), is_complete=is_new)
        elif self._rescued_blobs is None:
            self._rescued_blobs = self._rescue.blob_files()
            self._blobs.note({file.number: file for file in self._rescued_blobs}, is_complete=True)

    def untracked(self, state: ManifestState) -> list[int]:
        """Return the numbers of the SST files on disk that the MANIFEST `state` does not know."""
        numbers = set(self.listed_ssts) - state.known_numbers - {f.number for f in self.removed}
        first = state.log_history.next_file
        if numbers and first < state.next_file and self._is_continued(first):
            # A reader can still pin files that the previous MANIFEST has deleted.
            return sorted(number for number in numbers if number >= first)
        return sorted(numbers)

    def _is_continued(self, first: int) -> bool:
        """Return whether RocksDB started this MANIFEST because the previous one grew too large.

        `first` is the first file number that this MANIFEST records.

        RocksDB writes an OPTIONS file after the MANIFEST with which it opens a store.
        """
        with reading(self._layout.db_dir):
            names = [path.name for path in matching_files(self._layout.db_dir, "OPTIONS-*")]
        numbers = [int(digits) for name in names if (digits := name.partition("-")[2]).isdecimal()]
        return max(numbers, default=first) < first - 1

    def has_unlogged_changes(self) -> bool:
        """Return whether the store may have changed since `run` other than through its WAL.

        Such changes are ingested or dropped SST files, and new Titan blob files. They matter if the
        WAL is recycled: the copy of a recycled file can include writes from after `run`, which are
        consistent with the captured files only if there was no such change.
        """
        return (
            any(decode_edit(record).moves_files for record in self.manifest.appended())
            or self.manifest.named.is_replaced()
            or self._has_titan_moved_on()
        )

    def _moved_on(self) -> bool:
        return self.manifest.named.moved_on() or self._has_titan_moved_on()

    def _has_titan_moved_on(self) -> bool:
        if not self.has_titan:
            return _has_titan_files(self._layout.titan_dir)
        return self._rescue is None and self._titan.named.moved_on()

    @property
    def wal_dir(self) -> Path:
        """The directory in which the WAL files were looked for."""
        return self._logs.folder

    def blob_files(self) -> tuple[BlobFileMeta, ...]:
        """Return the captured state's blob files; raise CorruptionError if the list is invalid."""
        if self._rescued_blobs is not None or not self.has_titan:
            return self._rescued_blobs or ()
        return self._titan.versions.files(self._titan.named.path)

    def close(self) -> None:
        """Close the MANIFESTs and the WAL files, but not the SST and blob files."""
        self.manifest.close()
        self._titan.close()
        self._logs.close()


def _has_titan_files(folder: Path) -> bool:
    """Return whether titandb has a CURRENT file or any blob file."""
    with reading(folder), contextlib.suppress(FileNotFoundError, NotADirectoryError):
        names = list_names(folder)
        return "CURRENT" in names or any(name.endswith(".blob") for name in names)
    return False
