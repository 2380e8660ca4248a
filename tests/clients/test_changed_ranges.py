"""Regions share their requests for totals, and the answers still cover each key exactly once."""

from contextlib import contextmanager

import pytest

from bkctl.clients import changed_ranges
from bkctl.clients.changed_ranges import ChangedRange, PacedFinder, RegionRange
from bkctl.clients.checksum import OutOfTimeError
from bkctl.clients.pacing import Work
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.codec.memcomparable import encode
from bkctl.keys import KeyRange
from tests.support.fake_cluster.backing_up import BackupService
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.records import Lock

REGIONS = 48


def key(number, rest=b""):
    return b"k%02d" % number + rest


EVERYTHING = [KeyRange(key(0), key(REGIONS))]


class Night:
    """A cluster with one change in each third Region, and a finder whose turns cost no time."""

    def __init__(self, cluster, pd):
        self.cluster, self.turns, self.requests, self.most_turns = cluster, [], [], 1000
        start_ts = cluster.now()
        for number in range(0, REGIONS, 3):
            cluster.commit(key(number, b"row"), cluster.now(), cluster.now(), b"new")
        self.lock_ts = cluster.now()
        self.finder = PacedFinder(
            StoreClient(pd), start_ts, cluster.now(), lambda start, end: None, self._turn
        )

    @contextmanager
    def _turn(self, services, store_id):
        if len(self.turns) == self.most_turns:
            raise OutOfTimeError("no time is left")
        self.turns.append(work := Work())
        yield work

    def find(self, ranges=EVERYTHING):
        groups = list(self.finder.groups(ranges))
        return [each for group in groups for each in self.finder.find_in(group)]


@pytest.fixture
def night(tmp_path, monkeypatch):
    def backup(self, request, context, usual=BackupService.backup):
        own.requests.append([(each.start_key, each.end_key) for each in request.sub_ranges])
        return usual(self, request, context)

    monkeypatch.setattr(BackupService, "backup", backup)
    monkeypatch.setattr(changed_ranges, "_REQUEST_SECONDS", 1e6)
    with (
        Cluster(tmp_path, bounds=[key(n) for n in range(1, REGIONS)]) as cluster,
        PdClient(cluster.pd_address, None) as pd,
    ):
        yield (own := Night(cluster, pd))


def test_a_store_gets_one_range_with_eight_of_its_regions(night):
    found = night.find([KeyRange(key(n), key(n + 1)) for n in range(REGIONS)])
    assert sorted((e.start, e.keys) for e in found) == [(key(n), 1) for n in range(0, REGIONS, 3)]
    assert night.requests == [[(key(n), key(n + 22))] for n in (0, 1, 2, 24, 25, 26)]
    assert [each.scanned_ranges for each in night.turns] == [1] * 6


def test_no_range_reaches_over_keys_that_were_left_out_or_over_a_cut_in_a_region(night):
    ends = (key(0), key(4, b"a")), (key(4, b"b"), key(9, b"s")), (key(9, b"s"), key(13))
    night.find()
    night.requests.clear()
    night.find([KeyRange(*each) for each in ends])
    assert sorted(each for request in night.requests for each in request) == [
        (key(0), key(4)),
        (key(1), key(4, b"a")),
        (key(2), key(3)),
        (key(4, b"b"), key(11)),
        (key(5), key(12)),
        (key(6), key(9, b"s")),
        (key(9, b"s"), key(13)),
    ]


def test_small_tables_share_requests_once_a_store_has_answered_quickly(night):
    night.find([KeyRange(key(n, b"a"), key(n, b"z")) for n in range(REGIONS)])
    assert [len(each) for each in night.requests] == [1, 7] * 3 + [8] * 3


def test_a_slow_store_gets_one_region_at_a_time(night, monkeypatch):
    monkeypatch.setattr(changed_ranges, "_REQUEST_SECONDS", 0)
    assert sum(each.keys for each in night.find()) == REGIONS // 3
    assert night.requests[3:11] == [[(key(n), key(n + 1))] for n in range(24, REGIONS, 3)]


@pytest.mark.parametrize(
    "fault", [Fault.SPLIT, Fault.MERGE, Fault.MOVE_LEADER, Fault.BUSY, Fault.CUT]
)
def test_each_change_counts_once_although_regions_change_or_fail(night, fault):
    night.cluster.state.split_keys = [encode(key(n, b"m")) for n in range(REGIONS)]
    for _ in range(3):
        night.cluster.faults.next("backup", times=4)
        night.cluster.faults.next("backup", fault)
    found = night.find()
    assert len(night.cluster.faults.struck) == 3
    for number in range(0, REGIONS, 3):
        assert [e.keys for e in found if e.start <= key(number, b"row") < e.end] == [1]
    assert len(found) == REGIONS // 3


def test_a_merge_after_pd_s_answer_adds_no_foreign_change(night):
    groups, state = list(night.finder.groups(EVERYTHING)), night.cluster.state
    for number in (3, 5):
        state.merge(state.regions.at(encode(key(number))))
    found = sorted((e.start, e.end, e.keys) for own in groups for e in night.finder.find_in(own))
    assert found == [(key(n), key(n + 1), 1) for n in range(0, REGIONS, 3)]


def test_a_lock_hides_only_its_own_region(night):
    night.cluster.lock(key(6, b"x"), Lock("P", key(6, b"x"), night.lock_ts, 600_000, b"v"))
    found = night.find()
    assert [each for each in found if each.keys != 1] == [ChangedRange(key(6), key(7), None)]
    assert len(found) == REGIONS // 3


def test_the_time_limit_keeps_the_answers_so_far(night):
    night.most_turns = 1
    found = list(night.finder.find_in([RegionRange(key(n), key(n + 1), 1, n) for n in (0, 3)]))
    assert [(each.start, each.keys) for each in found] == [(key(0), 1), (key(3), None)]
    assert night.finder.is_out_of_time
