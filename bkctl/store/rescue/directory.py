"""Compare a MANIFEST with the files that a stopped store's directory really has."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from pathlib import Path

from bkctl.errors import CancelledError
from bkctl.sst.format.file_reader import FileReader, Pread
from bkctl.store.datadir.layout import StoreLayout
from bkctl.store.format.manifest import ManifestState
from bkctl.store.format.wal_files import choose_wal_dir
from bkctl.store.rescue.families import families_in_options
from bkctl.store.rescue.survey import (
    UNREADABLE,
    SstFacts,
    WalFacts,
    numbered,
    survey_sst,
    survey_wals,
)

MANIFESTS = r"MANIFEST-(\d+)"


class StoreDirectory:
    """The files of a stopped store; each is read at most once, and only if that is necessary.

    `ssts`, `logs` and `manifests` hold the paths by file number, and `families` the column
    families that the OPTIONS file names.
    """

    def __init__(self, layout: StoreLayout, pread: Pread, is_cancelled: Callable[[], bool]) -> None:
        self._layout, self._pread, self._is_cancelled = layout, pread, is_cancelled
        self.path = layout.db_dir
        self.ssts = numbered(self.path, r"(\d{6,})\.sst")
        self.manifests = numbered(self.path, MANIFESTS)
        self.families = families_in_options(layout.options)
        self._surveyed: dict[int, SstFacts | str] = {}

    @cached_property
    def logs(self) -> dict[int, Path]:
        """The WAL files by number."""
        wal_dir, configured = self._layout.wal_dir, self._layout.configured_wal_dir
        if configured is not None:
            wal_dir = choose_wal_dir(wal_dir, configured, 0)
        return numbered(wal_dir, r"(\d+)\.log")

    @cached_property
    def wal_facts(self) -> WalFacts:
        """A summary of the readable records in the store's WAL files."""
        return survey_wals(self.logs, self.open, self._check_cancelled)

    def open(self, path: Path) -> FileReader:
        """Open a file of the store to read it decrypted; raise StorageError on failure."""
        at_rest = self._layout.at_rest
        if at_rest is None or (key := at_rest.key_of(path)) is None:
            return FileReader(path, self._pread)
        from bkctl.store.encryption.decrypted import DecryptedFile

        return DecryptedFile(path, key, self._pread)

    def untracked(self, state: ManifestState) -> tuple[list[SstFacts], list[str]]:
        """Read the SST files that are on disk but that the MANIFEST `state` does not list.

        Return the properties of the readable files, and an error message for each unreadable file.
        """
        found = [self._survey(number) for number in self.ssts if number not in state.known_numbers]
        return (
            [each for each in found if isinstance(each, SstFacts)],
            [each for each in found if isinstance(each, str)],
        )

    def lacks_files_of(self, state: ManifestState) -> bool:
        """Return whether an SST file that `state` lists does not exist."""
        return any(file.number not in self.ssts for file in state.live_files)

    def why_outdated(self, state: ManifestState, *, doubts_ingested: bool) -> str:
        """Return the evidence that a valid MANIFEST is truncated or an old copy, or "".

        A killed flush or compaction also leaves untracked SST files, but their records are still in
        the WAL or in the input files. A killed ingestion leaves a file that the Raft log may ingest
        again, so such a file is evidence only with `doubts_ingested`.
        """
        if not state.log_history.next_file:
            return "it does not record the next file number"
        if absent := [name for name in self.families if name not in state.families]:
            return f"it lacks the column family {absent[0]}"
        incomplete = {file.family for file in state.live_files if file.number not in self.ssts}
        for file in self.untracked(state)[0]:
            if (
                file.family in incomplete
                or file.family not in state.families
                or (doubts_ingested if file.is_ingested else not self._is_logged(file, state))
            ):
                return f"it does not list {file.number:06}.sst, whose records are in no other file"
        return ""

    def _is_logged(self, file: SstFacts, state: ManifestState) -> bool:
        """Return whether an SST file that the MANIFEST `state` does not list is redundant.

        It is if the sequence numbers show that the WAL or the listed SST files have its records.
        """
        flushed = (each.largest_sequence for each in state.live_files if each.family == file.family)
        if 0 < file.largest_sequence <= max(flushed, default=0):
            return True
        needed = {log.number for log in state.tracked_logs if log.synced_size}
        wal = self.wal_facts
        return (
            needed | state.log_history.named <= self.logs.keys()
            and (wal.first or 0) <= state.last_sequence + 1
            and file.largest_sequence <= max(wal.last, state.last_sequence)
        )

    def _survey(self, number: int) -> SstFacts | str:
        if number not in self._surveyed:
            try:
                found = survey_sst(self.ssts[number], self.open, self._check_cancelled)
                self._surveyed[number] = found
            except UNREADABLE as e:
                self._surveyed[number] = str(e)
        return self._surveyed[number]

    def _check_cancelled(self) -> None:
        if self._is_cancelled():
            raise CancelledError(0)
