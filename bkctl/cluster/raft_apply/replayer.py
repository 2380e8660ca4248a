"""Replays a store's WAL and then its Raft log into a store snapshot, as TiKV does at startup.

Only the subprocess that this module starts loads RocksDB and the Raft log readers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bkctl.cluster.raft_log.locate import EnginePlace, RocksPlace, find_raft_log, raft_log_at
from bkctl.errors import WorkerDiedError
from bkctl.process.helper import Helper, HelperDiedError
from bkctl.store.datadir.layout import StoreLayout
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.datadir.store_ident import StoreIdent
from bkctl.store.open_store import Replayer, SourceOptions
from bkctl.store.snapshot.probe_process import reader_death_error
from bkctl.store.snapshot.snapshot import StoreSnapshot
from bkctl.store.snapshot.wal_replay import flush_logs

if TYPE_CHECKING:
    from bkctl.cluster.raft_apply.apply_process import Applying
    from bkctl.cluster.raft_apply.replica_status import ReplicaStatus
    from bkctl.store.encryption.dictionary import AtRestPlace


class RaftReplayer(Replayer):
    """Replays a store's WAL and Raft log into its snapshot, and records each replica's status.

    - `place`: the Raft log's location, or None if the Raft log is absent or ignored.
    - `is_led`: whether the caller drives the replay step by step, in order to compare several
      stores. The caller then calls `read`, `apply` any number of times, and `finish`.
    """

    def __init__(
        self,
        options: SourceOptions,
        *,
        is_led: bool = False,
        is_cancelled: Callable[[], bool] = lambda: False,
    ) -> None:
        """Prepare a replay; `options` say how to read the Raft log and may
        override its location.
        """
        self._options = options
        self._is_cancelled = is_cancelled
        self._helper = Helper(_make, "raft", is_cancelled)
        self._data_dir = Path()
        self._source = Path()
        self._at_rest: AtRestPlace | None = None
        self.is_led = is_led
        self.folder = Path()
        self.place: EnginePlace | RocksPlace | None = None
        self.replica_statuses: tuple[ReplicaStatus, ...] = ()

    def start(self, layout: StoreLayout) -> None:
        """Locate the store's Raft log, and start the subprocess that will apply it.

        Raise SourceError if there are two Raft logs, or none at the specified location.
        """
        self._source = layout.db_dir
        self._at_rest = None if layout.at_rest is None else layout.at_rest.place
        self._data_dir = data_dir_of(layout.db_dir)
        if self._options.raft_log is not RaftLogMode.IGNORE:
            raft_dir = self._options.raft_dir
            self.place = (
                raft_log_at(raft_dir)
                if raft_dir
                else find_raft_log(self._data_dir, salvages=self._options.salvages)
            )
        if self.place is not None:
            self._helper.start()

    def pinned(self, view: StoreSnapshot) -> None:
        if view.damage.has_lost_regions:
            # Without the applied indexes, it is unknown which entries the KV store already has.
            self.place = None
        if self.place is not None:
            from bkctl.cluster.raft_apply.apply_process import PinLog

            point_in_time = self._options.point_in_time
            self._ask(PinLog(self.place, view.folder, view.is_live, point_in_time, self._at_rest))

    def has_work(self, view: StoreSnapshot) -> bool:
        return view.has_wal or self.place is not None

    def replay(self, folder: Path, source: Path) -> None:
        if self.place is None:
            flush_logs(folder, source, self._is_cancelled)
            return
        self.folder = folder
        self._read(tells=False)
        self.apply()
        self.finish()

    def read(self) -> tuple[StoreIdent, tuple[ReplicaStatus, ...]]:
        """Replay the WAL, read the Raft log, and return the store's identity and replica statuses.

        The store must have a Raft log. Before calling this, set `folder` to the directory of the
        store snapshot that is being replayed.
        """
        ident, *batches = self._read(tells=True)
        return ident, tuple(chain.from_iterable(batches))

    def apply(self, decided: Mapping[int, int] | None = None) -> tuple[ReplicaStatus, ...]:
        """Apply the Raft log to the store snapshot, and return each replica's status.

        `decided` names the Regions whose logs are applied to the end, even past the commit index.
        It maps each Region ID to the Region's conf_ver when its replicas were compared. A later
        membership change ends this special treatment.
        """
        from bkctl.cluster.raft_apply.apply_process import ApplyLog

        batches = self._ask(ApplyLog(self._options.raft_log, decided or {}))
        # If a Region is reported twice, the last status wins.
        found = {each.region_id: each for each in chain.from_iterable(batches)}
        self.replica_statuses = tuple(found.values())
        return self.replica_statuses

    def finish(self) -> None:
        """Flush all changes to SST files in the store snapshot, and stop the subprocess."""
        from bkctl.cluster.raft_apply.apply_process import Finish

        self._ask(Finish())
        self._helper.close()

    def close(self) -> None:
        self._helper.close()

    def _read(self, *, tells: bool) -> list[Any]:
        from bkctl.cluster.raft_apply.apply_process import ReadLog

        imports, options = self._data_dir / "import", self._options
        return self._ask(
            ReadLog(self.folder, self._source, imports, tells, options.salvages, options.store_id)
        )

    def _ask(self, request: object) -> list[Any]:
        try:
            return list(self._helper.ask(request))
        except HelperDiedError as e:
            if e.is_crash:
                raise reader_death_error(self._source, e) from None
            raise WorkerDiedError(
                f"{self._source}: the process that applies the Raft log exited unexpectedly: {e}"
            ) from None


def data_dir_of(db_dir: Path) -> Path:
    """Return the data directory of the store whose KV RocksDB is in `db_dir`."""
    return db_dir.parent if db_dir.name == "db" else db_dir


def _make() -> Applying:
    from bkctl.cluster.raft_apply.apply_process import Applying

    return Applying()
