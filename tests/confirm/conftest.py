import pytest

from tests.confirm.shop import BOUNDS, Shop
from tests.support.fake_cluster.cluster import Cluster


@pytest.fixture
def shop(tmp_path):
    with Cluster(tmp_path, stores=1, bounds=BOUNDS, has_raft=True) as cluster:
        yield Shop(cluster, tmp_path / "repo")
