"""Test `--part` on a running store that cannot tell how far GC has come."""

import pytest

from tests.source.replicas.clusters import make_cluster, row
from tests.support.backup_schedule import at
from tests.support.console import bkctl
from tests.support.running_store import running

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.mark.parametrize(("key", "code"), [(row(100, 1), 2), (b"not TiDB", 0)])
def test_an_old_end_is_refused_for_tidb_unless_the_safe_point_is_known(tmp_path, key, code):
    (store,) = make_cluster(tmp_path, [(key, at(1), b"v")], stores=[1])
    backup = "backup", "--part", "--db", store, "--end-ts", at(2), "--storage", tmp_path / "repo"
    assert bkctl(*backup, "--name", "stopped", "--warnings-only").stderr == ""
    with running(store / "db"):
        done = bkctl(*backup, "--name", "unknown")
        assert (done.code, "no record of the GC safe point" in done.stderr) == (code, True)
        done = bkctl(*backup, "--name", "known", "--gc-safe-point", at(0), "--warnings-only")
        assert (done.code, done.stderr) == (0, "")
