"""Select replicas from the store states that per-store backups have recorded.

This is the algorithm of `bkctl.raft.replica_selection`, coordinated through files. Each store
applies its Raft log as far as the recorded states show it to be committed, and records its new
state. Selection is finished when no store has committed entries left to apply. The states need not
be recorded at the same time: Raft's guarantees hold for logs from any moments, and so cover all
writes that were acknowledged before the earliest one.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Iterator
from functools import cached_property
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from bkctl.backup.parts.state import PartState
from bkctl.errors import UsageError
from bkctl.raft.histories import Disk, Histories, OldDisk
from bkctl.raft.regions import ClusterRegions, cluster_regions
from bkctl.raft.replica_choice import Choice, choose
from bkctl.raft.spread import spread_over_stores
from bkctl.repository.backup_dir.checkpoint import FinishedRange
from bkctl.repository.catalog.entries.file_stats import parse_origin


class Quorum(Struct, frozen=True, dict=True):
    """The Raft states recorded by the stores of a `--part` backup, for selecting Region replicas.

    `states` are sorted by store ID. With `allow_minority`, the newest Raft log is used even if
    fewer than a majority of a Region's voters have recorded their states. `preferred` is the ID of
    a store that is selected whenever its replica is among the best, or 0. `old_disks` have
    recorded states too, but predate an unsafe recovery.
    """

    states: tuple[PartState, ...]
    allow_minority: bool
    preferred: int = 0
    old_disks: tuple[OldDisk, ...] = ()

    @classmethod
    def of(cls, states: Iterable[PartState], *, allow_minority: bool) -> Quorum:
        """Combine the Raft states that the stores recorded, in order to select Region replicas.

        If a store occurs twice in `states`, its last state is used. Raise RivalHistoriesError if
        the stores are of two histories, and it is unknown which is current.
        """
        by_store = dict(sorted({state.store_id: state for state in states}.items()))
        old: tuple[OldDisk, ...] = ()
        while (histories := _histories(by_store.values())).old:
            old += histories.old
            for each in histories.old:
                del by_store[each.disk.ident.store_id]
        histories.refuse_rivals()
        return cls(tuple(by_store.values()), allow_minority, old_disks=old)

    @cached_property
    def choices(self) -> dict[int, Choice]:
        """The selected replica by Region ID; stores are identified by index in `states`."""
        surveys = [state.replica_statuses for state in self.states]
        ids = [state.store_id for state in self.states]
        found = choose(surveys, ids, allow_minority=self.allow_minority)
        return spread_over_stores(found, surveys, ids, self.preferred)

    @cached_property
    def regions(self) -> ClusterRegions:
        """The Region map of the selected replicas; an invalid Region raises CorruptionError."""
        return cluster_regions(self.choices, self.states, allow_minority=self.allow_minority)

    @property
    def is_dead(self) -> bool:
        """Whether all stores are stopped, so that their Regions can receive no more writes."""
        return not any(state.is_live for state in self.states)

    @cached_property
    def mark(self) -> int:
        """A 64-bit digest of the Raft states of the selected replicas of all Regions.

        A backup of an offline cluster infers from these replicas whether each unfinished
        transaction committed. If the digest changes, those conclusions may no longer hold.
        """
        digest = hashlib.sha256()
        for region_id, choice in sorted(self.choices.items()):
            best = None if choice.best is None else self.states[choice.best.number].as_of(region_id)
            digest.update(f"{region_id} {best} {choice.lacking} {choice.unfit}\n".encode())
        return int.from_bytes(digest.digest()[:8], "big")

    def is_final_for(self, region_id: int) -> bool:
        """Return whether a Region's selected replica has all writes, even if more stores join.

        That requires a running cluster and a Raft quorum. A merging Region may not qualify while
        stores have log entries left to apply, because those entries may complete the merge.
        """
        choice = self.choices[region_id]
        if self.is_dead or choice.best is None or not choice.has_majority:
            return False
        is_merging = choice.best.replica_status.state == "merging"
        return bool(choice.proved) or not (is_merging and self.behind)

    def accepts(self, record: FinishedRange, region_id: int) -> bool:
        """Return whether a checkpoint was read from the replica that is selected now.

        A replica with the same Raft state on another store is as good. If the checkpoint's run had
        to infer whether a transaction committed, the selected replicas of all other Regions must be
        unchanged too.
        """
        number = self.regions.numbers.get(region_id)
        if number is None or region_id in self.regions.refused:
            return False
        as_of = self.states[number].as_of(region_id)
        if not as_of or record.as_of[: len(as_of)] != as_of:
            return False
        if not any(lock.is_presumed for lock in record.decided_locks):
            return True
        return self.is_dead and record.as_of[len(as_of) :] == (self.mark,)

    def local_lookup_regions(self, store_id: int) -> ClusterRegions:
        """Return the Regions whose transaction status a store can look up without any other store.

        A Region qualifies if this store's replica is identical to the replica selected for backup.
        The result gives every Region the store index 0, because a `--part` run opens only one
        store.
        """
        own = self.states[self.number_of(store_id)]
        alike = {
            region_id: 0
            for region_id, number in self.regions.numbers.items()
            if own.as_of(region_id) == self.states[number].as_of(region_id)
            and (replica_status := own.by_region[region_id]).has_data
            and not replica_status.trouble
        }
        return replace(self.regions, numbers=alike)

    def number_of(self, store_id: int) -> int:
        """Return the position of a store among the participating stores, sorted by store ID.

        Raise UsageError if the store predates an unsafe recovery.
        """
        if old := [each for each in self.old_disks if each.disk.ident.store_id == store_id]:
            raise UsageError(f"{old[0]}; run bkctl backup --part only for the other stores")
        return [state.store_id for state in self.states].index(store_id)

    def regions_to_apply(self, store_id: int) -> dict[int, int]:
        """Return the Regions for which a store has committed Raft log entries left to apply.

        The store could not tell on its own that these entries are committed, but the other stores'
        replicas prove it. It must now apply the entire log of each such Region. The result maps the
        Region ID to the configuration version (conf_ver) of those other replicas.
        """
        return self._open.get(store_id, {})

    @cached_property
    def _open(self) -> dict[int, dict[int, int]]:
        found: dict[int, dict[int, int]] = {}
        for choice in self.choices.values():
            if not (choice.has_majority or self.allow_minority):
                continue
            for number in choice.decided:
                state, region_id = self.states[number], choice.region_id
                replica_status = state.by_region[region_id]
                is_known = state.decided.get(region_id, -1) >= choice.config.conf_ver
                if not is_known and replica_status.applied_to < replica_status.last_index:
                    found.setdefault(state.store_id, {})[region_id] = choice.config.conf_ver
        return found

    @property
    def behind(self) -> tuple[int, ...]:
        """The IDs of the stores that must apply more of their Raft logs."""
        return tuple(sorted(self._open))

    def is_elected_for(self, store_id: int) -> bool:
        """Return whether it is settled, for every Region on a store, which replica to back up.

        That requires a Raft quorum (unless `allow_minority` is set), and that no store has
        committed log entries of those Regions left to apply.
        """
        held = {
            replica_status.region_id
            for replica_status in self.states[self.number_of(store_id)].replica_statuses
            if not replica_status.is_gone
        }
        is_open = any(not held.isdisjoint(regions) for regions in self._open.values())
        misses_quorum = any(
            choice.lacking and not self.allow_minority
            for region_id, choice in self.choices.items()
            if region_id in held
        )
        return not is_open and not misses_quorum

    def is_complete_for(self, store_id: int) -> bool:
        """Return whether all voters of every Region on a store have recorded their states."""
        recorded = {state.store_id for state in self.states}
        own = self.states[self.number_of(store_id)].by_region
        return all(
            recorded.issuperset((*choice.config.voters, *choice.config.outgoing))
            for region_id, choice in self.choices.items()
            if region_id in own
        )

    def missing(self) -> tuple[int, ...]:
        """Return the IDs of the stores that are missing from the Raft quorum of some Region.

        These stores are voters of a Region without a quorum, and have not recorded their state yet.
        """
        recorded = {state.store_id for state in self.states}
        return tuple(
            sorted(
                {
                    store_id
                    for choice in self.choices.values()
                    if choice.lacking
                    for store_id in (*choice.config.voters, *choice.config.outgoing)
                    if store_id not in recorded
                }
            )
        )


def _histories(states: Collection[PartState]) -> Histories:
    disks = [Disk(Path(f"{e.host}:{e.db}"), e.ident, e.is_live) for e in states]
    return Histories(disks, [each.replica_statuses for each in states])


def earlier_quorums(quorum: Quorum) -> Iterator[Quorum]:
    """Yield `quorum` without its most recently snapshotted store, then without two, and so on.

    Stop when some Region would lose its Raft quorum. Also stop when the last running store would be
    dropped, because the transaction outcomes that stopped stores infer hold only for an offline
    cluster.
    """
    states = sorted(quorum.states, key=lambda state: state.pinned_ms)
    for count in range(len(states) - 1, 0, -1):
        earlier = Quorum.of(states[:count], allow_minority=False)
        if earlier.missing() or earlier.is_dead != quorum.is_dead:
            return
        yield earlier


def is_from_store(record: FinishedRange, store_id: int) -> bool:
    """Return whether the names of all files of a checkpoint have this store ID."""
    origins = (parse_origin(file.name) for file in record.files)
    return all(origin is not None and origin.store_id == store_id for origin in origins)
