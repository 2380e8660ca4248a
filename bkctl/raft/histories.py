"""Finds the stores whose disks predate an unsafe recovery, from the stores' Region records.

Epochs and terms order replicas only within one history, and a forced recovery starts a new one from
whatever the survivors had. PD's online recovery demotes the failed stores' voters to learners, and
re-creates the ranges without a survivor, with the epoch 1/1. `tikv-ctl unsafe-recover` removes
the failed stores' peers, and leaves the epoch as it is. The old disks can therefore have the higher
epoch, the newer log and a quorum. Source: PD's pkg/unsaferecovery, TiKV's src/server/debug.rs.

    1. Find the pairs of overlapping records of which neither can have led to the other.
    2. In each pair, the current record is the one that needs no vote from the other's stores. If
       neither does, it is the one whose stores have the higher ID, because PD's IDs only grow.
    3. The other record's stores are old, provided that the remaining stores can do without them.

Step 3 distinguishes a recovery from snapshots taken at different times while replicas moved.
Tombstones show no store to be old, because a survivor keeps those of the old history.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from operator import attrgetter
from pathlib import Path

from msgspec import Struct

from bkctl.errors import StoreGroupsError, UsageError
from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.store.datadir.store_ident import StoreIdent

_RECOVERED = (
    "there was an unsafe recovery, which removed it from the cluster, so its data is outdated"
)


class Disk(Struct, frozen=True):
    """A store's directory as the user specified it, or as HOST:DIRECTORY on another machine."""

    path: Path
    ident: StoreIdent
    is_live: bool

    def __str__(self) -> str:
        return f"store {self.ident.store_id} ({self.path})"


class OldDisk(Struct, frozen=True):
    """A store that is no longer part of its cluster, and the `reason` to conclude that."""

    disk: Disk
    reason: str = _RECOVERED

    def __str__(self) -> str:
        return f"{self.disk} is not read, because {self.reason}"


class OldDisksError(UsageError):
    """Some stores are `old`, so the others must be opened again without them."""

    def __init__(self, old: Sequence[OldDisk]) -> None:
        super().__init__(str(old[0]))
        self.old = tuple(old)


class RivalHistoriesError(StoreGroupsError):
    """The stores are of two histories, whose `groups` overlap if a store fits both."""

    def __init__(self, region_ids: Iterable[int], groups: Sequence[Sequence[Disk]]) -> None:
        first, second = (", ".join(map(str, group)) for group in groups)
        regions = " and ".join(f"Region {each}" for each in sorted(set(region_ids)))
        super().__init__(
            "the stores are of two histories, as after an unsafe recovery, and their records of "
            f"{regions} do not show which is current. One history is on {first}, and the other "
            f"on {second}; specify only the stores that the cluster last ran on"
        )
        self.disks = tuple(dict.fromkeys(each for group in groups for each in group))
        self.paths = tuple(tuple(each.path for each in group) for group in groups)


class _Record(Struct, eq=False, gc=False):
    """One state of a Region, and the replicas in that state by store ID."""

    status: ReplicaStatus
    replicas: dict[int, ReplicaStatus]

    @property
    def voters(self) -> set[int]:
        return {*self.status.voters, *self.status.outgoing}

    @property
    def learners(self) -> set[int]:
        return {store_id for store_id, _ in self.status.peer_ids} - self.voters

    @property
    def is_proved(self) -> bool:
        return any(each.is_proved for each in self.replicas.values())

    def has_quorum_in(self, store_ids: Collection[int]) -> bool:
        return all(
            2 * sum(voter in store_ids for voter in voters) > len(voters)
            for voters in (self.status.voters, self.status.outgoing or self.status.voters)
        )


class _Succession(Struct, frozen=True):
    """One reading of a conflict: a recovery led to `current`, and removed the stores `failed`."""

    current: _Record
    old: _Record
    failed: set[int]


class _Conflict(Struct, frozen=True):
    """Two overlapping records, and the `readings` in which one of them is current.

    `is_certain` means that no single history has both records, whenever the snapshots were taken.
    """

    first: _Record
    second: _Record
    readings: list[_Succession]
    is_certain: bool


class Histories:
    """The comparison of the Region records on some stores of one cluster."""

    def __init__(self, disks: Sequence[Disk], surveys: Sequence[Sequence[ReplicaStatus]]) -> None:
        """Compare the records; `surveys` has the replica statuses of each of the `disks`."""
        self._disks = {each.ident.store_id: each for each in disks}
        self._surveys = dict(zip(self._disks, surveys, strict=True))
        self._records = _distinct_records(self._surveys) if len(disks) > 1 else []
        found = (self._conflict(*pair) for pair in _overlapping(self._records))
        self._conflicts = list(filter(None, found))

    @cached_property
    def old(self) -> tuple[OldDisk, ...]:
        """The stores that an unsafe recovery has removed, as far as the records prove it."""
        known = [each.readings[0] for each in self._conflicts if len(each.readings) == 1]
        removed = {store_id for each in known for store_id in each.failed}
        current = {store_id for each in known for store_id in each.current.replicas} - removed
        for conflict in (each for each in self._conflicts if len(each.readings) > 1):
            fitting = [e for e in conflict.readings if not current.isdisjoint(e.current.replicas)]
            known += fitting if len(fitting) == 1 else ()
        known = [each for each in known if each.failed]
        pairs = {(a, b) for each in known for a in each.current.replicas for b in each.failed}
        if any((b, a) in pairs for a, b in pairs) or not self._can_do_without(known):
            return ()
        failed = {store_id for _, store_id in pairs}
        old = tuple(OldDisk(disk) for n, disk in self._disks.items() if n in failed)
        return old if len(old) < len(self._disks) else ()

    def refuse_old(self) -> None:
        """Raise OldDisksError if some stores are known to be old."""
        if self.old:
            raise OldDisksError(self.old)

    def refuse_rivals(self) -> None:
        """Raise RivalHistoriesError if the stores are of two histories; `old` must be empty."""
        readings = [each for own in self._conflicts for each in own.readings if each.failed]
        by_current: dict[frozenset[int], list[_Succession]] = {}
        for each in readings:
            by_current.setdefault(frozenset(each.current.replicas), []).append(each)
        rivals = [each for each in self._conflicts if each.is_certain]
        if not rivals and any(map(self._can_do_without, by_current.values())):
            rivals = self._conflicts
        if not rivals:
            return
        sides = rivals[0].first, rivals[0].second
        raise RivalHistoriesError(
            (each.status.region_id for each in sides),
            [self._compatible(each.replicas.keys(), rivals) for each in sides],
        )

    def _compatible(self, store_ids: Collection[int], rivals: Sequence[_Conflict]) -> list[Disk]:
        """Return the stores `store_ids`, and those that have no conflict with them."""
        opposed = {
            store_id
            for each in rivals
            for own, other in ((each.first, each.second), (each.second, each.first))
            if not own.replicas.keys().isdisjoint(store_ids)
            for store_id in other.replicas
        }
        return [disk for n, disk in self._disks.items() if n in store_ids or n not in opposed]

    def _conflict(self, first: _Record, second: _Record) -> _Conflict | None:
        if is_certain := _contradict(first.status, second.status):
            readings = [*_replacing(first, second), *_replacing(second, first)]
        else:
            readings = self._read_divergence(*sorted((first, second), key=_epoch))
        if len(readings) == 2:
            readings = list(filter(self._is_later, readings)) or readings
        return _Conflict(first, second, readings, is_certain) if readings or is_certain else None

    def _read_divergence(self, lower: _Record, higher: _Record) -> list[_Succession]:
        """Return the readings of a recovery, if `lower` cannot have led to the `higher` epoch."""
        if self._has_running(lower) and self._has_running(higher):
            return []  # The Region has changed between the snapshots.
        if lower.is_proved:
            return _replacing(lower, higher)
        stranded, highest = self._stranded(lower, higher), self._highest_id_on(higher)
        # A later record has an ID that is at least as high, unless it has lost peers.
        has_later_id = len(lower.voters) <= len(higher.voters) and (
            _highest_id(lower.status) > highest
        )
        readings = []
        if (stranded is not None or has_later_id) and not higher.has_quorum_in(lower.voters):
            readings += _replacing(lower, higher)
        is_recreated = lower.status.region_id > highest
        if stranded is not None and not (is_recreated or lower.has_quorum_in(higher.voters)):
            readings.append(_Succession(higher, lower, stranded - higher.voters))
        return readings

    def _stranded(self, lower: _Record, higher: _Record) -> set[int] | None:
        """Return the stores with `lower` that no Raft election can have led to `higher`.

        Return None if `higher` may be an ordinary successor. Otherwise, the stores that are left
        out may still be survivors that lag.
        """
        signs = []
        if lower.has_quorum_in(unaware := self._unaware(lower)):  # Every change needs a quorum.
            signs.append(unaware)
        if lower.status.region_id == higher.status.region_id:
            reached = min(each.applied_to for each in higher.replicas.values())
            if ahead := {n for n, each in lower.replicas.items() if each.applied_to >= reached}:
                signs.append(ahead)
            # Only a recovery demotes a majority without adding a voter.
            if lower.has_quorum_in(higher.learners) and higher.voters < lower.voters:
                signs.append(higher.learners)
        return lower.replicas.keys() & set().union(*signs) if signs else None

    def _unaware(self, record: _Record) -> set[int]:
        """Return the voters that are known to have accepted no later state of the Region."""
        found = {n for n, each in record.replicas.items() if each.is_last_state}
        for store_id in (record.voters & self._disks.keys()) - record.replicas.keys():
            own = self._by_region[store_id].get(record.status.region_id)
            lags = own is None or (own.is_last_state and _epoch_of(own) < _epoch(record))
            if lags and self._surveys[store_id] and not self._disks[store_id].is_live:
                found.add(store_id)
        return found

    @cached_property
    def _by_region(self) -> dict[int, dict[int, ReplicaStatus]]:
        return {n: {each.region_id: each for each in own} for n, own in self._surveys.items()}

    def _is_later(self, reading: _Succession) -> bool:
        """Return whether a reading is the right one of a conflict that has two."""
        current, old = reading.current, reading.old
        if current.is_proved or old.is_proved:
            return current.is_proved
        if len(old.voters) < len(current.voters):
            return False  # `old` may be the result of a recovery that has needed no new ID.
        has_demoted = len(current.voters) < len(old.voters) and current.learners & reading.failed
        return bool(has_demoted) or self._highest_id_on(current) > self._highest_id_on(old)

    def _can_do_without(self, readings: Sequence[_Succession]) -> bool:
        """Return whether the other stores' Regions have a quorum without the failed stores.

        A lagging replica can be an exception, so such Regions need only be fewer than the evidence.
        """
        if not readings or any(each.current.is_proved for each in readings):
            return bool(readings)
        failed = {n for each in readings for n in each.failed}
        failed |= {n for each in readings for n in each.current.learners & each.old.voters}
        kept = sorted((e for e in self._records if e.replicas.keys() - failed), key=_epoch)
        newest = {each.status.region_id: each for each in kept}
        dependent = sum(not each.has_quorum_in(each.voters - failed) for each in newest.values())
        return dependent < len({each.old for each in readings})

    def _has_running(self, record: _Record) -> bool:
        return any(self._disks[store_id].is_live for store_id in record.replicas)

    def _highest_id_on(self, record: _Record) -> int:
        """Return the highest ID that the stores with this record have ever seen."""
        return max(self._highest_ids[store_id] for store_id in record.replicas)

    @cached_property
    def _highest_ids(self) -> dict[int, int]:
        return {n: max(map(_highest_id, own), default=0) for n, own in self._surveys.items()}


def without_old_tombstones(replicas: Mapping[int, ReplicaStatus]) -> Collection[int]:
    """Return the stores whose `replicas` of one Region are not tombstones of an earlier history.

    Such a tombstone can have a higher epoch than the replicas that a recovery has put in charge.
    Those have a quorum that knows of no later state, and either fewer voters or a higher ID.
    """
    records = _distinct_records({store_id: [each] for store_id, each in replicas.items()})
    if not records:
        return replicas
    newest = max(records, key=_epoch)
    if not newest.has_quorum_in({n for n, each in newest.replicas.items() if each.is_last_state}):
        return replicas

    def is_old(status: ReplicaStatus) -> bool:
        has_more_voters = len(status.voters) > len(newest.status.voters)
        return has_more_voters or _highest_id(status) < _highest_id(newest.status)

    return [n for n, each in replicas.items() if not (each.is_gone and is_old(each))]


_state_of = attrgetter("region_id", "version", "conf_ver", "voters", "outgoing", "peer_ids")


def _distinct_records(surveys: Mapping[int, Sequence[ReplicaStatus]]) -> list[_Record]:
    """Return the distinct states of the Regions on the stores, sorted by start key."""
    found: dict[object, _Record] = {}
    for store_id, survey in surveys.items():
        for status in survey:
            if status.voters and not status.is_gone:
                state = _state_of(status), status.start_key, status.end_key
                if (record := found.get(state)) is None:
                    record = found[state] = _Record(status, {})
                record.replicas[store_id] = status
    return sorted(found.values(), key=attrgetter("status.start_key"))


def _overlapping(records: Sequence[_Record]) -> Iterator[tuple[_Record, _Record]]:
    """Yield the pairs of `records` that have common keys, but no common store."""
    active: list[_Record] = []
    for record in records:
        start = record.status.start_key
        active = [e for e in active if not e.status.end_key or e.status.end_key > start]
        yield from ((e, record) for e in active if e.replicas.keys().isdisjoint(record.replicas))
        active.append(record)


def _contradict(first: ReplicaStatus, second: ReplicaStatus) -> bool:
    """Return whether two overlapping records break a rule that the epochs of one history follow."""
    is_same = first.region_id == second.region_id
    if first.version == second.version and (not is_same or _keys(first) != _keys(second)):
        return True  # Every split and merge raises the version of its keys.
    if is_same and first.conf_ver == second.conf_ver:
        return _members(first) != _members(second)
    return is_same and (first.version - second.version) * (first.conf_ver - second.conf_ver) < 0


def _replacing(current: _Record, old: _Record) -> list[_Succession]:
    """Return the reading in which `old` is on failed stores, unless `current` needs their votes."""
    failed = set(old.replicas)
    return [] if failed & current.voters else [_Succession(current, old, failed)]


_keys = attrgetter("start_key", "end_key")
_epoch_of = attrgetter("version", "conf_ver")
_epoch = attrgetter("status.version", "status.conf_ver")


def _members(status: ReplicaStatus) -> tuple[object, ...]:
    return set(status.peer_ids), set(status.voters), set(status.outgoing)


def _highest_id(status: ReplicaStatus) -> int:
    return max((status.region_id, *(peer_id for _, peer_id in status.peer_ids)))
