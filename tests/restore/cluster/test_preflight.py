"""Tests that a restore requires the backup's API version; TiKV crashes on data
of other versions.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.clients.kv.raw_writes import RawChange, write_raw
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.store.datadir.store_ident import API_NAMES, API_V1, API_V1TTL, API_V2
from tests.restore.into_cluster import Archive, restore
from tests.support.fake_cluster.cluster import Cluster
from tests.support.restore.raw_archives import archives

__all__ = ["archives"]


pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

_VERSIONS = (API_V1, API_V1TTL, API_V2)


@pytest.mark.parametrize("cluster_version", _VERSIONS)
def test_rawkv_data_is_restored_only_into_a_compatible_cluster(
    cluster_version: int, archives: dict[int, Archive], tmp_path: Path
) -> None:
    with Cluster(tmp_path, stores=1, is_raw=True, api_version=cluster_version) as cluster:
        for version in _VERSIONS:
            if version == cluster_version:
                continue
            refused = restore(archives[version], cluster, tmp_path, "--into-nonempty")
            assert (refused.code, refused.stdout) == (2, "")
            told = f"the backup uses API {API_NAMES[version]}, but the cluster uses API "
            assert told + API_NAMES[cluster_version] in refused.stderr
        assert not list((tmp_path / "import-1").iterdir())
        done = restore(archives[cluster_version], cluster, tmp_path, "--verify")
        assert done.code == 0, done.stderr
        assert cluster.raw_contents() == {b"r\0\0\0k": b"value"}


@pytest.mark.parametrize("version", _VERSIONS)
def test_rawkv_data_is_restored_over_existing_data(
    version: int, archives: dict[int, Archive], tmp_path: Path
) -> None:
    with Cluster(tmp_path, stores=1, is_raw=True, api_version=version) as cluster:
        with PdClient(cluster.pd_address) as pd:
            api = API_V2 if version == API_V2 else API_V1
            stores = StoreClient(pd, api, is_raw=version != API_V2)
            since = [RawChange(b"r\0\0\0k", b"other"), RawChange(b"r\0\0\0new", b"new")]
            write_raw(stores, "" if version == API_V2 else "default", since)
        done = restore(archives[version], cluster, tmp_path, "--as-new", "--verify")
        assert "0 restored, 1 changed, 1 deleted" in done.stdout, done.stderr
        assert cluster.raw_contents() == {b"r\0\0\0k": b"value"}
