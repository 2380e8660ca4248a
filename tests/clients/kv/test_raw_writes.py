"""RawKV writes stay within TiKV's limits if each of their pairs does."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.clients.kv.raw_writes import RawChange, write_raw
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.errors import ClusterError
from tests.support.fake_cluster.cluster import Cluster


def test_a_value_that_nearly_fills_a_raft_entry_is_written_beside_others(tmp_path: Path) -> None:
    pairs = {b"a": bytes(500_000), b"b": bytes(8_000_000), b"c": b"small"}
    with Cluster(tmp_path, stores=1, is_raw=True) as cluster, PdClient(cluster.pd_address) as pd:
        stores = StoreClient(pd, is_raw=True)
        write_raw(stores, "", [RawChange(*each) for each in pairs.items()])
        with pytest.raises(ClusterError, match="raft entry too large"):
            write_raw(stores, "", [RawChange(b"d", bytes(8 << 20))])
        with pytest.raises(ClusterError, match="KeyTooLarge"):
            write_raw(stores, "", [RawChange(b"e" * 8193, b"")])
        assert cluster.raw_contents() == pairs
