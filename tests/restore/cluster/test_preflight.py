"""Tests that a restore requires the backup's API version; TiKV crashes on data
of other versions.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.clients.kv.raw_writes import RawChange, write_raw
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.codec.memcomparable import encode
from bkctl.store.datadir.store_ident import API_NAMES, API_V1, API_V1TTL, API_V2
from examples.make_store import END_TS
from examples.tikv_store import TikvStore
from tests.restore.into_cluster import Archive, restore
from tests.support.fake_cluster.cluster import Cluster
from tests.support.inline_execution import inline
from tests.support.take_backup import backup, whole

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

_VERSIONS = (API_V1, API_V1TTL, API_V2)
# A key in the store's form, a value, and what TTL and flags stand behind it.
_PAIRS = {
    API_V1: (b"r\0\0\0k", b"value"),
    API_V1TTL: (b"r\0\0\0k", b"value" + bytes(8)),
    API_V2: (encode(b"r\0\0\0k") + b"\xff" * 7 + b"\xf0", b"value\0"),
}


@pytest.fixture(scope="module")
def archives(tmp_path_factory: pytest.TempPathFactory) -> dict[int, Archive]:
    folder = tmp_path_factory.mktemp("archives")
    made = {}
    for version, pair in _PAIRS.items():
        path = folder / API_NAMES[version]
        with TikvStore(path / "store", api_version=version) as store:
            store.put_raw(*pair)
        with inline():
            backup(path / "store", path / "backups", end_ts=END_TS, load_regions=whole, is_raw=True)
        made[version] = Archive(path / "backups", ({}, {}))
    return made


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
