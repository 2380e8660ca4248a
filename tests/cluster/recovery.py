"""Adds the two kinds of unsafe recovery to the cluster model.

Sources: PD's pkg/unsaferecovery and the force leader in TiKV's raftstore for the online kind, and
TiKV's src/server/debug.rs and cmd/tikv-ctl for the offline kind. A recovery starts a new history,
so `truth` is afterwards rebuilt from what the remaining stores have.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

from tests.cluster.commands import Change, Command, Commit, Peer, Region, Split
from tests.cluster.machine import TRUTH, Replica, Store
from tests.cluster.scheduled import ScheduledCluster
from tests.cluster.simulator import Lead
from tests.cluster.writes import KEYS

_MOST_PLANS = 20


class UnfinishedError(Exception):
    """The recovery does not end with one working Region for each key."""


def _epoch(region: Region) -> tuple[int, int]:
    return region.version, region.conf_ver


class RecoverableCluster(ScheduledCluster):
    """A cluster that can be forced to go on without the stores in `gone`.

    `diverged` has the keys whose Regions were forced or created, and `created` those Regions that
    were created empty.
    """

    def __init__(self, seed: int, count: int) -> None:
        super().__init__(seed, count)
        self.diverged: set[bytes] = set()
        self.created: list[Region] = []
        self._is_recovering = False
        # The store of the force leader, by Region ID.
        self._forced: dict[int, int] = {}

    def recover_online(self) -> None:
        """Run the stages of PD's `unsafe remove-failed-stores`."""
        self._is_recovering = True
        for _ in range(_MOST_PLANS):
            tree = self._newest_regions()
            lost = [each for _, each in tree if not self._can_elect(each.region)]
            unled = [each for each in lost if not self._has_force_leader(each.region.id)]
            stray = [
                (store, each)
                for store, each in self.replicas()
                if not self._can_elect(each.region)
                and all(each.region.id != kept.region.id for _, kept in tree)
            ]
            if unled:
                for each in [each for each in unled if each.pending(Commit)] or unled:
                    self._force_leader(each.region.id)
            elif lost or stray:
                for store, each in stray:
                    store.destroy(each)
                for each in lost:
                    self._demote_failed_voters(each.region.id)
                self._exit_force_leaders()
            else:
                self._fill_gaps(tree)
                self._exit_force_leaders()
                self._start_history()
                return
            self.settle()
        raise UnfinishedError

    def _can_elect(self, region: Region) -> bool:
        return region.has_quorum(self.stores.keys() - self.gone)

    def _newest_regions(self) -> list[tuple[Store, Replica]]:
        """Return PD's choice of reported replicas in key order: by epoch, without overlaps."""
        reports = self.replicas()
        self.rng.shuffle(reports)
        reports.sort(key=lambda each: _epoch(each[1].region), reverse=True)
        seen: set[int] = set()
        tree: list[tuple[Store, Replica]] = []
        for store, each in reports:
            region = each.region
            if region.id not in seen and not any(region.overlaps(r.region) for _, r in tree):
                tree.append((store, each))
            seen.add(region.id)
        return sorted(tree, key=lambda each: each[1].region.start)

    def _has_force_leader(self, region_id: int) -> bool:
        led = self.leader_of(region_id)
        return led is not None and self._forced.get(region_id) == led[0].id

    def _force_leader(self, region_id: int) -> None:
        """Elect the most advanced peer. It needs the vote of each remaining voter, and no other."""
        peers = self.replicas(region_id)
        store, leader = max(peers, key=lambda each: (each[1].term, each[1].last, each[1].commit))
        voters = set().union(*leader.region.voters)
        is_outvoted = any(s.id in voters and each.log > leader.log for s, each in peers)
        if is_outvoted or self._can_elect(leader.region) or not leader.has_data:
            raise UnfinishedError
        leader.term += 1
        self._forced[region_id] = store.id
        self.leads[region_id, store.id] = Lead(leader.term)
        self.propose(store, leader, None)
        self._note_divergence(leader.region)

    def _demote_failed_voters(self, region_id: int) -> None:
        """Leave any joint state, make the failed voters learners, and promote a learner leader."""
        self._leave_joint_state(region_id)
        if (led := self._ready(region_id)) is None or self._can_elect(led[1].region):
            return
        store, peers = led[0], led[1].region.peers
        demoted = [("learn", p) for p in peers if p.store in self.gone and p.role == "voter"]
        promoted = [("add", p) for p in peers if p.store == store.id and p.role == "learner"]
        self._step(region_id, Change((*demoted, *promoted)))
        self._leave_joint_state(region_id)

    def _leave_joint_state(self, region_id: int) -> None:
        if (led := self._ready(region_id)) and led[1].region.is_joint:
            self._step(region_id, Change(()))

    def _exit_force_leaders(self) -> None:
        for own in self._forced.items():
            self.leads.pop(own, None)
        self._forced.clear()

    def _fill_gaps(self, tree: list[tuple[Store, Replica]]) -> None:
        """Create a Region with the epoch 1/1 in each gap, on the store that reported the next."""
        store, start = self.rng.choice(self.running), b""
        for store, each in tree:
            if each.region.start != start:
                self._create(store, start, each.region.start, version=1)
            start = each.region.end
        if start or not tree:
            self._create(store, start, b"", version=1)

    def _create(self, store: Store, start: bytes, end: bytes, *, version: int) -> None:
        region = Region(self.new_id(), start, end, version, 1, (Peer(self.new_id(), store.id),))
        if any(region.overlaps(each.region) for _, each in self.replicas()):
            raise UnfinishedError
        replica = store.replicas[region.id] = Replica(region, region.peers[0].id)
        store.put_record(replica)
        self.created.append(region)
        self._note_divergence(region)

    def recover_offline(self, *, all_regions: bool) -> None:
        """Run `tikv-ctl unsafe-recover remove-fail-stores` on each store, then `recreate-region`.

        Without `all_regions`, only the Regions that have lost their quorum are named.
        """
        self._is_recovering = True
        self.leads.clear()
        lost = {each.region.id for _, each in self.replicas() if not self._can_elect(each.region)}
        for store, each in self.replicas():
            if each.region.id in lost:
                self._note_divergence(each.region)
            if all_regions or each.region.id in lost:
                self._remove_failed_peers(store, each)
        for region in self.regions:
            if not any(region.overlaps(each.region) for _, each in self.replicas()):
                store = self.rng.choice(self.running)
                self._create(store, region.start, region.end, version=region.version + 1)
        self._start_history()

    def _remove_failed_peers(self, store: Store, replica: Replica) -> None:
        """Rewrite a replica's peers, as with --promote-learner. The epoch stays as it is."""
        if replica.pending(Split) or replica.pending(Change):
            # The stores could apply such an entry to different peers, and then disagree.
            raise UnfinishedError
        peers = tuple(peer for peer in replica.region.peers if peer.store not in self.gone)
        if len(peers) == 1 and peers[0].role == "learner":
            peers = (replace(peers[0], role="voter"),)
        replica.region = replace(replica.region, peers=peers)
        store.put_record(replica)

    def _note_divergence(self, region: Region) -> None:
        self.diverged.update(filter(region.has, KEYS))

    def _start_history(self) -> None:
        """Make the remaining stores' Regions the truth, if they agree and cover each key once."""
        self.settle()
        truth = Store(TRUTH)
        for store, each in self.replicas():
            if (led := self._ready(each.region.id)) is None:
                raise UnfinishedError
            leader, data = led[1], led[0].in_region(each.region)
            if (each.region, each.applied) != (leader.region, leader.applied):
                raise UnfinishedError
            if store.in_region(each.region) != data:
                raise UnfinishedError
            truth.replicas[each.region.id] = replace(leader, entries=dict(leader.entries))
            truth.write(dict(data), sync=True)
        old, self.truth = self.truth, truth
        regions = self.regions
        is_tiled = all(left.end == right.start != b"" for left, right in pairwise(regions))
        if not is_tiled or regions[0].start or regions[-1].end:
            raise UnfinishedError
        for (family, key), value in old.data.items():
            if key[:1] == b"z" and family == "write" and key[1:-8] not in self.diverged:
                assert truth.data[family, key] == value, "a Region with a quorum lost a write"
        self.history = {region.id: [(5, region)] for region in regions}
        self.parents = {}
        self._is_recovering = False

    def propose(self, store: Store, replica: Replica, command: Command | None) -> None:
        if not (isinstance(command, Commit) and replica.region.id in self._forced):
            super().propose(store, replica, command)

    def _can_lead(self, store: Store, region: Region) -> bool:
        return self._forced.get(region.id) == store.id or super()._can_lead(store, region)

    def _commit(self, leader: Replica, lead: Lead) -> None:
        """Commit as usual, or for a force leader what all remaining voters have."""
        super()._commit(leader, lead)
        if leader.region.id in self._forced:
            voters = (p for p in leader.region.peers if p.role != "learner")
            matches = [lead.match.get(p.id, 0) for p in voters if p.store not in self.gone]
            index = min(matches, default=leader.last)
            if leader.term_of(index) == leader.term:
                leader.commit = max(leader.commit, index)

    def _record(self, leader: Replica) -> None:
        if not self._is_recovering:
            super()._record(leader)

    def _is_merged(self, region_id: int) -> bool:
        if self._is_recovering:
            return self._merged_into(region_id) is not None
        return super()._is_merged(region_id)
