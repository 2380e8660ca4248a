"""The keyspaces of a real cluster keep their IDs if a restore's advice is followed."""

import http.client
import json
from contextlib import closing

import pytest

from bkctl.clients.kv.reading import pages_at, pairs_of
from bkctl.clients.kv.transaction import Transaction
from bkctl.clients.pd import PdClient
from bkctl.clients.release import Release, oldest_release
from bkctl.clients.tikv import StoreClient
from bkctl.store.datadir.store_ident import API_V2
from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl, run_bkctl

pytestmark = pytest.mark.cluster

SETTINGS = Settings(tikv="storage.api-version = 2\nstorage.enable-ttl = true")
SHOP, BILLING = (b"x\0\0\1k", b"shop"), (b"x\0\0\3k", b"billing")


def create(cluster, name):
    """Create a keyspace as pd-ctl does, and return its ID or PD's error."""
    with closing(http.client.HTTPConnection(cluster.pd, timeout=120)) as connection:
        connection.request("POST", "/pd/api/v2/keyspaces", json.dumps({"name": name}))
        response = connection.getresponse()
        return json.load(response)["id"] if response.status == 200 else response.read().decode()


def contents(cluster):
    with PdClient(cluster.pd) as pd:
        return list(pairs_of(pages_at(StoreClient(pd, API_V2), pd.tso(), b"x\0\0\1", b"x\0\0\4")))


def test_tenants_keep_their_data(release, tmp_path):
    storage = "--storage", tmp_path / "backups"
    with Cluster(tmp_path / "source", release, SETTINGS) as source:
        source.start(tidb=False)
        with PdClient(source.pd) as pd:
            if (version := oldest_release(pd.stores())) and version < Release(6, 6):
                pytest.skip("PD before 6.6 cannot create keyspaces")
            assert create(source, "shop") == 1
            assert "already exists" in create(source, "shop")  # This uses up ID 2.
            assert create(source, "billing") == 3
            for pair in (SHOP, BILLING):
                Transaction(StoreClient(pd, API_V2), pd.tso(), [pair], 1).run()
        report = bkctl("backup", *source.db_options, "--pd", source.pd, *storage)
    recorded = {each["id"]: each["name"] for each in report["keyspaces"]}
    assert recorded == {0: "DEFAULT", 1: "shop", 3: "billing"}

    with Cluster(tmp_path / "swapped", release, SETTINGS) as target:
        target.start(tidb=False)
        assert create(target, "billing") == 1
        refused = run_bkctl("restore", *storage, "--pd", target.pd, exit_code=2)
        assert "shop (ID 1), a placeholder (ID 2), billing (ID 3)" in refused.stderr
        assert contents(target) == []

    with Cluster(tmp_path / "advised", release, SETTINGS) as target:
        target.start(tidb=False)
        assert [create(target, name) for name in ("shop", "unused", "billing")] == [1, 2, 3]
        for name, expected in (("billing", [BILLING]), ("shop", [SHOP, BILLING])):
            bkctl("restore", *storage, "--pd", target.pd, "--keyspace", name, "--verify")
            assert contents(target) == expected
