"""A Region's target is never below an acknowledged write, and a healthy Region reaches it."""

import random

import pytest

from bkctl.clients import region_targets
from bkctl.clients.pd import PdClient
from bkctl.clients.region_targets import RegionPoll, TargetSearch
from bkctl.clients.replica_positions import PositionReader, ReplicaPosition, parse_position
from bkctl.codec.proto import debug_service_pb2, raft_serverpb_pb2
from bkctl.keys import ALL_KEYS
from bkctl.regions.region import Peer, Region, RegionEpoch
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.data import Change
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.records import encode_key
from tests.support.fake_cluster.state import state_key

ROLES = {"v": "Voter", "l": "Learner", "i": "IncomingVoter", "d": "DemotingVoter"}


def poll_of(roles, conf_ver=1):
    peers = tuple(Peer(n, n, ROLES[role]) for n, role in enumerate(roles, 1))
    return RegionPoll(Region(2, b"", b"", RegionEpoch(conf_ver, 1), peers))


def at(applied, last_index=0, **facts):
    usual = {"version": 1, "conf_ver": 1, "is_normal": True}
    return usual | facts | {"applied": applied, "last_index": last_index or applied}


def record(poll, *answers):
    """Record an answer or None for each store, and return the confirmed target index."""
    poll.record(
        {n: {2: ReplicaPosition(**{"peer_id": n} | e)} for n, e in enumerate(answers, 1) if e}
    )
    return poll.target and poll.target.index


@pytest.mark.parametrize(
    ("roles", "answers", "target"),
    [
        pytest.param("vvv", [at(6), at(9), at(9)], 9, id="lagging follower"),
        pytest.param("vvv", [at(6, 50), at(9), at(9)], 9, id="tail of a deposed leader"),
        pytest.param("vvv", [at(6), at(9), None], 9, id="one silent voter"),
        pytest.param("vvv", [at(6), None, None], None, id="no quorum"),
        pytest.param("vvvv", [at(6), at(6), None, None], None, id="half of the voters"),
        pytest.param("vvv", [at(6, 9), at(6, 9), at(6)], None, id="not applied yet"),
        pytest.param("vvv", [at(6), at(6, peer_id=77), None], None, id="another peer"),
        pytest.param("vvvll", [at(6), at(9), at(9), at(6), at(6)], 9, id="learners"),
        pytest.param("vvid", [at(6), at(9), at(6), at(9)], 9, id="joint, old voters ahead"),
        pytest.param("vvid", [at(6), at(9), at(9), at(6)], 9, id="joint, new voters ahead"),
        pytest.param("vvid", [at(6), None, at(6), None], None, id="joint, one quorum"),
        pytest.param("v", [at(9, version=2)], None, id="split"),
        pytest.param("v", [at(9, conf_ver=2)], None, id="other voters"),
        pytest.param("v", [at(9, is_normal=False)], None, id="merging"),
    ],
)
def test_target_of_a_region(roles, answers, target):
    assert record(poll_of(roles), *answers) == target


def test_a_follower_of_a_busy_region_reaches_the_target():
    poll = poll_of("vvv")
    assert record(poll, at(8, 9), at(7, 9), at(7, 9)) is None
    assert record(poll, at(20, 22), at(19, 22), at(8, 22)) == 9
    assert (poll.stores_to_ask(), poll.stores_to_ask(only_store=2)) == ([3], [])
    assert record(poll, None, None, at(9, 40)) == 9
    assert not poll.stores_to_ask()


def test_no_target_is_below_the_commit_index_whichever_membership_pd_reports():
    rng, confirmed = random.Random(1), 0
    memberships = ["vvvll", "vddii", "vllvv", "diivd", "lvvvl"]
    for _ in range(4000):
        conf_vers, logs = [0], [0] * 5
        for index in range(1, rng.randrange(2, 12)):
            for half in ("vi", "vd"):
                voters = [n for n, role in enumerate(memberships[conf_vers[-1]]) if role in half]
                for n in rng.sample(voters, 2):
                    logs[n] = index
            conf_vers.append(min(4, conf_vers[-1] + (rng.random() < 0.3)))
        answers = []
        for last in logs:
            applied = rng.choice((last, rng.randint(0, last)))
            answer = at(applied, last + rng.choice((0, 0, 0, 3)), conf_ver=conf_vers[applied])
            answers.append(answer if rng.random() < 0.8 else None)
        known = rng.choice(conf_vers)
        if (target := record(poll_of(memberships[known], known), *answers)) is not None:
            assert target >= max(logs)
            confirmed += 1
    assert confirmed > 300


def test_only_an_initialized_replica_has_a_position():
    answer = debug_service_pb2.RegionInfoResponse()
    answer.region_local_state.region.peers.add(id=4, store_id=1)
    answer.raft_apply_state.applied_index = 9
    assert parse_position(answer, 1) is None
    answer.raft_local_state.last_index = 8
    assert parse_position(answer, 1) == ReplicaPosition(4, 0, 0, 9, 9, True)
    assert parse_position(answer, 2) is None
    answer.region_local_state.state = raft_serverpb_pb2.Applying
    assert not parse_position(answer, 1).is_normal
    answer.region_local_state.state = raft_serverpb_pb2.Tombstone
    assert parse_position(answer, 1) is None


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(region_targets, "_PAUSES", (0, 0))
    with Cluster(tmp_path, has_raft=True) as cluster:
        yield cluster


def search(cluster, only_store=0):
    with PdClient(cluster.pd_address) as pd:
        found = TargetSearch(pd, PositionReader(pd, lambda: False), only_store)
        found.run(ALL_KEYS)
    return set(found.targets)


def test_errors_count_toward_no_quorum(cluster):
    cluster.faults.next("RegionInfo", Fault.CUT, store_id=1, times=9)
    assert search(cluster)
    cluster.stop_store(2)
    assert not search(cluster)


def test_a_missing_replica_costs_only_the_target_of_its_region(cluster):
    cluster.state.split(cluster.regions[0], encode_key(b"m"))
    for store_id in (1, 2):
        removal = Change("raft", state_key(cluster.regions[0].id), None)
        cluster.state.stores[store_id].data.write([removal])
    assert search(cluster) == {(cluster.regions[1].id, 2)}


def test_a_store_at_two_addresses_counts_once(cluster):
    cluster.stop_store(3)
    cluster.state.stores[2].address = cluster.state.stores[1].address
    assert not search(cluster)


def test_pd_is_asked_again_after_a_split(cluster):
    cluster.state.split(cluster.regions[0], encode_key(b"m"))
    cluster.faults.next("ScanRegions", Fault.PD_IS_LATE)
    assert search(cluster) == {(each.id, 2) for each in cluster.regions}
    assert cluster.faults.struck


def test_one_store_asks_only_about_its_own_regions(tmp_path):
    with Cluster(tmp_path, replicas=1, bounds=[b"g", b"p"], has_raft=True) as cluster:
        assert search(cluster, only_store=2) == {(cluster.regions[1].id, 1)}
        assert cluster.state.asked_regions == [cluster.regions[1].id]


@pytest.fixture
def large(tmp_path, monkeypatch):
    """Yield a cluster of which only the first Region is always asked with its leader."""
    monkeypatch.setattr(region_targets, "_PAUSES", ())
    monkeypatch.setattr(region_targets, "_FEW_REGIONS", 1)
    with Cluster(tmp_path, bounds=[b"g", b"p"], has_raft=True) as cluster:
        for key in (b"a", b"h", b"q"):
            cluster.commit(key, cluster.now(), cluster.now(), b"1")
        yield cluster


def requests_of(cluster, only_store=0):
    """Return the number of requests and the target index for each Region."""
    cluster.state.asked_regions.clear()
    with PdClient(cluster.pd_address) as pd:
        found = TargetSearch(pd, PositionReader(pd, lambda: False), only_store)
        found.run(ALL_KEYS)
    counts = [cluster.state.asked_regions.count(each.id) for each in cluster.regions]
    return counts, [each.index for each in found.targets.values()]


def test_the_leader_of_an_idle_region_is_not_asked(large, monkeypatch):
    counts, targets = requests_of(large)
    assert counts == [3, 2, 2]
    assert requests_of(large, only_store=large.regions[2].leader.store_id)[0][2] == 3
    monkeypatch.setattr(region_targets, "_FEW_REGIONS", 3)
    assert requests_of(large) == ([3, 3, 3], targets)


def test_the_leader_is_asked_if_a_follower_lags_or_is_silent(large):
    region = large.regions[2]
    follower = next(each.store_id for each in region.peers if each != region.leader)
    large.state.cut_off = {follower}
    large.commit(b"q", large.now(), large.now(), b"2")
    counts, targets = requests_of(large)
    assert (counts, targets[2]) == ([3, 2, 3], large.state.applied)
    large.stop_store(follower)
    assert requests_of(large)[1] == targets


@pytest.mark.parametrize(("few", "rounds"), [(1, 4), (0, 2)])
def test_only_few_lagging_regions_are_asked_after_short_pauses(cluster, monkeypatch, few, rounds):
    pauses = []
    monkeypatch.setattr(region_targets, "_PAUSES", (0.05, 0.3))
    monkeypatch.setattr(region_targets, "_FEW_REGIONS", few)
    monkeypatch.setattr(PdClient, "wait", lambda pd, seconds: pauses.append(seconds))
    cluster.state.cut_off = {3}
    cluster.commit(b"q", cluster.now(), cluster.now(), b"2")
    assert search(cluster)
    assert (len(pauses), sum(pauses)) == (rounds, pytest.approx(0.35))
