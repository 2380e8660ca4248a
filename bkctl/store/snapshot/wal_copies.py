"""Copy the unflushed writes of a store's write-ahead log (WAL) into a snapshot, and validate them.

Each file is read once. Its copy has only valid batches, without the writes that are already in SST
files (`wal_filter`), and with Titan's blob indexes in the form that RocksDB accepts. A large WAL
usually needs no copy (`wal_tables`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from bkctl.codec.log import write_records
from bkctl.errors import CorruptionError, TempSpaceError
from bkctl.process import phases
from bkctl.process.folders import temp_file_errors
from bkctl.process.host.heap import reusing_large_blocks
from bkctl.process.host.temp_space import require_temp_space
from bkctl.store.datadir.damage import DamageLog, UncertainKeys
from bkctl.store.datadir.layout import StoreLayout, newest_options
from bkctl.store.datadir.read_policy import PolicyReader
from bkctl.store.format.manifest import LiveFile, ManifestState
from bkctl.store.format.version_state import FAMILY
from bkctl.store.format.wal_checks import check_logs
from bkctl.store.format.wal_files import OpenLog, is_in_place, matching_files
from bkctl.store.format.wal_reader import (
    WalProgress,
    WalSummary,
    batch_numbers,
    starts_with_batch,
    valid_prefix,
)
from bkctl.store.format.wal_salvage import GapStart, find_gap, valid_batches
from bkctl.store.snapshot.open_file import OpenFile
from bkctl.store.snapshot.wal_filtering import LogFilter, ParallelFilters, SharedFile, can_share
from bkctl.store.snapshot.wal_tables import Conversion, convert_logs, remove_tables
from bkctl.store.titan.log_entries import with_marked_indexes

# Filtering a smaller WAL saves less time than loading NumPy takes.
_FILTERED_FROM = 1 << 20
# Starting a subprocess pays off for this much WAL. Each one takes about 100 MiB of memory.
_JOB_BYTES, _MAX_JOBS = 128 << 20, 4
# Only a subprocess can have a low priority. A smaller WAL is filtered before one has started.
_YIELDING_FROM = 32 << 20
# A smaller WAL gains little from `wal_tables`. Several jobs filter a larger one faster.
_CONVERTED_FROM, _SHARED_FROM = 32 << 20, 1 << 30
# The copies exist until RocksDB has written them again as SST files.
_SPACE_FACTOR = 2
_SPACE_CHECK_BYTES = 8 << 20

WriteFile = Callable[[str, Iterable[bytes]], None]
"""Writes a file of the store snapshot, and encrypts it if necessary."""


class WalReusedError(Exception):
    """Raised if a running store that recycles WAL files has changed too much during the copy."""


class WalGap(UncertainKeys, frozen=True, kw_only=True):
    """A finding that a corrupt WAL has lost writes, so that any key may be outdated.

    The WAL is known to be complete up to `start`. `cause` describes only the corruption, without
    its effect on the data. `refusal` is the error of opening the store without salvaging it.
    """

    cause: str
    start: GapStart
    refusal: str = ""


class WalCopies:
    """Copies a store's WAL files into a store snapshot, and validates them."""

    def __init__(
        self,
        layout: StoreLayout,
        state: ManifestState,
        db_dir: Path,
        write: WriteFile,
        *,
        has_titan: bool,
        jobs: int,
        reads: PolicyReader,
        check: Callable[[], None],
        is_cancelled: Callable[[], bool],
    ) -> None:
        """Prepare to copy a store's WAL into the snapshot directory `db_dir`.

        `state` is the parsed MANIFEST, and `write` is the function that writes each copy. Up to
        `jobs` subprocesses may read a large WAL, within the restrictions of `reads`. `check` is
        called for each write batch, and can raise to stop the copy.
        """
        self._jobs, self._reads, self._is_cancelled = jobs, reads, is_cancelled
        self._layout, self._state, self._db_dir = layout, state, db_dir
        self._write, self._check, self._has_titan = write, check, has_titan
        self._copied = self._checked = 0
        self._is_full = False

    def convert(
        self, logs: Sequence[OpenLog], files: Sequence[OpenFile]
    ) -> tuple[tuple[LiveFile, ...], int] | None:
        """Write the WAL's unflushed writes to SST files; return them and the last sequence number.

        Return None if the WAL must be copied instead. Raise CorruptionError if it is damaged.
        """
        layout, state, size = self._layout, self._state, sum(log.size for log in logs)
        if size < _CONVERTED_FROM or (size >= _SHARED_FROM and self._jobs > 1):
            return None
        if FAMILY not in state.families or layout.at_rest is not None or layout.recycles_wal:
            return None
        if not can_share(files):
            return None
        shared = {log.number: SharedFile.of(file) for log, file in zip(logs, files, strict=True)}
        flushed = {log.number: tuple(self._flushed(log)) for log in logs}
        families = state.family_logs
        request = Conversion(shared, flushed, families, self._has_titan, self._db_dir, self._reads)
        if made := convert_logs(request, layout.db_dir, self._check, self._is_cancelled):
            ends = self._replayed_ends(logs, made.summaries, point_in_time=False)
            if len(ends) == len(logs):
                return tuple(made.files), _last_sequence(ends)
        remove_tables(self._db_dir)
        return None

    def copy(
        self,
        logs: Sequence[OpenLog],
        files: Sequence[OpenFile],
        wal_dir: Path,
        damage: DamageLog | None,
        *,
        point_in_time: bool,
    ) -> int:
        """Copy the WAL files `logs` into the snapshot; return the last sequence number, or 0.

        `files` has a reader for each of `logs`.

        Raise TempSpaceError or WalReusedError, and CorruptionError for a damaged WAL. If `damage`
        is given, keep all valid write batches instead, and record a WalGap there.
        """
        if not (logs or self._state.tracked_logs or self._layout.is_wal_dir_given):
            return self._without_wal(wal_dir, damage)
        unflushed = [log.size for log in logs if not self._flushed(log)]
        self._require_space(sum(unflushed), max(unflushed, default=0))
        # A Raft log has one column family, and its reader needs the batches as they were written.
        filters = len(self._state.families) > 1 and sum(log.size for log in logs) >= _FILTERED_FROM
        if filters:
            found = self._copy_filtered(logs, files, salvages=damage is not None)
        else:
            found = []
            for log, file in zip(logs, files, strict=True):
                progress = WalProgress()
                self._put(log, map(self._marked, valid_prefix(file, log.number, progress)))
                found.append(progress.summary)
        self._check_fit()
        try:
            ends = self._replayed_ends(logs, found, point_in_time=point_in_time and damage is None)
        except CorruptionError as e:
            if damage is None:
                raise
            cause = e.problem
            if not Path(cause.partition(": ")[0]).parent.name:  # only the file is named
                cause = f"{self._layout.db_dir}: {cause}"
            return self._salvage(logs, files, cause, damage, str(e))
        return self._keep(ends)

    def _replayed_ends(
        self, logs: Sequence[OpenLog], found: Sequence[WalSummary], *, point_in_time: bool
    ) -> dict[int, int | None]:
        """Validate the WAL, and return the ends of the files to replay, as `_keep` takes them."""
        options = newest_options(self._layout.db_dir)[0]
        taken = check_logs(logs, found, self._state, point_in_time=point_in_time, options=options)
        pairs = zip(logs, found, strict=True)
        return {log.number: each.next for log, each in pairs if log.number in taken}

    def _without_wal(self, wal_dir: Path, damage: DamageLog | None) -> int:
        if damage is None:
            raise CorruptionError(
                f"{wal_dir}: no write-ahead log found, although RocksDB always keeps one, so "
                "recent writes may be missing",
                remedy="specify the WAL directory with --wal-dir (an empty directory if this is "
                "a flushed copy without a WAL)",
            )
        cause = f"{wal_dir}: no write-ahead log found (if it is elsewhere, specify --wal-dir)"
        return self._salvage((), (), cause, damage)

    def _salvage(
        self,
        logs: Sequence[OpenLog],
        files: Sequence[OpenFile],
        cause: str,
        damage: DamageLog,
        refusal: str = "",
    ) -> int:
        """Copy all valid batches of a corrupt WAL, and record the gap in `damage`.

        The batches are not filtered, because the gap is located by counting them.
        """
        pairs = list(zip(logs, files, strict=True))
        start = find_gap(
            (
                (log.number, starts_with_batch(file, log.number), valid_batches(file, log.number))
                for log, file in pairs
            ),
            self._state,
        )
        why = f"{cause}; the writes in the damaged part of the WAL are missing"
        damage.uncertain.append(
            WalGap(why, has_lost_writes=True, cause=cause, start=start, refusal=refusal)
        )
        self._keep({})
        self._copied = self._checked = 0
        ends: dict[int, int | None] = dict.fromkeys(log.number for log in logs)

        def batches(log: OpenLog, file: OpenFile) -> Iterator[bytes]:
            for batch in valid_batches(file, log.number):
                ends[log.number] = sum(batch_numbers(batch, 0))
                yield self._marked(batch)

        for log, file in pairs:
            self._put(log, batches(log, file))
        self._check_fit()
        return self._keep(ends)

    def _keep(self, ends: dict[int, int | None]) -> int:
        """Delete the snapshot's WAL copies that are not needed; return the last sequence number.

        `ends` maps the number of each file to replay to the sequence number after its last write,
        or to None if it has no writes. Without any write, the result is not positive.
        """
        has_writes = any(end is not None for end in ends.values())
        with temp_file_errors(self._db_dir):
            for path in matching_files(self._db_dir, "*.log"):
                if not (has_writes and int(path.stem) in ends):
                    path.unlink()
        return _last_sequence(ends)

    def _flushed(self, log: OpenLog) -> dict[int, str]:
        """Return the name of each column family that no longer needs a WAL file, by ID."""
        families = self._state.family_logs
        return {each.id: each.name for each in families if each.log_number > log.number}

    def _copy_filtered(
        self, logs: Sequence[OpenLog], files: Sequence[OpenFile], *, salvages: bool
    ) -> list[WalSummary]:
        """Copy the unflushed writes of each WAL file, and return the summaries of the files."""
        filters = [self._filter_of(log, salvages=salvages) for log in logs]
        size = sum(log.size for log in logs)
        jobs = max(1, min(self._jobs, _MAX_JOBS, len(logs), size // _JOB_BYTES))
        # Recycled files must be read before TiKV overwrites them.
        yields = self._reads.policy.is_low_priority and not self._layout.recycles_wal
        found = []
        with ExitStack() as stack:
            if (jobs > 1 or (yields and size >= _YIELDING_FROM)) and can_share(files):
                pairs = list(zip(filters, files, strict=True))
                parallel = ParallelFilters(pairs, jobs, self._reads, self._is_cancelled)
                readers = [stack.enter_context(closing(parallel)).next_batches] * len(logs)
            else:
                stack.enter_context(reusing_large_blocks())
                readers = [each.batches for each in filters]
            advance = stack.enter_context(
                phases.measuring(f"the WAL of {self._layout.db_dir}", size)
            )
            for log, file, read in zip(logs, files, readers, strict=True):
                progress = WalProgress()
                self._put(log, read(file, progress))
                found.append(progress.summary)
                advance(log.size)
        return found

    def _filter_of(self, log: OpenLog, *, salvages: bool) -> LogFilter:
        flushed = self._flushed(log)
        # An incremental backup finds changes by the sequence numbers of this column family.
        # A rebuilt MANIFEST may place an ingested file right after a write that is replayed again.
        is_exact = salvages or FAMILY not in flushed.values()
        return LogFilter(log.number, tuple(flushed), is_exact, self._has_titan)

    def _marked(self, batch: bytes) -> bytes:
        return (with_marked_indexes(batch) if self._has_titan else None) or batch

    def _put(self, log: OpenLog, batches: Iterable[bytes]) -> None:
        try:
            self._write(log.path.name, write_records(self._while_fitting(batches)))
        except CorruptionError as e:
            raise CorruptionError(f"{log.path}: {e}") from None
        if self._layout.recycles_wal and not is_in_place(log):
            raise WalReusedError

    def _while_fitting(self, batches: Iterable[bytes]) -> Iterator[bytes]:
        """Yield WAL write `batches` for as long as their copies fit on disk.

        Later batches are only measured, so that `_check_fit` can report the space needed.
        """
        for batch in batches:
            self._check()
            self._copied += len(batch)
            if not self._is_full and self._copied - self._checked >= _SPACE_CHECK_BYTES:
                self._checked = self._copied
                written = self._copied - len(batch)
                try:
                    needed = _SPACE_FACTOR * self._copied - written
                    require_temp_space(self._db_dir, needed, "", largest_file=0)
                except TempSpaceError:
                    self._is_full = True
            if not self._is_full:
                yield batch

    def _check_fit(self) -> None:
        """Raise TempSpaceError if the WAL copies are incomplete because disk space ran out."""
        if self._is_full:
            self._keep({})
            self._require_space(self._copied, 0)
            raise TempSpaceError(
                f"{self._db_dir.parents[1]}: the free space ran out while the write-ahead log was "
                "copied; set --work-dir to a directory on a larger volume"
            )

    def _require_space(self, copied: int, largest_file: int) -> None:
        purpose = f"{self._layout.db_dir}: replaying the write-ahead log"
        folder = self._db_dir.parents[1]
        require_temp_space(folder, _SPACE_FACTOR * copied, purpose, largest_file=largest_file)


def _last_sequence(ends: dict[int, int | None]) -> int:
    return max(((end or 0) - 1 for end in ends.values()), default=0)
