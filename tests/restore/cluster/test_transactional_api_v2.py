"""With API V2, TiKV rejects a transactional scan that ends at the first key of the next mode."""

import pytest

from tests.confirm.shop import Shop
from tests.support.confirm.nights import night
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster

pytestmark = pytest.mark.thorough


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """Return a repository, the messages of its backup, and the cluster's pairs."""
    home = tmp_path_factory.mktemp("old")
    with Cluster(home, stores=1, has_raft=True, api_version=2) as old:
        shop = Shop(old, home / "repo", b"x\0\0\0")
        old.commit(b"x" + b"\xff" * 300, old.now(), old.now(), b"last")
        return shop.repository, night(shop)[1], old.contents()


def test_the_sample_reaches_the_last_keyspace(source):
    assert "not compared" not in source[1]


@pytest.mark.usefixtures("one_process")
@pytest.mark.parametrize("options", [(), ("--verify",), ("--as-new",)])
def test_the_whole_cluster_is_restored(source, tmp_path, options):
    repository, _, contents = source
    with Cluster(tmp_path, stores=1, api_version=2) as new:
        done = bkctl("restore", "--storage", repository, "--pd", new.pd_address, *options)
        assert done.code == 0, done.stderr
        assert new.contents() == contents
