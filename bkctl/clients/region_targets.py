"""Find for each Region a Raft index, its target, that no acknowledged write exceeds.

A committed entry is in the logs of a majority of the voters, and stays there. So the lowest index
that some majority does not exceed is at least the commit index. The greatest index would not do:
the uncommitted entries of a deposed leader may never be applied.

The voters come from PD, whose record can be outdated. A target therefore counts only once a replica
has applied it and still has PD's epoch. That shows that no split, merge or membership change was
committed before the voters were asked.

Most Regions of a large cluster are idle. If the followers are a majority and have applied the
target, the leader has committed it too, and is not asked.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import islice

from bkctl.clients.pd import PdClient
from bkctl.clients.replica_positions import PositionReader, Positions, ReplicaPosition
from bkctl.keys import KeyRange, KeySet
from bkctl.regions.region import Region
from bkctl.store.datadir.proof import RegionTarget

# Followers learn of a commit with the next heartbeat, which is up to two seconds later.
_PAUSES = (0.05, 0.15, 0.3, 0.5, 0.5, 0.5, 1.0, 1.0)
# This many Regions are cheap to ask about: with their leaders, and after each short pause.
_FEW_REGIONS, _SHORT_PAUSE = 64, 0.1
_PAGE = 4096
_UNKNOWN = 1 << 64
# The two sets of voters of a joint consensus. Otherwise they are the same set.
_HALVES = ("Voter", "IncomingVoter"), ("Voter", "DemotingVoter")


class RegionPoll:
    """Collects the answers of one Region's replicas; `target` is set once it is confirmed.

    Without `asks_all`, `spare` is the leader, which the first round may leave out.
    """

    def __init__(self, region: Region, *, asks_all: bool = True) -> None:
        self.region = region
        self.spare = None if asks_all else region.leader
        self.target: RegionTarget | None = None
        self._lowest: dict[int, int] = {}
        self._latest: dict[int, ReplicaPosition] = {}

    def record(self, positions: Positions) -> None:
        """Record one round of answers. The target never rises, so a busy replica can reach it."""
        region, self._latest, self.spare = self.region, {}, None
        for peer in region.peers:
            position = positions.get(peer.store_id, {}).get(region.id)
            if position is not None and position.peer_id == peer.id:
                self._latest[peer.store_id] = position
                self._lowest[peer.id] = min(
                    position.last_index, self._lowest.get(peer.id, _UNKNOWN)
                )
        index, epoch = max(map(self._majority_index, _HALVES)), region.epoch
        if any(
            each.is_normal
            and (each.version, each.conf_ver) == (epoch.version, epoch.conf_ver)
            and each.applied >= index
            for each in self._latest.values()
        ):
            keys = region.start_key, region.end_key
            self.target = RegionTarget(*keys, region.id, epoch.version, index)

    def stores_to_ask(self, only_store: int = 0) -> list[int]:
        """Return all of the Region's stores until the target is confirmed, and then those that lag.

        If `only_store` is set, no other store is waited for.
        """
        if self.target is None:
            return [peer.store_id for peer in self.region.peers]
        return [
            store_id
            for store_id, each in self._latest.items()
            if only_store in (0, store_id)
            and each.version <= self.target.version
            and (each.applied < self.target.index or not each.is_normal)
        ]

    def _majority_index(self, roles: tuple[str, ...]) -> int:
        voters = (peer.id for peer in self.region.peers if peer.role in roles)
        indexes = sorted(self._lowest.get(each, _UNKNOWN) for each in voters)
        return indexes[len(indexes) // 2] if indexes else _UNKNOWN


class TargetSearch:
    """Finds the targets of all Regions of some keys, or with `only_store`, of that store's Regions.

    `targets` are keyed by Region ID and epoch version. `positions` has each replica's last answer.
    For a leader that was not asked, it has the applied index 0, and the target as the last index,
    so that the check for a copy of the store still asks about a snapshot that is further ahead.
    """

    def __init__(self, pd: PdClient, reader: PositionReader, only_store: int = 0) -> None:
        self._pd, self._reader, self._only_store = pd, reader, only_store
        self.targets: dict[tuple[int, int], RegionTarget] = {}
        self.positions: Positions = defaultdict(dict)

    def run(self, keys: KeySet) -> None:
        """Find the targets of `keys`, and give lagging replicas four seconds to reach them.

        Raise ClusterError if PD does not list the Regions.
        """
        numbered = enumerate(self._regions(keys))
        left = self._ask(RegionPoll(each, asks_all=n < _FEW_REGIONS) for n, each in numbered)
        for pause in _PAUSES:
            rounds = max(1, round(pause / _SHORT_PAUSE)) if len(left) <= _FEW_REGIONS else 1
            for _ in range(rounds):
                if not left:
                    return
                self._pd.wait(pause / rounds)
                left = self._ask(self._renewed(left, keys))

    def _renewed(self, left: list[RegionPoll], keys: KeySet) -> list[RegionPoll]:
        """Return the polls for the next round, asking PD again about Regions without a target."""
        unsure = {(e.region.id, e.region.epoch): e for e in left if e.target is None}
        spans = (KeyRange(e.region.start_key, e.region.end_key) for e in unsure.values())
        regions = self._regions(KeySet.of(spans) & keys)
        polls = [unsure.get((each.id, each.epoch)) or RegionPoll(each) for each in regions]
        return [*polls, *(each for each in left if each.target is not None)]

    def _regions(self, keys: KeySet) -> Iterator[Region]:
        listed = KeySet(())
        for span in keys.ranges:
            for rest in (KeySet((span,)) - listed).ranges:
                for region in self._pd.scan_regions(rest.start_key, rest.end_key):
                    listed = KeySet((KeyRange(b"", region.end_key),))
                    if not self._only_store or region.peer_on(self._only_store):
                        yield region

    def _ask(self, polls: Iterable[RegionPoll]) -> list[RegionPoll]:
        """Ask the replicas once, and return the polls that need another round."""
        left, unasked = [], iter(polls)
        while page := list(islice(unasked, _PAGE)):
            self._ask_page(page)
            for poll in page:
                if (target := poll.target) is not None:
                    self.targets[target.region_id, target.version] = target
                if set(poll.stores_to_ask(self._only_store)) - self._reader.silent.keys():
                    left.append(poll)
        return left

    def _ask_page(self, page: list[RegionPoll]) -> None:
        """Ask the replicas of some Regions, but a spare leader only if that is necessary."""
        only_store, positions = self._only_store, Positions()
        spares = {e: e.spare for e in page if e.spare and e.spare.store_id != only_store}
        asked = [
            (poll, store_id)
            for poll in page
            for store_id in poll.stores_to_ask(only_store)
            if poll not in spares or store_id != spares[poll].store_id
        ]
        self._read(asked, page, positions)
        open_polls = []
        for poll, peer in spares.items():
            if poll.target is None or poll.stores_to_ask(only_store):
                open_polls.append(poll)
                continue
            epoch, index = poll.region.epoch, poll.target.index
            assumed = ReplicaPosition(peer.id, epoch.version, epoch.conf_ver, 0, index, True)
            self.positions[peer.store_id][poll.region.id] = assumed
        if open_polls:
            self._read([(e, spares[e].store_id) for e in open_polls], open_polls, positions)

    def _read(
        self, asked: list[tuple[RegionPoll, int]], polls: list[RegionPoll], positions: Positions
    ) -> None:
        """Add the answers of the `asked` Regions and stores to `positions`, and tell `polls`."""
        wanted = defaultdict(list)
        for poll, store_id in asked:
            wanted[store_id].append(poll.region.id)
        for store_id, found in self._reader.read(wanted).items():
            positions.setdefault(store_id, {}).update(found)
            self.positions[store_id].update(found)
        for poll in polls:
            poll.record(positions)
