"""Select the write-ahead log (WAL) files for a store snapshot, and validate their copies."""

from __future__ import annotations

import os
from pathlib import Path

from bkctl.errors import CorruptionError
from bkctl.process.folders import temp_file_errors
from bkctl.store.datadir.damage import DamageLog
from bkctl.store.datadir.layout import StoreLayout, newest_options
from bkctl.store.format.manifest import ManifestState
from bkctl.store.format.wal_checks import check_logs
from bkctl.store.format.wal_files import OpenLog, choose_wal_dir, open_logs
from bkctl.store.format.wal_reader import Opener


class WalCopies:
    """The WAL files of one store snapshot."""

    def __init__(
        self, layout: StoreLayout, damage: DamageLog, *, point_in_time: bool, salvages: bool
    ) -> None:
        self._layout, self._damage = layout, damage
        self._point_in_time, self._salvages = point_in_time, salvages

    def open(self, state: ManifestState) -> list[OpenLog]:
        """Open the store's WAL files that `state` needs; raise CorruptionError if it has none."""
        wal_dir, configured = self._layout.wal_dir, self._layout.configured_wal_dir
        if configured is not None:
            wal_dir = choose_wal_dir(wal_dir, configured, state.min_log_number)
        logs = open_logs(wal_dir, state.min_log_number)
        if not logs and not state.tracked_logs and not self._layout.is_wal_dir_given:
            raise CorruptionError(
                f"{wal_dir}: no write-ahead log found, although RocksDB always keeps one, so "
                "recent writes may be missing; specify the WAL directory with --wal-dir (an "
                "empty directory if this is a flushed copy without a WAL)"
            )
        return logs

    def check(self, state: ManifestState, logs: list[OpenLog], db_dir: Path, opened: Opener) -> int:
        """Validate the WAL copies and truncate them to their valid ends.

        Return the sequence number of the last write, or 0. Raise CorruptionError.
        """
        with temp_file_errors(db_dir):
            kept = check_logs(
                logs,
                db_dir,
                state,
                point_in_time=self._point_in_time,
                opened=opened,
                options=newest_options(self._layout.db_dir)[0],
            )
            last_sequence = max((log.next_sequence - 1 for log in kept), default=0)
            # RocksDB also requires empty WAL files if the MANIFEST tracks them.
            if not state.tracked_logs and not any(log.has_writes for log in kept):
                kept = []
            for log in kept:
                os.truncate(log.copy, log.size)
            for path in set(db_dir.glob("*.log")) - {log.copy for log in kept}:
                path.unlink()
        return last_sequence
