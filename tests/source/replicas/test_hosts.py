"""Test that replicas on other hosts are compared there."""

from __future__ import annotations

import pytest

from tests.source.replicas.clusters import make_cluster
from tests.support.remote.commands import run
from tests.support.source.comparisons import HISTORY, ROWS, losing
from tests.support.ssh_hosts import SshHosts
from tests.tidb.stores import pairs_of

pytestmark = pytest.mark.thorough


def test_a_backup_follows_a_majority_that_includes_a_lagging_store(tmp_path):
    stores = make_cluster(tmp_path, HISTORY, losing(1), lag=lambda store_id, _: 2 * (store_id == 3))
    with SshHosts(tmp_path / "home") as hosts:
        hosts.add(stores)
        where = "--storage", tmp_path / "repo", "--name", "x"
        done = run(hosts, "backup", *where, "--compare-replicas", "--jobs", 1)
    assert (done.code, "store 1 differs from stores 2 and 3" in done.stderr) == (0, True)
    assert dict(pairs_of(tmp_path / "repo", "x")) == ROWS
