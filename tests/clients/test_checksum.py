"""The checksum client keeps its requests within what a running cluster tolerates."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from bkctl.clients.checksum import ASKABLE_KEYS, Checksums, Sums
from bkctl.clients.pacing import Pacing
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.errors import ClusterError
from bkctl.keys import KeyRange, KeySet
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.reading import checksum

pytestmark = pytest.mark.thorough


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, bounds=[b"%d" % n for n in range(1, 9)]) as cluster:
        for n in range(100):
            cluster.commit(b"%02d" % n, cluster.now(), cluster.now(), bytes(n * 5))
        yield cluster


def test_a_store_gets_one_request_at_a_time(cluster, monkeypatch):
    usual, running, seen, lock = Checksums._send, Counter(), set(), threading.Lock()

    def send(self, services, request, timeout):
        with lock:
            running[store_id := request.context.peer.store_id] += 1
            seen.add(running[store_id])
        answer = usual(self, services, request, timeout)
        with lock:
            running[store_id] -= 1
        return answer

    monkeypatch.setattr(Checksums, "_send", send)
    with PdClient(cluster.pd_address) as pd, ThreadPoolExecutor(8) as pool:
        client = Checksums(StoreClient(pd), cluster.now(), Pacing())
        found = set(pool.map(client.of, [ASKABLE_KEYS] * 8))
    assert (found, seen) == ({Sums(*checksum(cluster.contents().items()))}, {1})


def test_a_store_rests_until_its_reads_are_within_the_limit(cluster):
    keys = KeySet((KeyRange(b"5", b"6"),))
    with PdClient(cluster.pd_address) as pd:
        client = Checksums(StoreClient(pd), cluster.now(), Pacing(limit=1))
        assert client.of(keys).kvs == 10
        with pd.ending(), pytest.raises(ClusterError, match="stopping"):
            client.of(keys)
    assert len(cluster.state.checksum_requests) == 1


def test_an_outage_that_many_threads_have_waited_for_counts_once(monkeypatch):
    def ask_first_region(*_):
        if clock.now:
            return Sums(), ASKABLE_KEYS
        all_waiting.wait()
        raise ClusterError("the store is down")

    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    all_waiting = threading.Barrier(20, lambda: setattr(clock, "now", 30))
    monkeypatch.setattr("bkctl.clients.checksum.time", clock)
    monkeypatch.setattr(Checksums, "_ask_first_region", ask_first_region)
    client = Checksums(None, 1, Pacing())
    with ThreadPoolExecutor(20) as pool:
        asked = [pool.submit(client.of, ASKABLE_KEYS) for _ in range(20)]
    assert {str(each.exception()) for each in asked} == {"the store is down"}
    assert client.of(ASKABLE_KEYS) == Sums()


def test_a_request_outlasts_an_outage_of_fifteen_seconds(cluster, monkeypatch):
    def wait(seconds):
        clock.now += seconds
        if clock.now > 15:
            cluster.faults.stop()

    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr("bkctl.process.deadline.time", clock)
    cluster.faults.next("Coprocessor", Fault.BUSY, times=999)
    with PdClient(cluster.pd_address) as pd:
        monkeypatch.setattr(pd._ended, "wait", wait)
        found = Checksums(StoreClient(pd), cluster.now(), Pacing()).of(ASKABLE_KEYS)
    assert (found, clock.now > 15) == (Sums(*checksum(cluster.contents().items())), True)
