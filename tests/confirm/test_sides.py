"""The chain's and the cluster's side of the comparison agree, in the test's own process."""

import pytest

from bkctl.confirm import cluster, run
from bkctl.keys import NO_KEYS
from tests.support.console import bkctl
from tests.tidb.made import number, row_key

pytestmark = pytest.mark.thorough


def test_a_chain_is_confirmed_until_tikv_has_another_row(shop, monkeypatch):
    def confirmation(*options, code=0):
        done = bkctl(*shop.backup_words(*options))
        assert done.code == code, done.stderr
        return done.document["confirmation"]

    def confirm(*arguments, usual=run.confirm):
        shop.cluster.commit(row_key(102, number(1000)), before, before, b"ingested")
        return usual(*arguments)

    monkeypatch.setattr(cluster, "_CORE_SHARE", 0)
    # A store that this process has open passes for a stopped one, so no second scan helps.
    monkeypatch.setattr(run, "_lagging_keys", lambda report: NO_KEYS)
    for options in (), (), ("--confirm", "all"):
        found, pairs = confirmation(*options), len(shop.cluster.contents())
        assert (found["share"] > 0.99, found["not_compared"], found["repaired"]) == (True, 0, 0)
        assert found["sampled_pairs"] == pairs
        shop.change()
    before = shop.cluster.now()
    monkeypatch.setattr(run, "confirm", confirm)
    assert confirmation(code=5)["difference"].endswith(" in test.items")
