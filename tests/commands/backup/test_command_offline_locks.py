"""Test what the summary of a stopped cluster's backup says about unfinished transactions."""

import pytest

from examples.tikv_store import TikvStore
from tests.source.replicas.clusters import data_key, make_cluster
from tests.support.console import bkctl

pytestmark = pytest.mark.usefixtures("one_process")


def test_a_complete_async_commit_is_not_called_abandoned(tmp_path):
    asked = {"min_commit_ts": 21, "use_async_commit": True}
    with TikvStore(tmp_path / "locks") as store:
        store.must_prewrite_put(b"paid", b"v", b"paid", 20, secondaries=[b"sent"], **asked)
        store.must_prewrite_put(b"sent", b"v", b"paid", 20, secondaries=[], **asked)
        store.must_prewrite_put(b"open", b"v", b"open", 30)
        keys = map(data_key, (b"paid", b"sent", b"open"))
        locks = {("lock", key): store._get("lock", key) for key in keys}
    stores = make_cluster(
        tmp_path / "stopped", [(b"a", 10, b"v")], lambda store_id, records: records.update(locks)
    )
    done = bkctl("backup", "--db", *stores, "--storage", tmp_path / "backups", "--jobs", 1)
    assert done.code == 0, done.stderr
    assert "2 locks of async commits, which count as committed" in done.stdout
    assert "1 lock of abandoned transactions" in done.stdout
