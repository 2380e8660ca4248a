"""Select the write-ahead log (WAL) files for a store snapshot, and validate their copies."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from bkctl.codec.log import write_records
from bkctl.errors import CorruptionError
from bkctl.process.folders import temp_file_errors
from bkctl.store.datadir.damage import DamageLog, UncertainKeys
from bkctl.store.datadir.layout import StoreLayout, newest_options
from bkctl.store.format.manifest import ManifestState
from bkctl.store.format.wal_checks import KeptLog, check_logs, without_advice
from bkctl.store.format.wal_files import OpenLog, choose_wal_dir, open_logs
from bkctl.store.format.wal_reader import Opener, read_wal
from bkctl.store.format.wal_salvage import GapStart, find_gap, valid_batches

ReplaceFile = Callable[[str, Iterable[bytes]], None]
"""Replaces the content of a file of the store snapshot, and encrypts it if necessary."""


class WalGap(UncertainKeys, frozen=True, kw_only=True):
    """Marks all keys as uncertain because the WAL lacks writes, at the earliest from `start` on.

    `cause` describes the damage without its consequence.
    """

    cause: str
    start: GapStart


class WalCopies:
    """The WAL files of one store snapshot."""

    def __init__(
        self, layout: StoreLayout, damage: DamageLog, *, point_in_time: bool, salvages: bool
    ) -> None:
        self._layout, self._damage = layout, damage
        self._point_in_time, self.salvages = point_in_time, salvages
        self._absence = ""

    def open(self, state: ManifestState) -> list[OpenLog]:
        """Open the store's WAL files that `state` needs.

        Raise CorruptionError if it has none, unless the store is being salvaged.
        """
        wal_dir, configured = self._layout.wal_dir, self._layout.configured_wal_dir
        if configured is not None:
            wal_dir = choose_wal_dir(wal_dir, configured, state.min_log_number)
        logs = open_logs(wal_dir, state.min_log_number)
        self._absence = ""
        if not logs and not state.tracked_logs and not self._layout.is_wal_dir_given:
            self._absence = (
                f"{wal_dir}: no write-ahead log found (if it is elsewhere, specify --wal-dir)"
            )
        if self._absence and not self.salvages:
            raise CorruptionError(
                f"{wal_dir}: no write-ahead log found, although RocksDB always keeps one, so "
                "recent writes may be missing; specify the WAL directory with --wal-dir (an "
                "empty directory if this is a flushed copy without a WAL)"
            )
        return logs

    def check(
        self,
        state: ManifestState,
        logs: list[OpenLog],
        db_dir: Path,
        opened: Opener,
        replace: ReplaceFile,
    ) -> int:
        """Validate the WAL copies and truncate them to their valid ends.

        Return the sequence number of the last write, or 0. Raise CorruptionError for a damaged WAL,
        unless the store is being salvaged. In that case, keep all valid write batches, using
        `replace`, and record a WalGap in the damage log.
        """
        with temp_file_errors(db_dir):
            cause = self._absence
            try:
                kept = check_logs(
                    logs,
                    db_dir,
                    state,
                    point_in_time=self._point_in_time and not self.salvages,
                    opened=opened,
                    options=newest_options(self._layout.db_dir)[0],
                )
            except CorruptionError as e:
                if not self.salvages:
                    raise
                cause = without_advice(e)
                if not Path(cause.partition(": ")[0]).parent.name:  # only the file is named
                    cause = f"{self._layout.db_dir}: {cause}"
            if cause:
                copies = {log.number: db_dir / log.path.name for log in logs}
                why = f"{cause}; the writes in the damaged part of the WAL are missing"
                start = find_gap(_contents(copies, opened), state)
                self._damage.uncertain.append(WalGap(why, cause=cause, start=start))
                kept = [_salvage(copy, number, opened, replace) for number, copy in copies.items()]
            last_sequence = max((log.next_sequence - 1 for log in kept), default=0)
            # RocksDB also requires empty WAL files if the MANIFEST tracks them.
            if not state.tracked_logs and not any(log.has_writes for log in kept):
                kept = []
            for log in kept:
                os.truncate(log.copy, log.size)
            for path in set(db_dir.glob("*.log")) - {log.copy for log in kept}:
                path.unlink()
        return last_sequence


def _contents(
    copies: dict[int, Path], opened: Opener
) -> Iterator[tuple[int, bool, Iterable[bytes]]]:
    """Yield each WAL file's number, whether its first batch is valid, and its valid batches."""
    for number, copy in copies.items():
        has_start = read_wal(copy, number, opened).first is not None
        with opened(copy) as file:
            yield number, has_start, valid_batches(file, number)


def _salvage(copy: Path, number: int, opened: Opener, replace: ReplaceFile) -> KeptLog:
    """Rewrite the copy of a WAL file so that it has only its valid write batches."""
    with opened(copy) as file:
        replace(copy.name, write_records(valid_batches(file, number)))
    found = read_wal(copy, number, opened)
    return KeptLog(copy, found.size, found.first is not None, found.next or 0)
