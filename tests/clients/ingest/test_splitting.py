"""Tests that Regions are split at all keys, and spread with few moves."""

from __future__ import annotations

from collections import Counter

import pytest

from bkctl.clients.ingest import splitting
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.records import encode_key


def test_a_few_regions_are_scattered_and_then_split_in_place(tmp_path, monkeypatch):
    keys, warnings = [b"k%03d" % number for number in range(58)], []
    monkeypatch.setattr(splitting, "_SCATTERED_PER_STORE", 3)
    monkeypatch.setattr(splitting, "_LOOK_SECONDS", 0)
    with Cluster(tmp_path, stores=4, replicas=1) as cluster, PdClient(cluster.pd_address) as pd:
        stores = StoreClient(pd)
        splitting.split_and_scatter(stores, keys, warnings.append)
        regions = list(pd.scan_regions(b""))
        assert [region.start_key for region in regions] == [b"", *map(encode_key, keys)]
        assert (len(cluster.placement.scattered), warnings) == (12, [])
        assert len(Counter(region.peers[0].store_id for region in regions)) > 1
        # A stale entry would send a file to a store that no longer has the Region.
        assert [stores.region_of(key).peers for key in keys] == [each.peers for each in regions[1:]]


def test_regions_that_pd_refuses_are_scattered_later(tmp_path, monkeypatch):
    keys, warnings, asked = [b"k%d" % number for number in range(9)], [], []
    monkeypatch.setattr(splitting, "_LOOK_SECONDS", 0)
    with Cluster(tmp_path, stores=2, replicas=1) as cluster, PdClient(cluster.pd_address) as pd:
        scatter = pd.scatter

        def refuse_at_first(region_ids, group):
            asked.append(len(region_ids))
            accepted = region_ids[1:] if len(asked) in (2, 3) else region_ids
            return scatter(accepted, group) and accepted == region_ids

        monkeypatch.setattr(pd, "scatter", refuse_at_first)
        splitting.split_and_scatter(StoreClient(pd), keys, warnings.append)
        assert (asked, warnings) == ([2, 2, 5, 2], [])
        # The Region before the first key has other data, and stays where it is.
        _, *own = pd.scan_regions(b"")
        assert sorted(cluster.placement.scattered) == sorted(each.id for each in own)

        monkeypatch.setattr(pd, "scatter", lambda region_ids, group: False)
        splitting.split_and_scatter(StoreClient(pd), [b"x", b"y"], warnings.append)
        assert ["PD did not move 1 of 2" in str(each) for each in warnings] == [True]


def test_tables_that_have_their_own_regions_are_all_scattered(tmp_path, monkeypatch):
    keys = [b"t%d" % number for number in range(9)]
    monkeypatch.setattr(splitting, "_SCATTERED_PER_STORE", 1)
    monkeypatch.setattr(splitting, "_LOOK_SECONDS", 0)
    with Cluster(tmp_path, stores=2, replicas=1) as cluster, PdClient(cluster.pd_address) as pd:
        splitting.split_regions(StoreClient(pd), keys)
        splitting.split_and_scatter(StoreClient(pd), keys, pytest.fail, keys)
        assert len(set(cluster.placement.scattered)) == len(keys)


@pytest.mark.parametrize("scatters", [False, True])
def test_rows_with_integer_ids_are_split_only_at_row_keys(tmp_path, scatters):
    rows = b"t\x80\0\0\0\0\0\0\x64_r"
    clustered = b"\x03\x80" + bytes(7) + b"\x03\x80" + bytes(7)
    bounds = {
        b"": b"",
        clustered: clustered,
        b"\x04unsigne\0\x01": b"\x04unsigne",
        b"\x81": b"\x81" + bytes(7),
        b"\x81\0": b"\x81" + bytes(7),
        b"\x82a whole": b"\x82a whole",
        b"\x83a whole\0": b"\x83a whole",
        b"\x84a whole and more": b"\x84a whole",
    }
    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        keys = [rows + each for each in bounds]
        if scatters:
            splitting.split_and_scatter(StoreClient(pd), keys, pytest.fail)
        else:
            splitting.split_regions(StoreClient(pd), keys)
        starts = {each.start_key for each in pd.scan_regions(b"")}
    assert starts == {b"", *(encode_key(rows + each) for each in bounds.values())}
