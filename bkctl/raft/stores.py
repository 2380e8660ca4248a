"""Opens some or all stores of a cluster as one backup source.

For each store, it takes a snapshot, replays the WAL and reads the Raft log. It then selects a
replica for each Region (`bkctl.raft.replica_choice`), and applies the Raft logs accordingly.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from msgspec import structs
from msgspec.structs import replace

from bkctl.errors import DamagedStoreError, SourceError, UsageError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.process.threads import Threads
from bkctl.raft.histories import Disk, OldDisk, OldDisksError
from bkctl.raft.lending import LogOwner, share_entries
from bkctl.raft.open_store import OpenStore
from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.raft.regions import ClusterRegions, cluster_regions
from bkctl.raft.replayed_store import RaftSource
from bkctl.raft.replica_choice import Choice, accept_proved, is_by_proof
from bkctl.raft.replica_selection import ATTEMPTS, CandidateStore, Each, Election, Place, Renew
from bkctl.store.datadir.proof import Proof
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.datadir.store_ident import StoreIdent
from bkctl.store.open_store import SourceOptions

if TYPE_CHECKING:
    from typing import Self


Elect = Callable[[CandidateStore, RaftSource], None]
"""Enters a store in a replica selection that runs elsewhere, which also applies its Raft log."""


class Stores:
    """A context manager for a set of store snapshots with their Raft logs applied.

    `choices` has the selected replica of each Region. It is None if no selection was requested, or
    for a single store without a Raft log. `is_partial` means that the backup has further stores.
    `proof` is the running cluster's proof for these snapshots, and `pd_safe_point` is its GC safe
    point just after them; each is None if the cluster was not asked. `reported_absent` is the
    number of stores that were left out with a warning of their own. `old_disks` were specified too,
    but are no longer part of the cluster.
    """

    def __init__(
        self,
        sources: Iterable[OpenStore],
        choices: dict[int, Choice] | None,
        *,
        allow_minority: bool,
    ) -> None:
        """Combine the already open stores in `sources` into one backup source.

        `choices` has the replica to back up by Region ID, or is None if no replicas were selected.
        With `allow_minority`, Regions that have no Raft quorum among these stores are backed up
        too.
        """
        self.choices = choices
        self.is_partial = False
        self.reported_absent = 0
        self.old_disks: tuple[OldDisk, ...] = ()
        self.proof: Proof | None = None
        self.pd_safe_point: int | None = None
        self.allow_minority = allow_minority
        self.sources: tuple[OpenStore, ...] = tuple(sources)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Release all stores; may be called twice."""
        for source in self.sources:
            source.close()

    @property
    def first(self) -> OpenStore:
        """The first store that was specified, which is usually the only one."""
        return self.sources[0]

    @property
    def paths(self) -> list[Path]:
        """The directory of each open store, as in `Disk`."""
        return [each.options.path for each in self.sources if isinstance(each, RaftSource)]

    @property
    def disks(self) -> list[Disk]:
        """The open stores, as the user knows them."""
        pairs = zip(self.paths, self.sources, strict=True)
        return [Disk(path, each.ident, each.is_live) for path, each in pairs]

    @property
    def is_several(self) -> bool:
        """Whether several stores were specified, even if only one of them is open."""
        return len(self.sources) + len(self.old_disks) > 1

    @property
    def ident(self) -> StoreIdent:
        """The store's identity; for several stores, the cluster ID with store ID 0."""
        known = next((each for each in self.sources if each.ident.cluster_id), self.first)
        return replace(known.ident, store_id=0) if self.is_several else known.ident

    @property
    def replica_statuses(self) -> tuple[ReplicaStatus, ...]:
        """The status of each replica on the store, or an empty tuple for several stores."""
        return () if self.is_several else self.first.replica_statuses

    @property
    def is_only_store(self) -> bool:
        """Whether this is one store that has the only voter for all keys."""
        own = (
            e for e in self.replica_statuses if e.has_data and e.voters == (self.ident.store_id,)
        )
        return KeySet.of(KeyRange(each.start_key, each.end_key) for each in own) == ALL_KEYS

    @property
    def is_troubled(self) -> bool:
        """Whether a running store's Raft log could not be applied, which a new snapshot may fix."""
        return any(
            replica_status.trouble
            for source in self.sources
            if source.is_live
            for replica_status in source.replica_statuses
        )

    @property
    def needs_raft_logs(self) -> bool:
        """Whether the stores must be opened again, this time with their Raft logs.

        The logs are skipped when a running cluster confirms replicas as current. They are needed if
        that confirmation does not cover all keys that are read.
        """
        if self.proof is None or not any(is_by_proof(e.replica_statuses) for e in self.sources):
            return False
        if self.choices is None:
            return any(each.lacks_proof for each in self.replica_statuses)
        return not self.has_current_replicas

    @property
    def has_current_replicas(self) -> bool:
        """Whether each key that is read has a selected replica with every acknowledged write."""
        if (regions := self.regions) is None:
            return False
        unsure = {*regions.refused, *regions.minority}
        sure = (each for each in regions.region_map.regions if each.id not in unsure)
        keys = ALL_KEYS if self.proof is None else self.proof.asked
        return not keys - KeySet.of(KeyRange(each.start_key, each.end_key) for each in sure)

    def keep_proof(self, proof: Proof) -> None:
        """Accept the replicas that `proof` covers, although their Raft logs were read."""
        if self.choices is not None and self.ident.cluster_id == proof.cluster_id:
            self.choices = accept_proved(self.choices, proof)
            vars(self).pop("regions", None)

    @property
    def path(self) -> Path:
        """The first store's directory, for messages."""
        return self.first.path

    @cached_property
    def regions(self) -> ClusterRegions | None:
        """The Regions, with the store to read each from; None if no replicas were selected."""
        if self.choices is None:
            return None
        return cluster_regions(self.choices, self.sources, allow_minority=self.allow_minority)

    @property
    def is_final(self) -> bool:
        """Whether the stores hold the cluster's final data, so that no further write can appear.

        That is so if all stores are stopped and a replica was selected for each Region.
        """
        is_stopped = not any(source.is_live for source in self.sources)
        return self.choices is not None and is_stopped and not self.is_partial

    def chosen(self) -> dict[int, tuple[int, str]] | None:
        """Return, by Region ID, the ID of the store selected for the Region and the reason why.

        Return None if no replica selection was run.
        """
        if self.choices is None:
            return None
        return {
            choice.region_id: (self.sources[choice.best.number].ident.store_id, choice.why)
            for choice in self.choices.values()
            if choice.best is not None
        }

    def rest(self) -> None:
        for source in self.sources:
            source.rest()

    def require(self, *families: str) -> None:
        for source in self.sources:
            source.require(*families)


class LocalStores(Stores):
    """One or more open TiKV stores on this machine, combined into one backup source.

    `own` lists the same stores as `sources`, typed as local stores (RaftSource).
    """

    def __init__(
        self,
        options: Sequence[SourceOptions],
        is_cancelled: Callable[[], bool] = lambda: False,
        *,
        selects_replicas: bool,
        allow_minority: bool = False,
        elect: Elect | None = None,
        jobs: int = 1,
    ) -> None:
        """Snapshot the local stores, and apply their Raft logs.

        - `options`: one element per store, which says where the store is and how to open it.
        - `selects_replicas`: whether to select the replica to back up for each Region even if there
          is only one store. With several stores, replicas are always selected.
        - `allow_minority`: whether to use the newest available Raft log even without a quorum.
        - `elect`: a callback that takes over replica selection, in order to compare the store with
          stores that this object did not open. If it is passed, the attribute `choices` stays None.
        - `jobs`: how many stores may replay their logs, or processes read a WAL, at the same time.

        Raise UsageError for duplicate stores or stores of different clusters, SourceError for a
        store that cannot be read, and CorruptionError for a corrupt one.
        """
        super().__init__((), None, allow_minority=allow_minority)
        self._elect, self._is_cancelled = elect, is_cancelled
        is_led = selects_replicas or len(options) > 1
        self.own: tuple[RaftSource, ...] = ()
        try:
            for each in combined_store_options(options):
                self.sources = self.own = (
                    *self.own,
                    RaftSource(structs.replace(each, jobs=jobs), is_cancelled, is_led=is_led),
                )
            if is_led:
                self._replay(jobs)
        except BaseException:
            self.close()
            raise

    def _replay(self, jobs: int) -> None:
        own = self.own
        with ExitStack() as stack:
            replays = [stack.enter_context(ExitStack()) for _ in own]
            replayers = [replays[n].enter_context(each.replaying()) for n, each in enumerate(own)]

            def renew(number: int) -> CandidateStore | None:
                old, replayer = self.own[number], replayers[number]
                if not old.is_live or replayer is None:
                    return None
                replayer.finish()
                replays[number].close()
                old.close()
                new = RaftSource(old.options, self._is_cancelled, is_led=True)
                self.sources = self.own = (*self.own[:number], new, *self.own[number + 1 :])
                replayers[number] = replays[number].enter_context(new.replaying())
                if replayers[number] is None:
                    raise no_raft_log(new.path)
                return replayers[number]

            led = [replayer for replayer in replayers if replayer is not None]
            if self._elect is not None and len(led) == 1:
                if led[0].lacks_proof:  # The store joins once it is opened with its Raft log.
                    led[0].finish()
                else:
                    self._elect(led[0], self.own[0])
            elif led or len(own) > 1 or self._elect is not None:
                self.choices = elect_replicas(
                    replayers,
                    [source.path for source in own],
                    [(source.options.path, source.is_live) for source in own],
                    partial(_for_each_store, jobs),
                    borrows=own[0].options.borrows,
                    allow_minority=self.allow_minority,
                    renew=renew,
                    # A renewal starts subprocesses, which is left to this thread.
                    each_renewal=partial(_for_each_store, 1),
                )
        for source in self.own:
            source.finish_opening()


class LoggedStore(CandidateStore, LogOwner, Protocol):
    """A local or remote store that has a Raft log, which has not been applied yet."""


def elect_replicas(
    stores: Sequence[LoggedStore | None],
    paths: Sequence[Path],
    places: Sequence[Place],
    each: Each,
    *,
    borrows: bool,
    allow_minority: bool,
    renew: Renew = lambda number: None,
    each_renewal: Each | None = None,
) -> dict[int, Choice]:
    """Apply the Raft logs of local or remote stores, and return the selected replicas by Region ID.

    `paths` name the stores in messages. With `borrows`, they first exchange the entries that they
    lack. See `Election` for the other parameters.

    None in `stores` stands for a store without a Raft log. Its DamagedStoreError is raised through
    `each`, which attributes it to that store, before any other store is changed.
    """

    def with_log(number: int) -> LoggedStore:
        if (store := stores[number]) is None:
            raise no_raft_log(paths[number])
        return store

    logged = each(with_log, range(len(stores)))
    election = Election(logged, allow_minority=allow_minority, each=each, places=places)
    if borrows:
        election.read()  # Entries from another history would hide that a store is old.
        share_entries(logged, list(map(str, paths)), each)
    return election.hold(renew, each_renewal)


def without_old_disks[StoresT: Stores](
    open_others: Callable[[Sequence[OldDisk]], StoresT],
) -> StoresT:
    """Open stores with `open_others`, which receives the disks to leave out, until none is old.

    Each time takes new snapshots, because an old disk may have decided what the others apply.
    """
    old: tuple[OldDisk, ...] = ()
    while True:
        try:
            stores = open_others(old)
        except OldDisksError as e:
            if not set(old).isdisjoint(e.old):
                raise  # Opening the stores again would not leave these out either.
            old += e.old
        else:
            stores.old_disks = old
            return stores


def current_options(
    options: Sequence[SourceOptions], old: Sequence[OldDisk]
) -> Sequence[SourceOptions]:
    """Return the `options` of the stores that are not `old`; a last one is read as one of many."""
    paths = {each.disk.path for each in old}
    return [e for e in combined_store_options(options) if e.path not in paths] if old else options


def _for_each_store[T](jobs: int, ask: Callable[[int], T], numbers: Sequence[int]) -> list[T]:
    """Call `ask` for each store, `jobs` at a time; the work is done by the stores' subprocesses."""
    if jobs == 1 or len(numbers) <= 1:
        return list(map(ask, numbers))
    # The threads end here, because only a process without threads can fork its workers.
    with Threads(jobs) as threads:
        return list(threads.map(ask, numbers))


def combined_store_options(options: Sequence[SourceOptions]) -> list[SourceOptions]:
    """Adjust the stores' options so that the stores can be opened together.

    With several stores, each one applies only committed Raft entries, and replica selection decides
    about later entries. Raise UsageError if several stores are combined with --raft-log ignore.
    """
    if len(options) == 1:
        return list(options)
    if any(each.raft_log is RaftLogMode.IGNORE for each in options):
        raise UsageError(
            "--raft-log ignore cannot be used with several stores, because their Raft logs are "
            "needed to select a replica of each Region; remove the option, or specify a single "
            "store"
        )
    return [structs.replace(each, raft_log=RaftLogMode.COMMITTED) for each in options]


def no_raft_log(path: Path) -> SourceError:
    """Return the error for a store that has no Raft log although replica selection needs it."""
    return DamagedStoreError(
        f"{path}: no Raft log was found, but it is needed to select a replica of each Region",
        remedy="specify the store's data directory, which contains raft-engine/ or raft/",
    )


def open_stores(
    options: Sequence[SourceOptions],
    is_cancelled: Callable[[], bool] = lambda: False,
    *,
    selects_replicas: bool,
    allow_minority: bool = False,
    elect: Elect | None = None,
    jobs: int = 1,
) -> LocalStores:
    """Snapshot local stores and apply their Raft logs, with up to three attempts.

    A running store can change between the snapshots of its KV store and of its Raft log. If its log
    cannot be applied, that store is therefore opened again. See `LocalStores` for the parameters
    and errors.
    """
    for attempt in range(ATTEMPTS):
        stores = LocalStores(
            options,
            is_cancelled,
            selects_replicas=selects_replicas,
            allow_minority=allow_minority,
            elect=elect,
            jobs=jobs,
        )
        # A selection of replicas has made its own attempts.
        if attempt == ATTEMPTS - 1 or stores.choices is not None or not stores.is_troubled:
            break
        stores.close()
    return stores


def open_source(options: SourceOptions) -> RaftSource:
    """Open a single store and apply its Raft log, without replica selection.

    If the store is running and its logs are inconsistent, retry with a new snapshot.
    """
    return open_stores([options], selects_replicas=False).own[0]
