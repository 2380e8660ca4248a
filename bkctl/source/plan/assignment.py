"""Assign each key to the best replica among stores that were opened in salvage mode.

    1. a replica that is as current as the selected one, and undamaged at that key
    2. any other replica that can be read there, the newest first        the key is uncertain
    3. a store without a Raft log or Region records                      the key is uncertain
    4. what a store has left where it has lost records                   the key is uncertain
    5. none                                                              the key is lost

A Region that has no Raft quorum because of the damage has no replica of the first kind. Where a
store has lost WAL writes, the order within 2 and 3 is that of `fullest_store`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError
from bkctl.keys import ALL_KEYS, NO_KEYS, KeyRange, KeySet, overlapping
from bkctl.raft.salvaged_stores import refuse_denied
from bkctl.regions.plan import make_plan, to_raw_key
from bkctl.repository.backupmeta.covered_keys import KeyReasons, UncoveredKeys, disjoint_lost_keys
from bkctl.source.plan.fullest_store import rank_stores
from bkctl.source.plan.store_losses import StoreDamage, find_damage
from bkctl.store.datadir.store_ident import StoreIdent

if TYPE_CHECKING:
    from bkctl.raft.open_store import OpenStore
    from bkctl.raft.raft_apply.replica_status import ReplicaStatus
    from bkctl.raft.replica_choice import Choice
    from bkctl.raft.salvaged_stores import SalvagedStores
    from bkctl.source.model.replica_check import ReplicaCheck
    from bkctl.source.model.scope import Scope


class StoreFindings(Struct, frozen=True):
    """The damage in one store, with raw user keys.

    `error` says why the store cannot be opened; `ident` is then None. `repairs` describe damage
    that was worked around without any loss. `faults` name all corrupt files and Raft logs, even
    those that hold nothing that is needed.
    """

    path: Path
    ident: StoreIdent | None = None
    error: str = ""
    lost: tuple[UncoveredKeys, ...] = ()
    uncertain: tuple[UncoveredKeys, ...] = ()
    repairs: tuple[str, ...] = ()
    faults: tuple[str, ...] = ()


class Assignment(Struct, frozen=True):
    """The store from which each key is read, and the keys that no store has intact.

    - `stores`: the findings for the open stores, in their order, and then for the others.
    - `lost`, `uncertain`: the keys that no replica can supply intact, in key order.
    - `without_quorum`: the IDs of the Regions without a Raft quorum.
    - `minority`: the Regions that would have no quorum even if the stores were undamaged.
    - `gaps`: the keys that no Region covers, although damage does not explain that.
    - `moved`: by store index, the keys that are read there instead of from the selected replica.
    - `current`: by store index, the keys for which the store is current and undamaged.
    - `settled`: the Regions that damage has left without a usable Raft log or a quorum. All of
      their keys are in `lost` or `uncertain`.
    - `adopted`: the keys that no Region covers because of the damage.
    """

    stores: tuple[StoreFindings, ...]
    lost: tuple[UncoveredKeys, ...] = ()
    uncertain: tuple[UncoveredKeys, ...] = ()
    without_quorum: tuple[int, ...] = ()
    minority: tuple[int, ...] = ()
    gaps: KeySet = NO_KEYS
    moved: tuple[KeySet, ...] = ()
    current: tuple[KeySet, ...] = ()
    settled: frozenset[int] = frozenset()
    adopted: KeySet = NO_KEYS

    @property
    def doubtful(self) -> KeySet:
        """The keys that are lost or uncertain."""
        return _keys_of((*self.lost, *self.uncertain))


def assign(
    stores: SalvagedStores,
    scope: Scope,
    is_cancelled: Callable[[], bool],
    replicas: ReplicaCheck | None = None,
) -> Assignment:
    """Find the damage in each store, and decide from which store each key is read.

    A replica counts as damaged where `replicas` shows that no majority agrees with it. Raise
    AccessError if keys would be lost or uncertain without a store that the user may not read.
    """
    found = _Assigner(stores, scope, is_cancelled, replicas).assign()
    if found.doubtful & scope.asked:
        refuse_denied(stores.left_out)
    return found


def _keys_of(ranges: Iterable[UncoveredKeys]) -> KeySet:
    return KeySet.of(each.keys for each in ranges)


class _Replica(Struct, frozen=True):
    """A replica with data, its raw user keys, and the index of its store."""

    number: int
    status: ReplicaStatus
    keys: KeySet


class _Rest(Struct, frozen=True):
    """The keys of a Region that no up-to-date replica has intact, and that still need a store.

    `selected` is the index of the selected replica's store, and `current` are the indexes of all
    up-to-date stores. `doubt` explains why no replica is provably up to date, or is "".
    """

    keys: KeySet
    region_id: int
    selected: int
    current: Sequence[int]
    doubt: str


class _Assigner:
    """Decides, one Region at a time, from which of several damaged stores each key is read."""

    def __init__(
        self,
        stores: SalvagedStores,
        scope: Scope,
        is_cancelled: Callable[[], bool],
        replicas: ReplicaCheck | None,
    ) -> None:
        self._stores, self._scope, self._is_cancelled = stores, scope, is_cancelled
        found = stores.inspect(partial(find_damage, scope), is_cancelled)
        damage = [each.prefixed(start) for each, start in zip(found, stores.prefixes, strict=True)]
        if replicas is not None and replicas.differences:
            pairs = zip(damage, stores.sources, strict=True)
            damage = [self._with_doubts(own, source, replicas) for own, source in pairs]
        self._findings = [
            StoreFindings(path, source.ident, "", own.lost, own.uncertain, own.repairs, own.faults)
            for path, source, own in zip(stores.paths, stores.sources, damage, strict=True)
        ]
        self._doubts = [each.doubts for each in damage]
        self._lost_in = [_keys_of(each.lost) for each in self._findings]
        self._unsure_in = [_keys_of(each.uncertain) for each in self._findings]
        self._why_lost = [KeyReasons(each.lost) for each in self._findings]
        self._why_unsure = [KeyReasons(each.uncertain) for each in self._findings]
        self._touched_in = [each.touched for each in damage]
        self._incomplete_in = [each.incomplete for each in damage]
        self._unlogged = KeySet.of(keys for each in damage for keys in each.unlogged.ranges)
        self._rests: list[_Rest] = []
        self._statuses = [
            {status.region_id: status for status in source.replica_statuses}
            for source in stores.sources[: stores.elected]
        ]
        self._pieces: Sequence[KeyRange] = ALL_KEYS.ranges
        self._replicas_at: list[list[_Replica]] | None = None
        self._moved: list[list[KeyRange]] = [[] for _ in stores.sources]
        self._current: list[list[KeyRange]] = [[] for _ in stores.sources]
        self._lost: list[UncoveredKeys] = []
        self._uncertain: list[UncoveredKeys] = []
        self._absent = [each.error for each in stores.left_out]
        self._absent += (each[-1] for each in self._doubts[stores.elected :])

    def _with_doubts(
        self, damage: StoreDamage, source: OpenStore, replicas: ReplicaCheck
    ) -> StoreDamage:
        store_id = source.ident.store_id
        spans = (self._span(status) for status in source.replica_statuses if status.has_data)
        doubts = replicas.doubts(store_id, KeySet.of(keys for e in spans for keys in e.ranges))
        return replace(
            damage,
            uncertain=disjoint_lost_keys((*damage.uncertain, *doubts), ALL_KEYS),
            incomplete=damage.incomplete | replicas.last_resort(store_id),
        )

    def assign(self) -> Assignment:
        stores = self._stores
        lacking: list[int] = []
        minority, settled = [], set()
        gaps = adopted = NO_KEYS
        if stores.regions is None or stores.choices is None:
            self._assign(ALL_KEYS, 0, 0, [0], "")
        else:
            region_map = stores.regions.region_map
            ranges = make_plan(None, b"", b"", region_map, self._scope.has_plain_keys).ranges
            covered = [each.raw_keys for each in ranges]
            gaps = ALL_KEYS - KeySet.of(covered)
            self._pieces = sorted((*covered, *gaps.ranges), key=lambda each: each.start_key)
            for brange, keys in zip(ranges, covered, strict=True):
                choice = stores.choices[brange.region.id]
                doubt = self._doubt(choice)
                if doubt:
                    settled.add(choice.region_id)
                elif not choice.has_majority:
                    minority.append(choice.region_id)
                if doubt or choice.lacking:
                    lacking.append(choice.region_id)
                current = [] if doubt else self._current_replicas(choice)
                selected = stores.regions.numbers.get(choice.region_id, 0)
                self._assign(KeySet((keys,)), choice.region_id, selected, current, doubt)
            adopted = self._adopt(gaps)
        self._assign_rests()
        return Assignment(
            (*self._findings, *(StoreFindings(e.path, error=e.error) for e in stores.left_out)),
            disjoint_lost_keys(self._lost, ALL_KEYS),
            _joined(disjoint_lost_keys(self._uncertain, ALL_KEYS)),
            tuple(lacking),
            tuple(minority),
            gaps - adopted,
            tuple(map(KeySet.of, self._moved)),
            tuple(map(KeySet.of, self._current)),
            frozenset(settled),
            adopted,
        )

    def _adopt(self, gaps: KeySet) -> KeySet:
        """Choose stores for keys whose Region record may have been lost, and return those keys.

        `gaps` are the keys that no known Region covers. Only the gaps that a damaged store can
        explain are assigned.
        """
        causes = [*self._absent, *(e.reason for f in self._findings for e in f.uncertain)]
        adopted = (
            gaps
            if self._absent
            else gaps & KeySet.of(keys for each in self._unsure_in for keys in each.ranges)
        )
        if adopted:
            self._assign(adopted, 0, 0, [], f"no Region record covers these keys: {causes[0]}")
        return adopted

    def _doubt(self, choice: Choice) -> str:
        """Describe the damage because of which no replica of a Region is provably up to date.

        Return "" if there is no such damage.
        """
        if choice.is_troubled:
            return choice.unfit
        causes, present, damaged = list(self._absent), set(), set()
        for number, statuses in enumerate(self._statuses):
            status = statuses.get(choice.region_id)
            store_id = self._stores.sources[number].ident.store_id
            if status is not None and status.trouble:
                causes.append(self._stores.prefixes[number] + status.trouble)
                damaged.add(store_id)
            elif self._doubts[number] and (status is None or not status.last_term):
                # The replica may have been lost, instead of not having been created yet.
                causes.append(self._doubts[number][0])
                damaged.add(store_id)
            else:
                present.add(store_id)
        groups = [set(each) for each in (choice.config.voters, choice.config.outgoing) if each]

        def is_quorum(stores: set[int], more: int = 0) -> bool:
            return all((len(voters & stores) + more) * 2 > len(voters) for voters in groups)

        if not causes or (choice.has_majority and is_quorum(present)):
            return ""
        if not choice.has_majority and not is_quorum(present | damaged, len(self._absent)):
            return ""
        return (
            "the Region has no Raft quorum among the undamaged replicas, so acknowledged writes "
            f"may be missing: {causes[0]}"
        )

    def _current_replicas(self, choice: Choice) -> list[int]:
        """Return the indexes of the stores that have an up-to-date replica of a Region.

        The selected replica's store comes first. The other stores have applied the Raft log at
        least as far.
        """
        if choice.best is None:
            return []
        best, selected = choice.best.replica_status, choice.best.number
        return [selected] + [
            number
            for number, statuses in enumerate(self._statuses)
            if number != selected
            and (status := statuses.get(choice.region_id)) is not None
            and status.has_data
            and not status.trouble
            and status.applied_to >= best.applied_to
            and status.version == best.version
        ]

    def _assign(
        self, keys: KeySet, region_id: int, selected: int, current: Sequence[int], doubt: str
    ) -> None:
        """Assign each of a Region's `keys` to an up-to-date store that has the key intact.

        `current` are the indexes of the up-to-date stores, and `selected` is the index of the
        selected replica's store. Keys that remain are queued for `_assign_rests`, together with
        `doubt`, the reason why no replica is provably up to date.
        """
        left = keys
        intact = {n: keys - self._lost_in[n] - self._unsure_in[n] for n in current}
        # Prefer a replica that has lost no value here, since resolving a lock may need any value.
        for number in current:
            self._current[number] += intact[number].ranges
            untouched = intact[number] - self._touched_in[number]
            left -= self._take(left & untouched, number, selected)
        for number in current:
            left -= self._take(left & intact[number], number, selected)
        if left:
            self._rests.append(_Rest(left, region_id, selected, current, doubt))

    def _take(self, keys: KeySet, number: int, selected: int) -> KeySet:
        """Assign `keys` to the store with index `number`, and return the keys."""
        if number != selected:
            self._moved[number] += keys.ranges
        return keys

    def _assign_rests(self) -> None:
        """Choose stores for the keys that no up-to-date replica has intact.

        Where a store has lost WAL writes, the stores are first ranked by how much data they have.
        """
        is_several = len(self._stores.sources) > 1
        unlogged = self._unlogged & self._scope.asked if is_several else NO_KEYS
        ranges = [keys for rest in self._rests for keys in (rest.keys & unlogged).ranges]
        ranges.sort(key=lambda each: each.start_key)
        ranked = (
            rank_stores(self._stores, ranges, self._scope, self._is_cancelled) if ranges else []
        )
        pieces = [keys for keys, _ in ranked]
        for rest in self._rests:
            for place in (n for keys in rest.keys.ranges for n in overlapping(pieces, keys)):
                piece, order = ranked[place]
                self._assign_rest(replace(rest, keys=KeySet((piece,))), order)
            if others := rest.keys - unlogged:
                self._assign_rest(replace(rest, keys=others), None)

    def _assign_rest(self, rest: _Rest, order: Sequence[int] | None) -> None:
        """Choose a damaged or lagging replica for the keys of `rest`, and record them as uncertain.

        Keys that no store can read are recorded as lost. `order` has the store indexes, the most
        complete store first, or is None if the stores were not ranked.
        """
        keys = left = rest.keys
        region_id, current, doubt = rest.region_id, rest.current, rest.doubt
        damage = [
            each
            for n in current
            for reasons in (self._why_lost[n], self._why_unsure[n])
            for each in reasons.of(left.ranges)
        ]
        fallback = [UncoveredKeys(KeyRange(b"", b""), 0, doubt or "no replica can be read")]
        replicas = [*((n, keys) for n in current), *self._other_replicas(keys, region_id)]
        if order is not None:
            replicas.sort(key=lambda each: order.index(each[0]))
        whole = [(n, held - self._incomplete_in[n]) for n, held in replicas]
        for number, held in (*whole, *replicas):
            if not left:
                return
            if taken := left & (held - self._lost_in[number]):
                left -= self._take(taken, number, rest.selected)
                own = self._why_unsure[number].of(taken.ranges)
                path = self._stores.sources[number].path
                older = [
                    UncoveredKeys(e.keys, 0, f"{e.reason}; read from {path}, which may be behind")
                    for e in damage
                ]
                self._uncertain += _explained(taken, region_id, [*own, *older, *fallback])
        lost = [each for reasons in self._why_lost for each in reasons.of(left.ranges)]
        # Lost keys with a Region ID are cut out of the plan; the others are skipped while reading.
        self._lost += _explained(left, region_id if doubt else 0, [*lost, *fallback])

    def _other_replicas(self, keys: KeySet, region_id: int) -> Iterator[tuple[int, KeySet]]:
        """Yield (store index, subset of `keys`) for each store that may have data for `keys`.

        Lagging replicas are included, and the most up-to-date replica comes first.
        """
        found: list[tuple[tuple[int, int, int], int, KeySet]] = []
        for replica in self._replicas_near(keys):
            number, status, held = replica.number, replica.status, keys & replica.keys
            if status.trouble:  # Only its keys that are marked as uncertain can be read.
                held &= self._unsure_in[number]
            if held:
                found.append(((status.version, status.applied_to, -number), number, held))
        for _, number, held in sorted(found, key=lambda each: each[0], reverse=True):
            yield number, held
        for number in range(self._stores.elected, len(self._stores.sources)):
            yield number, keys
        for number, statuses in enumerate(self._statuses):
            if region_id not in statuses:  # The store may have lost the Region's metadata.
                yield number, keys & self._unsure_in[number]

    def _replicas_near(self, keys: KeySet) -> Iterable[_Replica]:
        """Return the replicas that may hold some of `keys`, judging by Region boundaries alone."""
        if self._replicas_at is None:
            self._replicas_at = [[] for _ in self._pieces]
            for number, statuses in enumerate(self._statuses):
                for status in statuses.values():
                    replica = _Replica(number, status, self._span(status))
                    for place in self._places(replica.keys if status.has_data else NO_KEYS):
                        self._replicas_at[place].append(replica)
        near = (each for place in self._places(keys) for each in self._replicas_at[place])
        return {(each.number, each.status.region_id): each for each in near}.values()

    def _places(self, keys: KeySet) -> Iterator[int]:
        return (place for each in keys.ranges for place in overlapping(self._pieces, each))

    def _span(self, status: ReplicaStatus) -> KeySet:
        is_plain = self._scope.has_plain_keys
        try:
            bounds = [to_raw_key(key, is_plain) for key in (status.start_key, status.end_key)]
        except CorruptionError:
            return NO_KEYS  # The replica holds data of the other mode, RawKV or transactional.
        return KeySet.of([KeyRange(*bounds)])


def _joined(ranges: Iterable[UncoveredKeys]) -> tuple[UncoveredKeys, ...]:
    """Merge adjacent lost or uncertain key ranges that have the same Region and reason."""
    found: list[UncoveredKeys] = []
    for each in ranges:
        start_key = each.keys.start_key
        if (
            found
            and (last := found[-1]).keys.end_key == start_key
            and (last.region_id, last.reason) == (each.region_id, each.reason)
        ):
            start_key = found.pop().keys.start_key
        found.append(replace(each, keys=KeyRange(start_key, each.keys.end_key)))
    return tuple(found)


def _explained(
    keys: KeySet, region_id: int, reasons: Sequence[UncoveredKeys]
) -> Iterator[UncoveredKeys]:
    """Split `keys` into ranges, and yield each with the reason why it is lost or uncertain.

    The reason is taken from the first entry of `reasons` that covers the range.
    """
    for each in disjoint_lost_keys(reasons, keys):
        yield UncoveredKeys(each.keys, region_id, each.reason)
