"""The first backup that meets a newer TiDB warns, and `status` keeps showing it."""

import pytest

from tests.confirm.shop import BOUNDS, Shop
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]
KEY = "--crypter.method", "aes128-ctr", "--crypter.key", "ab" * 16


@pytest.mark.parametrize("key", [(), KEY])
def test_an_unknown_release_or_table_is_told_once_and_stays_in_the_status(tmp_path, key):
    def night():
        shop.change()
        done, status = (
            bkctl(*shop.backup_words("--confirm", "none", *key)),
            shop.run("status", *key),
        )
        assert (done.code, status.code) == (0, 0), done.stderr
        warns = ("upgrade bkctl" in each.stderr for each in (done, status))
        return done.document.get("unknown"), *warns

    with Cluster(tmp_path, stores=1, bounds=BOUNDS, has_raft=True) as cluster:
        shop = Shop(cluster, tmp_path / "repo")
        cluster.state.version = "9.0.0"
        assert night() == (None, False, False)
        shop.create_table("test", "secret", new_feature=True)
        assert night() == ({"release": "", "tables": 1}, True, True)
        assert night() == ({"release": "", "tables": 1}, False, True)
        assert shop.run("merge", "latest", *key).code == 0
        assert "upgrade bkctl" in shop.run("status", *key).stderr
        assert not any(b"secret" in e.read_bytes() for e in shop.repository.glob("*/report.json"))
        shop.drop_table("test", "secret")
        assert night() == (None, False, False)
        cluster.state.version = "12.1.0"
        assert night() == ({"release": "12.1", "tables": 0}, True, True)
        assert night() == ({"release": "12.1", "tables": 0}, False, True)


def test_a_backup_warns_of_tables_that_are_being_loaded(tmp_path):
    with Cluster(tmp_path, stores=1, bounds=BOUNDS, has_raft=True) as cluster:
        shop = Shop(cluster, tmp_path / "repo")
        shop.create_table("test", "first", mode=1)
        shop.create_table("test", "second", mode=2)
        done = bkctl(*shop.backup_words("--confirm", "none"))
    assert (done.code, done.document.get("unknown")) == (0, None)
    assert "table 'first': IMPORT INTO had not finished loading it" in done.stderr
    assert "as may 1 more" in done.stderr
