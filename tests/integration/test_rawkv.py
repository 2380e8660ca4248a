"""RawKV backups of a real TiKV restore unchanged, with bkctl and with br."""

import random

import pytest

from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl, br
from tests.support.integration.raw_pairs import contents, write

pytestmark = pytest.mark.cluster

BOUNDS = ("--start", b"k".hex(), "--end", b"l".hex())


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("raw"), release, Settings()) as own:
        own.start(tidb=False)
        yield own


@pytest.fixture
def client(cluster):
    with PdClient(cluster.pd) as pd:
        client = StoreClient(pd, is_raw=True)
        yield client
        clear(client)


def clear(client):
    write(client, dict.fromkeys(contents(client)))
    assert contents(client) == {}


def random_pairs(seed):
    rng = random.Random(seed)
    return {
        b"k%04d" % rng.randrange(3000): rng.randbytes(rng.randrange(1, 900)) for _ in range(2000)
    }


def test_rawkv_chain_restores(cluster, client, tmp_path):
    expected = {}
    for seed in (1, 2):
        changes = random_pairs(seed) | dict.fromkeys(list(expected)[:100])
        write(client, changes)
        expected = {key: value for key, value in (expected | changes).items() if value is not None}
        bkctl("backup", "--raw", *cluster.db_options, "--storage", tmp_path, "--incremental")

    clear(client)
    bkctl("restore", "--storage", tmp_path, "--pd", cluster.pd, "--verify")
    assert contents(client) == expected

    write(client, random_pairs(3))
    bkctl("restore", "--storage", tmp_path, "--pd", cluster.pd, "--as-new")
    assert contents(client) == expected


def test_br_restores_a_rawkv_backup(cluster, client, tmp_path):
    write(client, random_pairs(4))
    bkctl("backup", "--raw", *cluster.db_options, "--storage", tmp_path, "--name", "raw")
    clear(client)
    br(cluster, "restore", "raw", *BOUNDS, "-s", tmp_path / "raw", "--check-requirements=false")
    assert contents(client) == random_pairs(4)


def test_bkctl_restores_a_rawkv_backup_of_br(cluster, client, tmp_path):
    write(client, random_pairs(5))
    br(cluster, "backup", "raw", *BOUNDS, "-s", tmp_path)
    clear(client)
    bkctl("restore", "--storage", tmp_path, "--pd", cluster.pd, "--verify")
    assert contents(client) == random_pairs(5)
