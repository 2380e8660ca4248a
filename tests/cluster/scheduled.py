"""Adds PD's operators to the cluster model: it splits, merges and moves Regions on purpose.

Each step of an operator is a Raft proposal, after which the running stores catch up. A step does
nothing if its Region has no leader.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from tests.cluster.commands import (
    Change,
    Command,
    Commit,
    Compact,
    Peer,
    Prepare,
    Region,
    Split,
    changed,
)
from tests.cluster.machine import Replica, Store, apply_next
from tests.cluster.simulator import Cluster, Lead
from tests.cluster.writes import KEYS, a_write

Leader = tuple[Store, Replica, Lead]
_MOST_ROUNDS = 200


class ScheduledCluster(Cluster):
    """A cluster with `count` stores. Those in `gone` have stopped and never start again.

    Those in `leaving` get no new peers. The stores in `doomed` stop at the proposal that brings
    `countdown` to zero, which may then have reached any of the peers.
    """

    most_regions = 16

    def __init__(self, seed: int, count: int) -> None:
        super().__init__(seed)
        self.stores = {n: self.stores.get(n) or Store(n) for n in range(1, count + 1)}
        self.gone: set[int] = set()
        self.leaving: set[int] = set()
        self.doomed: list[Store] = []
        self.countdown = 0
        self.max_replicas = 3

    @property
    def running(self) -> list[Store]:
        return [store for store in self.stores.values() if store.is_up]

    @property
    def regions(self) -> list[Region]:
        """The committed Regions, in key order."""
        there = (each.region for each in self.truth.replicas.values() if each.is_there)
        return sorted(there, key=lambda region: region.start)

    def add_store(self) -> None:
        number = self.new_id()
        self.stores[number] = Store(number)

    def stop_for_good(self, number: int) -> None:
        self.stores[number].is_up = False
        self.gone.add(number)
        self.leaving.add(number)

    def start_all(self) -> None:
        for store in self.stores.values():
            store.is_up = store.id not in self.gone

    def turn(self, region_id: int) -> None:
        super().turn(region_id)
        for number in self.gone:
            self.stores[number].is_up = False

    def _changes(self, region: Region, own: int) -> tuple[tuple[str, Peer], ...] | None:
        """Return a random change that PD could ask for: none that relies on a leaving store."""
        changes = super()._changes(region, own)
        if not changes:
            return changes
        after = changed(region, Change(changes))
        if after is None or not after.has_quorum(self.stores.keys() - self.gone):
            return None
        gaining = {p.store for kind, p in changes if kind == "add" or p.store not in region.stores}
        return None if gaining & self.leaving else changes

    def settle(self) -> None:
        """Run the running stores without message loss until nothing changes."""
        for _ in range(_MOST_ROUNDS):
            before = self._progress()
            for region_id in sorted({each.region.id for _, each in self.replicas()}):
                self._drive(region_id)
            if self._progress() == before and not self._remove_stale_peers():
                return
        raise AssertionError("the cluster model does not come to rest")

    def replicas(self, region_id: int = 0) -> list[tuple[Store, Replica]]:
        """Return the running stores' replicas of one Region or of all, without tombstones."""
        return [
            (store, each)
            for store in self.running
            for each in ([store.replicas.get(region_id)] if region_id else store.replicas.values())
            if each is not None and each.is_there
        ]

    def leader_of(self, region_id: int) -> Leader | None:
        """Return the Region's leader with the highest term among those that reach a quorum."""
        found = [
            (store, replica, lead)
            for store, replica in self.replicas(region_id)
            if (lead := self.leads.get((region_id, store.id)))
            and lead.term == replica.term
            and self._can_lead(store, replica.region)
        ]
        return max(found, key=lambda each: each[2].term, default=None)

    def _can_lead(self, store: Store, region: Region) -> bool:
        reached = set()
        for peer in region.peers:
            other = self.stores[peer.store]
            kept = other.replicas.get(region.id)
            is_kept = kept is not None and kept.peer_id == peer.id and kept.is_there
            if other.is_up and (kept is None or kept.peer_id < peer.id or is_kept):
                reached.add(other.id)
        return region.has_quorum(reached)

    def _progress(self) -> list[tuple[int, ...]]:
        # A leader without a quorum proposes the commit of a merge again and again, in vain.
        led = set(filter(self.leader_of, {each.region.id for _, each in self.replicas()}))
        logs = [
            (r.term, r.last if r.region.id in led else 0, r.commit, len(store.batches))
            for store, r in self.replicas()
        ]
        leads = (lead for (region_id, _), lead in self.leads.items() if region_id in led)
        return [*logs, *(tuple(lead.match.values()) for lead in leads)]

    def _drive(self, region_id: int) -> None:
        if (led := self.leader_of(region_id)) is None:
            candidates = self.replicas(region_id)
            self.rng.shuffle(candidates)
            any(self._take_over(store, replica) for store, replica in candidates)
        elif not self._is_replicated(led):
            for peer in led[1].region.peers:
                if peer.store != led[0].id and self.stores[peer.store].is_up:
                    # An attempt sends a random number of entries, which can be none.
                    for _ in range(6):
                        self._replicate(led, peer)
            if led[2].term == led[1].term:
                self._commit(led[1], led[2])
        self.install(region_id)
        for store, replica in self.replicas(region_id):
            while replica.has_data and replica.applied < replica.commit:
                if not apply_next(store, replica):
                    break
        self._conclude_merge(region_id)

    def _is_replicated(self, led: Leader) -> bool:
        _, leader, lead = led
        return leader.commit == leader.last and all(
            lead.match.get(peer.id) == leader.last
            and self.stores[peer.store].replicas[leader.region.id].commit == leader.last
            for peer in leader.region.peers
            if self.stores[peer.store].is_up
        )

    def _take_over(self, store: Store, replica: Replica) -> bool:
        """Let a peer campaign if its pre-vote succeeds, and return whether it is the leader."""
        region = replica.region
        voters = {
            other.id: each
            for other, each in self.replicas(region.id)
            if (peer := region.peer_on(other.id))
            and peer.id == each.peer_id
            and each.log <= replica.log
        }
        if not region.has_quorum(set(voters)):
            return False
        replica.term = max(replica.term, *(each.term for each in voters.values()))
        self.campaign(store, region.id, loss=0)
        led = self.leader_of(region.id)
        return led is not None and led[0] is store

    def _remove_stale_peers(self) -> bool:
        """Destroy the replicas that running peers know to be removed or merged, if any."""
        stale = [(store, each) for store, each in self.replicas() if self._is_stale(store, each)]
        for store, replica in stale:
            store.destroy(replica)
        return bool(stale)

    def _is_stale(self, store: Store, replica: Replica) -> bool:
        region = replica.region
        if led := self.leader_of(region.id):
            peer = led[1].region.peer_on(store.id)
            is_removed = peer is None or peer.id > replica.peer_id
            return is_removed and led[1].region.conf_ver > region.conf_ver
        if (target_id := self._merged_into(region.id)) is None:
            return False
        target = store.replicas.get(target_id)
        if target is None or not target.is_there:
            return True
        return self.leader_of(target_id) is not None and not target.pending(Commit)

    def _merged_into(self, region_id: int) -> int | None:
        """Return the Region into which a remaining store has merged this one, or None."""
        for store in self.stores.values():
            each = store.replicas.get(region_id)
            # The tombstone of a completed merge has no commit index.
            if store.id not in self.gone and each and each.merge and not each.merge[2]:
                return each.merge[1].id
        return None

    def _ready(self, region_id: int) -> Leader | None:
        led = self.leader_of(region_id)
        is_ready = led and led[1].state == "normal" and led[1].applied == led[1].last
        return led if is_ready else None

    def _step(self, region_id: int, command: Command) -> None:
        if (led := self._ready(region_id)) is None:
            return
        self.propose(led[0], led[1], command)
        self.countdown -= 1
        if self.doomed and not self.countdown:
            for _ in range(self.rng.randint(0, 6)):
                self.replicate_some(region_id)
                self.apply_some(region_id)
            for store in self.doomed:
                store.is_up = False
        self.settle()

    def write_keys(self, share: float) -> None:
        """Write to a random `share` of the keys."""
        for region in self.regions:
            if led := self._ready(region.id):
                for key in KEYS:
                    if led[1].region.has(key) and self.rng.random() < share:
                        self.ts += 10
                        self.propose(led[0], led[1], a_write(self.rng, key, self.ts))
        self.settle()

    def truncate_log(self, region_id: int) -> None:
        if (led := self._ready(region_id)) and led[1].applied > led[1].truncated[0]:
            self._step(region_id, Compact(led[1].applied, led[1].log[0]))

    def split_at(self, key: bytes) -> None:
        region = next(each for each in self.regions if each.has(key))
        if key != region.start:
            new_id = self.new_id()
            peer_ids = tuple(self.new_id() for _ in region.peers)
            self._step(region.id, Split(key, new_id, peer_ids, self.rng.random() < 0.8))

    def merge_into(self, source_id: int, target_id: int) -> None:
        """Move a Region's peers to the stores of an adjacent Region, and merge it into that."""
        target = self.truth.replicas[target_id].region
        is_plain = all(peer.role == "voter" for peer in target.peers)
        if not is_plain or not all(self.stores[n].is_up for n in target.stores):
            return
        if self.leaving.intersection(target.stores):
            return
        self.place(source_id, set(target.stores))
        if (led := self._ready(source_id)) is None or self._ready(target_id) is None:
            return
        _, source, lead = led
        target = self.truth.replicas[target_id].region
        places = [sorted((p.store, p.role) for p in e.peers) for e in (source.region, target)]
        low = min(lead.match.get(peer.id, 0) for peer in source.region.peers)
        if places[0] == places[1] and low == source.last:
            self._step(source_id, Prepare(low + 1, target))

    def place(self, region_id: int, wanted: set[int]) -> None:
        """Move a Region's peers until it has a voter on each store in `wanted`, and no other."""
        uses_joint = self.rng.random() < 0.8
        for _ in range(24):
            if (led := self._ready(region_id)) is None:
                return
            store, leader, _ = led
            region = leader.region
            changes = next(self._moves(region, wanted, uses_joint=uses_joint), None)
            if changes is None:
                return
            after = changed(region, Change(changes))
            if after is None or not after.has_quorum({each.id for each in self.running}):
                return
            losing = {peer.store for kind, peer in changes if kind != "add"}
            losing |= {peer.store for peer in region.peers if peer.role == "demoting"}
            if store.id not in losing:
                self._step(region_id, Change(changes))
                continue
            heirs = [each for each in self.replicas(region_id) if each[0].id not in losing]
            if not any(self._take_over(*heir) for heir in heirs):
                return
            self.settle()

    def _moves(
        self, region: Region, wanted: set[int], *, uses_joint: bool
    ) -> Iterator[tuple[tuple[str, Peer], ...]]:
        """Yield the membership changes that bring a Region closer to `wanted`, the next first."""
        if region.is_joint:
            yield ()
        extra = [peer for peer in region.peers if peer.store not in wanted]
        extra.sort(key=lambda peer: self.stores[peer.store].is_up)
        voters = [peer for peer in extra if peer.role == "voter"]
        for peer in region.peers:
            has_peer = any(each.peer_id == peer.id for _, each in self.replicas(region.id))
            if peer.store in wanted and peer.role == "learner" and has_peer:
                promoted = "add", replace(peer, role="voter")
                yield (promoted, ("learn", voters[0])) if voters and uses_joint else (promoted,)
        for peer in extra:
            if peer.role == "learner":
                yield (("remove", peer),)
        for number in sorted(wanted - {*region.stores} - self.gone):
            yield (("learn", Peer(self.new_id(), number, "learner")),)
        if wanted <= region.voters[0]:
            for peer in voters:
                yield (("learn" if uses_joint else "remove", peer),)

    def replenish(self, region_id: int, *, without: int = 0) -> None:
        """Give a Region `max_replicas` voters, on no leaving store and not on `without`."""
        region = self.truth.replicas[region_id].region
        fit = [s.id for s in self.running if s.id not in self.leaving and s.id != without]
        self.rng.shuffle(fit)
        fit.sort(key=lambda number: number not in region.stores)
        if fit:
            self.place(region_id, set(fit[: self.max_replicas]))

    def operate(self, count: int) -> None:
        """Run `count` random operators. Splits use few keys, so that they often repeat."""
        rng = self.rng
        for _ in range(count):
            regions = self.regions
            at = rng.randrange(len(regions))
            region = regions[at]
            (kind,) = rng.choices(("write", "split", "merge", "move", "truncate"), (3, 3, 2, 3, 1))
            if kind == "write":
                self.write_keys(0.3)
            elif kind == "split":
                self.split_at(rng.choice(KEYS[4::4]))
            elif kind == "merge" and at:
                self.merge_into(*rng.sample((regions[at - 1].id, region.id), 2))
            elif kind == "move" and len(self.stores.keys() - self.leaving) > 3:
                self.replenish(region.id, without=rng.choice(region.stores))
            elif kind == "truncate":
                self.truncate_log(region.id)
