"""Opens a store snapshot with its Raft log applied, so that it includes acknowledged writes.

A write is acknowledged once a quorum has it in the Raft log. Whether the KV store has it too
depends on when TiKV applied it, and on what survived a power failure.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from bkctl.errors import CorruptionError, DamagedStoreError
from bkctl.keys import NO_KEYS, KeySet
from bkctl.raft.raft_apply.log_position import LOST_WAL
from bkctl.raft.raft_apply.replayer import RaftReplayer, data_dir_of
from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.raft.raft_apply.stored_replicas import APPLY_END, APPLY_START, RAFT, was_applied
from bkctl.regions.local_state import Flashback, find_flashbacks
from bkctl.store.datadir.damage import ALL_DATA, region_data_keys
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.open_store import Source, SourceOptions
from bkctl.store.snapshot.removed_files import affected_keys, doubts, refusal


class RaftSource(Source):
    """A store snapshot with its Raft log applied.

    `replica_statuses` describes each replica. It is empty if there is no Raft log or the Raft log
    is ignored (`is_log_ignored`).
    """

    def __init__(
        self,
        options: SourceOptions,
        is_cancelled: Callable[[], bool] = lambda: False,
        *,
        is_led: bool = False,
    ) -> None:
        """Take a snapshot of the store, and apply the store's Raft log to the snapshot.

        With `is_led=True`, the log is left unapplied, so that the caller can first compare the logs
        of several stores. The caller must then apply the log inside `with self.replaying()`, and
        call `finish_opening`.

        Besides the errors that the base class raises, raise SourceError if the Raft log is missing,
        and CorruptionError if the log is corrupt or belongs to another store.
        """
        if options.prover is not None:
            given = options
            options = options.prover.prepare(given, lambda f: f(given, is_cancelled), is_cancelled)
        self._raft = RaftReplayer(options, is_led=is_led, is_cancelled=is_cancelled)
        self.replica_statuses: tuple[ReplicaStatus, ...] = ()
        self.flashbacks: tuple[Flashback, ...] = ()
        self.is_log_ignored = options.raft_log is RaftLogMode.IGNORE
        super().__init__(options, is_cancelled, self._raft)
        self.warnings += tuple(self._raft.warnings)

    @contextmanager
    def replaying(self) -> Iterator[RaftReplayer | None]:
        """Return a context manager that yields the RaftReplayer for applying the store's Raft log.

        Use it only on a store opened with `is_led=True`, whose log is not applied automatically. If
        the store has no Raft log, the context manager replays RocksDB's WAL and yields None. A
        store that is being salvaged and has lost its log is treated as having an empty one.
        """
        with self._guard.explaining(), self._view.replaying() as folder:
            yield self._raft if self._raft.begin(folder, has_wal=self._view.has_wal) else None

    def finish_opening(self) -> None:
        """Finish opening the store after the caller has applied its Raft log.

        If this fails, the store is closed.
        """
        try:
            self._identify()
        except BaseException:
            self.close()
            raise

    def _identify(self) -> None:
        super()._identify()
        self.replica_statuses = self._raft.replica_statuses
        if self._raft.place is None and not (self.is_log_ignored or self.replica_statuses):
            self._refuse_missing_log()
        self._check_removed_files()
        flashbacks: list[Flashback] = []
        with suppress(CorruptionError):  # Whatever needs the Region records reports that.
            flashbacks += find_flashbacks(self.region_records()) if self._has_regions else ()
        self.flashbacks = tuple(flashbacks)
        # A running store can compact its log between the snapshots of the KV store and of the log.
        if not self.is_live and any(
            each.needs_compacted and not each.trouble for each in self.replica_statuses
        ):
            self.damage.repairs.append(
                f"{self.path}: {LOST_WAL}, and TiKV would refuse to start; the missing writes "
                "were restored from compacted entries that are still on disk"
            )

    def run_on_host[T](self, function: Callable[..., T], *args: object) -> T:
        return function(self, *args)

    def held_keys(self, *, only_applied: bool = False) -> KeySet:
        """Return the data keys of which the store has a replica.

        That is all keys if the replicas are unknown. `only_applied` leaves out the replicas that
        may have unapplied Raft entries.
        """
        if not self.replica_statuses:
            return NO_KEYS if only_applied and self._has_regions else ALL_DATA
        return KeySet.of(
            region_data_keys(each.start_key, each.end_key)
            for each in self.replica_statuses
            if each.has_data and not (only_applied and each.above)
        )

    def _check_removed_files(self) -> None:
        """Raise CorruptionError if a repair tool has removed an SST file that a replica needs.

        In salvage mode, record the keys as uncertain instead.
        """
        view = self._view
        held = self.held_keys() if view.removed_files else NO_KEYS
        for file in view.removed_files:
            if not self.options.salvages:
                if affected_keys(file, held):
                    raise refusal(self.path, file)
            elif file.name not in view.lost:
                self.damage.uncertain += doubts(self.path, file, held)

    def __enter__(self) -> RaftSource:
        return self

    def _refuse_missing_log(self) -> None:
        """Raise SourceError if a store whose Raft log was not found must have had one.

        A store must have had a Raft log if its KV RocksDB records any applied Raft entry.
        """
        if RAFT in self.families and was_applied(self.raft_records(APPLY_START, APPLY_END)):
            raise DamagedStoreError(
                f"{self.path}: the store's Raft log (raft-engine/ or raft/ in "
                f"{data_dir_of(self.path)}) is missing, so acknowledged writes may be missing too",
                remedy="specify its location with --raft-dir, or read only the KV store with "
                "--raft-log ignore",
            )
