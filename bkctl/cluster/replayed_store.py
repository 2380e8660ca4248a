"""Opens a store snapshot with its Raft log applied, so that it includes acknowledged writes.

A write is acknowledged once a quorum has it in the Raft log. Whether the KV store has it too
depends on when TiKV applied it, and on what survived a power failure.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from bkctl.cluster.raft_apply.replayer import RaftReplayer, data_dir_of
from bkctl.cluster.raft_apply.replica_status import ReplicaStatus
from bkctl.cluster.raft_apply.stored_replicas import APPLY_END, APPLY_START, RAFT, was_applied
from bkctl.errors import SourceError
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.open_store import Source, SourceOptions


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
        """Take a snapshot of the store, and apply its Raft log.

        Set `is_led` if the caller must control how far the log is applied, as it does when it
        compares the replicas of several stores. The caller then applies the log inside `with
        self.replaying()`, and calls `finish_opening` afterwards.

        In addition to the errors of the base class, raise SourceError if the Raft log is missing,
        and CorruptionError if the log is corrupt or belongs to another store.
        """
        self._raft = RaftReplayer(options, is_led=is_led, is_cancelled=is_cancelled)
        self.replica_statuses: tuple[ReplicaStatus, ...] = ()
        self.is_log_ignored = options.raft_log is RaftLogMode.IGNORE
        super().__init__(options, is_cancelled, self._raft)

    @contextmanager
    def replaying(self) -> Iterator[RaftReplayer | None]:
        """Provide, for a `with` block, the object with which the caller applies the store's Raft
        log.

        Use this only if the store was opened with `is_led=True`, which leaves the log unapplied. If
        there is no Raft log, replay only the WAL and yield None.
        """
        with self._view.replaying() as folder:
            if self._raft.place is None:
                if self._view.has_wal:
                    self._raft.replay(folder, self.path)
                yield None
            else:
                self._raft.folder = folder
                yield self._raft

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
        if self._raft.place is None and not self.is_log_ignored:
            self._refuse_missing_log()

    def __enter__(self) -> RaftSource:
        return self

    def _refuse_missing_log(self) -> None:
        """Raise SourceError if the KV store shows that it had a Raft log, which is now missing."""
        if RAFT in self.families and was_applied(self.raft_records(APPLY_START, APPLY_END)):
            raise SourceError(
                f"{self.path}: the store's Raft log (raft-engine/ or raft/ in "
                f"{data_dir_of(self.path)}) is missing, so acknowledged writes may be missing "
                "too; specify its location with --raft-dir, or read only the KV store with "
                "--raft-log ignore"
            )
