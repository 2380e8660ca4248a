"""A store on another machine, as the coordinator has it: an agent there, and what it told."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, TypeVar

from msgspec.structs import replace

from bkctl.backup.dask import bridge
from bkctl.backup.dask.messages import Parcel, Question, Refused
from bkctl.backup.dask.scheduler import DaskWorker, Scheduler
from bkctl.backup.dask.store import WorkerStore
from bkctl.backup.dispatch.unchanged_files import Changes
from bkctl.backup.worker.messages import RangeJob
from bkctl.cluster.raft_apply.replica_status import ReplicaStatus
from bkctl.cluster.replica_choice import Choice
from bkctl.errors import SourceError, UsageError
from bkctl.regions.plan import BackupRange
from bkctl.store.datadir.column_families import require_families
from bkctl.store.datadir.store_ident import StoreIdent
from bkctl.store.format.manifest import LiveFile
from bkctl.store.open_store import SourceOptions

_CLOSING_SECONDS = 30.0
_P = ParamSpec("_P")
_T = TypeVar("_T")

Pairs = list[tuple[bytes, bytes]]


class RemoteAgent:
    """An agent beside a Dask worker, for one store; `writer` is its number in files' names.

    `first_worker` is the number of its first process, of those of all agents.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        worker: DaskWorker,
        about: bridge.About,
        store: int,
        is_cancelled: Callable[[], bool],
    ) -> None:
        """Have it started; the first answer tells whether it was."""
        self.worker, self.store, self.host = worker, store, about.host
        self.slots = worker.slots[store]
        self.writer = self.first_worker = 0
        self._scheduler, self._is_cancelled = scheduler, is_cancelled
        self._lease = scheduler.submit(
            worker.address, None, bridge.open_agent, about.worker_id, self.slots
        )
        self.place = str(self._lease.key)

    def ask(
        self, method: Callable[Concatenate[WorkerStore, _P], _T], *args: _P.args, **_: _P.kwargs
    ) -> _T:
        """What a method of its store returns; raises what that raises, WorkerLostError."""
        address, question = self.worker.address, Parcel(Question(method, args))
        future = self._scheduler.submit(address, None, bridge.ask, self._lease, question)
        answer: Any = self._scheduler.result(future, address, self._is_cancelled).open()
        if isinstance(answer, Refused):
            raise answer.as_error(f"store {self.store} on {self.host}: ")
        found: _T = answer
        return found

    def run(self, job: RangeJob, topic: str, token: int) -> Any:
        """Dask's future of a job, of which is told under `topic`: see `bridge.run_job`."""
        return self._scheduler.submit(
            self.worker.address, self.store, bridge.run_job, self._lease, topic, token, Parcel(job)
        )

    def cancel(self) -> None:
        """Have it stop what is in work, if it can be reached."""
        self._scheduler.run([self.worker.address], bridge.cancel, self.place)

    def release(self) -> None:
        """Let it go, without a word to it: for one that may not be there any more."""
        self._lease.release()


def close_agents(scheduler: Scheduler, agents: Sequence[RemoteAgent]) -> None:
    """End agents and wait for that; those that cannot be reached end when Dask sees it."""
    if agents and not scheduler.is_lost:
        places = [agent.place for agent in agents]
        there = sorted({agent.worker.address for agent in agents})
        scheduler.run(there, bridge.close, places, seconds=_CLOSING_SECONDS)
    for agent in agents:
        agent.release()


class RemoteSource:
    """A OpenStore, a Candidate of elections, and Records that locks are decided by.

    `has_log` is whether the store has a raft log. What else it is, is known once it is finished.
    """

    lineage = None

    def __init__(self, agent: RemoteAgent, options: SourceOptions) -> None:
        """Have the store pinned; raises what RaftSource raises."""
        self.agent, self.place = agent, agent.place
        # Warnings of another machine's key files stay there.
        options = replace(options, warn=_say_nothing)
        self.has_log = agent.ask(WorkerStore.open, options, agent.place)
        self._decided: list[Mapping[int, int]] = []

    def read(self) -> tuple[StoreIdent, tuple[ReplicaStatus, ...]]:
        return self.agent.ask(WorkerStore.read)

    def apply(self, decided: Mapping[int, int] | None = None) -> tuple[ReplicaStatus, ...]:
        """What was decided is remembered."""
        self._decided.append(dict(decided or {}))
        return self.agent.ask(WorkerStore.apply, self._decided[-1])

    def finish(self) -> None:
        """The store is ready after it. Raises SourceError for another store's."""
        facts = self._facts = self.agent.ask(WorkerStore.finish)
        if facts.ident.store_id != self.agent.store:
            raise SourceError(
                f"store {self.agent.store} on {self.agent.host}: {facts.path} is store "
                f"{facts.ident.store_id}; correct --cluster"
            )
        self.path = Path(f"{self.agent.host}:{facts.path}")
        self.ident, self.replica_statuses = facts.ident, facts.replica_statuses
        self.db_dir, self.blob_files = facts.db_dir, facts.blob_files
        self.is_live, self.is_encrypted = facts.is_live, facts.is_encrypted
        self.is_ttl_known, self.is_log_ignored = facts.is_ttl_known, facts.is_log_ignored
        self.written_at = facts.written_at

    def follow(self, other: RemoteSource) -> None:
        """Come to where another agent's view of the same store stands, and finish."""
        if self.has_log and other.has_log:
            self.read()
            for decided in other._decided:
                self.apply(decided)
        self.finish()

    def live_files(self) -> tuple[LiveFile, ...]:
        return self._facts.live_files

    def has_region_records(self) -> bool:
        return self._facts.has_regions

    def require(self, *families: str) -> None:
        require_families(self.path, self._facts.families, families)

    def region_records(self) -> Iterator[tuple[bytes, bytes]]:
        yield from self.agent.ask(WorkerStore.region_records)

    def records(self, family: str, lower: bytes, upper: bytes) -> Pairs:
        return self.agent.ask(WorkerStore.records, family, lower, upper)

    def get(self, family: str, key: bytes) -> bytes | None:
        found = self.records(family, key, key + b"\0")
        return found[0][1] if found else None

    def scan(
        self, family: str, lower: bytes, upper: bytes, *, readahead: int | None = None
    ) -> _Taken:
        return _Taken(self.records(family, lower, upper))

    def without(self, files: Iterable[LiveFile]) -> Path:
        return self.agent.ask(WorkerStore.without, tuple(files))

    def find_changes(self, ranges: Sequence[BackupRange], start_ts: int, end_ts: int) -> Changes:
        return self.agent.ask(WorkerStore.find_changes, tuple(ranges), start_ts, end_ts)

    def blocking_locks(self, spans: Sequence[tuple[bytes, bytes]], end_ts: int) -> Pairs:
        return self.agent.ask(WorkerStore.blocking_locks, spans, end_ts)

    def add_file(self, name: str, content: Iterable[bytes]) -> Path:
        raise UsageError(f"{name}: no such file goes to other machines")

    def rest(self) -> None:
        """The agent does so by itself."""

    def close(self) -> None:
        """Agents are closed together."""


class _Taken:
    """Records that are there already; see `bkctl.store.scan.rocksdb_scan.Takes`."""

    def __init__(self, records: Pairs) -> None:
        self._records = iter(records)

    def take(self, count: int) -> Pairs:
        return list(islice(self._records, count))


def difference(own: RemoteSource, first: RemoteSource, chosen: Iterable[Choice]) -> str:
    """Why `own` cannot be read in place of `first`, for the regions chosen there; empty if it can.

    Both are the same store, pinned twice, and the same was decided of both.
    """
    if own.ident != first.ident:
        return f"it is store {own.ident.store_id} of cluster {own.ident.cluster_id}"
    if not first.has_log:
        return "without a raft log, nobody can tell whether it is as it was"
    own_statuses = {each.region_id: each for each in own.replica_statuses}
    for choice in chosen:
        assert choice.best is not None
        found = own_statuses.get(choice.region_id)
        if found is None or _where(found) != _where(choice.best.replica_status):
            moved = "it is running, and has moved on" if own.is_live else "it is not the same"
            return f"{moved} (region {choice.region_id} stands elsewhere by its raft log)"
    return ""


def _where(status: ReplicaStatus) -> tuple[object, ...]:
    return (
        *(status.state, status.version, status.conf_ver, status.start_key, status.end_key),
        *(status.last_term, status.last_index, status.applied_to, status.trouble),
    )


def _say_nothing(message: str) -> None:
    """To be sent by its name."""
