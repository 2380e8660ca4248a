"""A scan's answers stay small whatever the sizes of the values, and short values cost no more."""

from __future__ import annotations

import random
from collections import Counter
from pathlib import Path

import pytest

from bkctl.clients.kv import scan_limits
from bkctl.clients.kv.reading import pages_at, pairs_of, raw_pages
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import API_V2, StoreClient
from bkctl.codec.proto.kvrpcpb_pb2 import RawScanResponse
from bkctl.errors import ClusterError
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.records import Lock

MOST_BYTES = 128 << 10


@pytest.fixture(autouse=True)
def small_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan_limits, "_WANTED_BYTES", MOST_BYTES // 2)
    monkeypatch.setattr(scan_limits, "_MOST_BYTES", MOST_BYTES)


def _pairs(*runs: tuple[int, int], prefix: bytes = b"t") -> dict[bytes, bytes]:
    sizes = [size for count, size in runs for _ in range(count)]
    return {prefix + b"%05d" % n: bytes([n % 251]) * size for n, size in enumerate(sizes)}


def _commit(cluster: Cluster, pairs: dict[bytes, bytes]) -> None:
    for key, value in pairs.items():
        cluster.commit(key, 10, 20, value)


def _count_calls(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    calls, draw = Counter[str](), cluster.faults.draw

    def counting(method: str, store_id: int) -> frozenset[Fault]:
        calls[method] += bool(store_id)
        return draw(method, store_id)

    monkeypatch.setattr(cluster.faults, "draw", counting)
    return calls


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["transactional", "records", "raw"])
@pytest.mark.parametrize("small", [10, 300])
@pytest.mark.parametrize(
    ("bounds", "version"), [((), "8.5.3"), ((b"t00400",), "8.5.3"), ((b"t00400",), "5.1.5")]
)
def test_large_values_after_small_ones_come_in_small_answers(
    tmp_path: Path, kind: str, small: int, bounds: tuple[bytes, ...], version: str
) -> None:
    pairs = _pairs((400, small), (60, 20_000), (300, small), (20, 30_000))
    is_raw = kind == "raw"
    with Cluster(tmp_path, stores=1, bounds=bounds, is_raw=is_raw, version=version) as cluster:
        if is_raw:
            for key, value in pairs.items():
                cluster.put_raw(key, value)
        else:
            _commit(cluster, pairs)
        with PdClient(cluster.pd_address) as pd:
            if kind == "transactional":
                pages = pages_at(StoreClient(pd), 30, b"", b"")
            else:
                pages = raw_pages(StoreClient(pd, is_raw=True), "default", b"", b"")
            found = [value for _, value in pairs_of(pages)]
        assert found == [each for each in pairs.values() if kind != "records" or len(each) > 255]
        assert cluster.state.largest_answer < MOST_BYTES + (8 << 10)


@pytest.mark.thorough
@pytest.mark.parametrize("version", ["8.5.3", "5.0.6"])
@pytest.mark.parametrize("seed", range(3))
def test_no_pair_is_lost_while_regions_change(tmp_path: Path, seed: int, version: str) -> None:
    draw = random.Random(seed)
    runs = [(draw.randint(1, 40), draw.choice((0, 10, 300, 20_000))) for _ in range(20)]
    pairs = _pairs(*runs)
    bounds = sorted(draw.sample([*pairs], 6))
    with (
        Cluster(tmp_path, bounds=bounds, seed=seed, version=version) as cluster,
        PdClient(cluster.pd_address) as pd,
    ):
        _commit(cluster, pairs)
        for key in pairs:
            cluster.state.may_split_at(b"z" + cluster.state.bound(key))
        cluster.faults.often(0.1, Fault.SPLIT, Fault.MERGE, Fault.MOVE_LEADER)
        start, end = draw.choice((b"", bounds[0])), draw.choice((b"", bounds[-1], b"u"))
        found = list(pairs_of(pages_at(StoreClient(pd), 30, start, end)))
        assert found == [each for each in pairs.items() if start <= each[0] < (end or b"u")]


def test_short_values_are_read_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pairs = _pairs((3000, 100), (2, 300), (2000, 100))
    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        _commit(cluster, pairs)
        calls = _count_calls(cluster, monkeypatch)
        assert dict(pairs_of(pages_at(StoreClient(pd), 30, b"t", b"u"))) == pairs
        assert +calls == {"KvScan": 4, "RawScan": 1}


@pytest.mark.thorough
@pytest.mark.parametrize(("prefix", "asked"), [(b"t", 0), (b"x", API_V2)])
def test_transactional_data_in_api_v2_comes_in_few_and_small_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, prefix: bytes, asked: int
) -> None:
    short = _pairs((3000, 10), prefix=prefix + b"1")
    uneven = _pairs((400, 10), (60, 20_000), (300, 300), (20, 30_000), prefix=prefix + b"2")
    with Cluster(tmp_path, stores=1, api_version=API_V2) as cluster:
        _commit(cluster, short | uneven)
        calls = _count_calls(cluster, monkeypatch)
        with PdClient(cluster.pd_address) as pd:
            stores = StoreClient(pd, asked)
            assert dict(pairs_of(pages_at(stores, 30, prefix + b"1", prefix + b"2"))) == short
            assert calls.total() <= 11
            assert dict(pairs_of(pages_at(stores, 30, prefix + b"2", prefix + b"3"))) == uneven
        assert cluster.state.largest_answer < MOST_BYTES + (8 << 10)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(3))
def test_api_v2_keeps_its_answers_small_while_regions_change(tmp_path: Path, seed: int) -> None:
    pairs = _pairs(*[(70, 10), (15, 20_000)] * 4, prefix=b"x")
    with (
        Cluster(tmp_path, seed=seed, api_version=API_V2) as cluster,
        PdClient(cluster.pd_address) as pd,
    ):
        _commit(cluster, pairs)
        for key in pairs:
            cluster.state.may_split_at(b"z" + cluster.state.bound(key))
        cluster.faults.often(0.1, Fault.SPLIT, Fault.MERGE, Fault.MOVE_LEADER)
        assert dict(pairs_of(pages_at(StoreClient(pd, API_V2), 30, b"x", b"x9"))) == pairs
        assert cluster.state.largest_answer < MOST_BYTES + (8 << 10)


def test_no_checksum_covers_a_key_that_was_listed_with_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bkctl.clients.kv.reading.DEADLINE_SECONDS", 0.0)
    bad = b"x00010"
    with Cluster(tmp_path, stores=1, api_version=API_V2) as cluster:
        _commit(cluster, _pairs((20, 300), prefix=b"x"))
        cluster.lock(bad, Lock("P", bad, 25, short_value=b"new"))
        with PdClient(cluster.pd_address) as pd, pytest.raises(ClusterError, match="is locked"):
            list(pages_at(StoreClient(pd, API_V2), 30, b"x", b"x9"))
        assert [each.ranges[0].end for each in cluster.state.checksum_requests] == [b"x00009\0"]


def test_a_lock_on_the_last_listed_key_blocks_the_scan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bkctl.clients.kv.reading.DEADLINE_SECONDS", 0.0)
    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        _commit(cluster, _pairs((20, 300)))
        cluster.lock(b"t1", Lock("P", b"t1", 25, short_value=b"new"))
        with pytest.raises(ClusterError, match="key 7431 is locked since 25"):
            list(pages_at(StoreClient(pd), 30, b"t", b"u"))


def test_old_versions_of_a_hot_key_are_measured_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pairs, hot = _pairs((300, 300)), b"t00200"
    sizes: list[int] = []
    measure = scan_limits.MeasuredLimits._size

    def recording(limits: scan_limits.MeasuredLimits, start: bytes, end: bytes) -> int | None:
        sizes.append(measure(limits, start, end) or 0)
        return sizes[-1]

    monkeypatch.setattr(scan_limits.MeasuredLimits, "_size", recording)
    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        _commit(cluster, pairs)
        pairs[hot] = bytes(20_000)
        for ts in range(30, 130, 2):
            cluster.commit(hot, ts, ts + 1, pairs[hot])
        assert dict(pairs_of(pages_at(StoreClient(pd), 200, b"t", b"u"))) == pairs
    assert sum(size > MOST_BYTES for size in sizes) == 1


@pytest.mark.parametrize("version", ["8.5.3", "5.1.5"])
def test_short_rows_beside_a_run_of_large_ones_are_not_read_a_few_at_a_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str
) -> None:
    pairs = _pairs((2000, 10), (30, 20_000), (1000, 10))
    with (
        Cluster(tmp_path, stores=1, version=version) as cluster,
        PdClient(cluster.pd_address) as pd,
    ):
        _commit(cluster, pairs)
        calls = _count_calls(cluster, monkeypatch)
        assert dict(pairs_of(pages_at(StoreClient(pd), 30, b"t", b"u"))) == pairs
        assert calls.total() < 80
        assert cluster.state.largest_answer < MOST_BYTES + (8 << 10)


def test_a_failed_list_of_long_values_does_not_raise_the_limit(tmp_path, monkeypatch):
    def failing(self, key):
        answer, region = listing(self, key)
        if lists:  # TiKV reports a storage error as the only pair of its answer.
            answer = RawScanResponse(kvs=[{"error": {"abort": "IO error"}}])
        lists.append(key)
        return answer, region

    pairs, lists, listing = _pairs((200, 20_000)), [], scan_limits.MeasuredLimits._list_long_values
    monkeypatch.setattr(scan_limits.MeasuredLimits, "_list_long_values", failing)
    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        _commit(cluster, pairs)
        assert dict(pairs_of(pages_at(StoreClient(pd), 30, b"t", b"u"))) == pairs
        assert len(lists) > 1
        assert cluster.state.largest_answer < MOST_BYTES + (8 << 10)
