"""A slow clock does not silently cost a dead cluster its last commits."""

import re
import time
from unittest.mock import Mock

import pytest

from bkctl.codec.tso import compose
from bkctl.source.outcome import later_commit_notes
from bkctl.source.results import RunResult
from examples.tikv_store import TikvStore
from tests.source.replicas.clusters import make_cluster
from tests.support.console import bkctl

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.mark.parametrize("ahead", [200, 7200])
def test_a_backup_exits_with_8_and_doctor_saves_the_later_commits(tmp_path, monkeypatch, ahead):
    monkeypatch.chdir(tmp_path)
    with TikvStore(tmp_path / "store") as store:
        store.set_regions([(2, b"", b"", 1)])
        for key, seconds in ((b"early", -100), (b"late", ahead)):
            ts = compose(int(time.time() + seconds) * 1000)
            store.must_prewrite_put(key, b"value", key, ts)
            store.must_commit(key, ts, ts + 1)
    backup = "backup", "--db", "store", "--gc-safe-point", 1, "--storage", "repo"
    done = bkctl(*backup, "--warnings-only")
    assert done.code == 8
    (advice,) = set(re.findall(r"--end-ts \d+", done.stderr))
    for words in (
        ("status",),
        ("restore", "--to", "db"),
        ("export", "--to", "x", "--format", "csv"),
    ):
        done = bkctl(*words, "--storage", "repo", "--warnings-only")
        assert done.stderr.count(advice) == 1, words
        assert words == ("status",) or done.code == 8
    assert advice in bkctl("doctor", "--db", "store").stdout
    assert bkctl(*backup, *advice.split(), "--name", "all").code == 0
    assert advice not in bkctl("status", "--storage", "repo").stderr
    assert bkctl("get", "--storage", "repo", "--key-format", "raw", "late").code == 0


def test_only_an_end_by_the_clock_counts_as_incomplete(tmp_path):
    now = compose(int(time.time()) * 1000)
    ahead = now + compose(7_200_000)
    stores = make_cluster(tmp_path, [(b"early", 10, b"1"), (b"late", ahead, b"2")], stores=[1])
    backup = "backup", "--db", *stores, "--gc-safe-point", 1, "--storage"
    assert bkctl(*backup, tmp_path / "exact", "--end-ts", now).code == 0
    done = bkctl(*backup, tmp_path / "round", "--part", "--end-ts", "-5m", "--json")
    assert (done.code, "commits up to" in str(done.document["notes"])) == (8, True), done.stderr


@pytest.mark.parametrize(
    ("is_by_pd", "commit_seconds", "is_blamed"),
    [(True, -30, False), (True, 200, True), (False, -30, True)],
)
def test_commits_during_a_run_that_ends_at_pds_time_do_not_blame_the_clock(
    is_by_pd, commit_seconds, is_blamed
):
    now = int(time.time())
    reading = Mock(start_time=now - 60)
    reading.stores.sources = [Mock(is_live=False)]
    reading.scope.end_ts = reading.request.cluster.settled.ts = compose((now - 61) * 1000)
    if not is_by_pd:
        reading.request.cluster = None
    result = RunResult(newest_ts=compose((now + commit_seconds) * 1000))
    assert bool(later_commit_notes(reading, result)) == is_blamed
