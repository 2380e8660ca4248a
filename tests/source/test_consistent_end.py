"""Running stores are read without PD only as of a time at which their transactions are whole."""

import json
import shutil

import pytest

from bkctl.codec.tso import IN_FLIGHT, compose
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.read_back import pairs_in
from tests.support.plain_readers import decode_report
from tests.support.source.running_stores import write_raft_logs
from tests.support.subprocess_runs import beside

pytestmark = pytest.mark.thorough

KEYS = b"a", b"z"
MAIN = "from bkctl.__main__ import main\n{}\nmain()"
CLOCK = """
import time
from bkctl.backup.incremental import recent_base
offset = [{}]
time.time = lambda now=time.time: now() + offset[0]
recent_base.pause_for = lambda seconds, *_: offset.append(offset.pop() + seconds)
"""
# The second set of snapshots has a commit that the first lacks.
BUSY = """
from bkctl.source import cluster_time
newest, more = cluster_time.newest_commit, [1, 0]
cluster_time.newest_commit = lambda *given: newest(*given) + more.pop()
"""


def filled(folder, stores, replicas=1):
    """Yield a cluster whose keys were written ten minutes ago, and again just now."""
    with Cluster(folder, stores=stores, replicas=replicas, bounds=[b"m"], has_raft=True) as cluster:
        for ts, value in (cluster.now() - compose(600_000), b"old"), (cluster.now(), b"new"):
            for key in KEYS:
                cluster.commit(key, ts - 1, ts, value)
        write_raft_logs(cluster)
        yield cluster


@pytest.fixture
def cluster(tmp_path):
    yield from filled(tmp_path, 2)


@pytest.fixture
def alone(tmp_path):
    yield from filled(tmp_path, 1)


@pytest.fixture
def replicated(tmp_path):
    yield from filled(tmp_path, 3, replicas=3)


def run(cluster, *words, patch="", stores=()):
    paths = map(cluster.store_path, stores or cluster.state.stores)
    dbs = [word for path in paths for word in ("--db", path)]
    return beside(*words, *dbs, "--priority", "normal", "--json", script=MAIN.format(patch))


def repository(cluster):
    return cluster.store_path(1).parent / "repository"


def back_up(cluster, *options, **how):
    return run(cluster, "backup", "--storage", repository(cluster), "--jobs", 1, *options, **how)


def saved(cluster, done):
    assert (done.returncode, done.stderr) == (0, "")
    return set(pairs_in(repository(cluster)).values())


def test_running_stores_are_backed_up_as_of_two_minutes_ago(cluster):
    assert saved(cluster, back_up(cluster, "--warnings-only")) == {b"old"}
    done = back_up(cluster, "--incremental")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["start_ts"]


def test_a_single_running_store_keeps_its_newest_writes(alone):
    assert saved(alone, back_up(alone, "--warnings-only")) == {b"new"}


def test_stopped_stores_keep_their_newest_writes(cluster, tmp_path):
    copies = [
        shutil.copytree(cluster.store_path(each), tmp_path / f"copy-{each}") for each in (1, 2)
    ]
    done = beside("backup", *copies, "--storage", repository(cluster), "--warnings-only")
    assert saved(cluster, done) == {b"new"}


@pytest.mark.parametrize(
    ("stopped", "commits_later", "expected"),
    [((2, 3), False, b"new"), ((3,), False, b"old"), ((2, 3), True, b"old")],
    ids=["no quorum runs", "a quorum runs", "the stopped stores are only copies"],
)
def test_a_halted_cluster_keeps_its_newest_writes(
    replicated, tmp_path, stopped, commits_later, expected
):
    paths = {each: replicated.store_path(each) for each in (1, 2, 3)}
    paths |= {each: shutil.copytree(paths[each], tmp_path / f"copy-{each}") for each in stopped}
    if commits_later:
        replicated.commit(KEYS[0], (ts := replicated.now()) - 1, ts, b"later")
        write_raft_logs(replicated)
    done = beside("backup", *paths.values(), "--storage", repository(replicated), "--jobs", 1)
    assert done.returncode == 0, done.stderr
    assert set(pairs_in(repository(replicated)).values()) == {expected}
    (report,) = repository(replicated).glob("*/report.json")
    stores = decode_report(report.read_bytes(), "b").store_sequences
    assert {each.store_id for each in stores if each.was_down} == set(stopped)


def test_an_incremental_backup_waits_until_it_can_follow_one_with_pd(cluster):
    first = back_up(cluster, "--pd", cluster.pd_address, "--confirm", "none")
    assert first.returncode == 0, first.stderr
    done = back_up(cluster, "--incremental", patch=CLOCK.format(0))
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["start_ts"] == json.loads(first.stdout)["end_ts"]


def test_a_recent_time_is_refused(cluster, tmp_path):
    for done in (
        back_up(cluster, "--end-ts", "-30s"),
        back_up(cluster, "--end-ts", cluster.now() + IN_FLIGHT, "--pd", cluster.pd_address),
        back_up(cluster, "--part", "--end-ts", cluster.now() - IN_FLIGHT // 2, stores=[1]),
        run(cluster, "export", "--to", tmp_path / "export", "--at", "now"),
        run(cluster, "changes", "--start-ts", "-1m"),
        run(cluster, "undo", "--start-ts", "-5m", "--end-ts", "-1s"),
    ):
        assert done.returncode == 2, done.stderr
        assert "may be incomplete in them" in done.stderr


def test_a_round_ends_two_minutes_ago(alone):
    done = back_up(alone, "--part")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["end_ts"] <= alone.now() - IN_FLIGHT


def test_an_export_ends_two_minutes_ago(cluster, tmp_path):
    done = run(cluster, "export", "--to", tmp_path / "export", "--jobs", 1)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["end_ts"] <= cluster.now() - IN_FLIGHT


@pytest.mark.parametrize("ahead", [200, 3600])
def test_a_clock_that_is_ahead_moves_only_the_default_end_back(cluster, ahead):
    patch = CLOCK.format(ahead) + BUSY
    done = back_up(cluster, "--end-ts", cluster.now() + compose(60_000), patch=patch)
    assert (done.returncode, "this machine's clock is ahead" in done.stderr) == (2, True)
    done = back_up(cluster, patch=patch)
    assert (done.returncode, "this machine's clock is ahead" in done.stderr) == (0, True)
    assert json.loads(done.stdout)["end_ts"] <= cluster.now() - IN_FLIGHT
    assert set(pairs_in(repository(cluster)).values()) == {b"old"}


def test_a_clock_that_is_ahead_does_not_matter_to_an_idle_cluster(cluster):
    assert saved(cluster, back_up(cluster, "--warnings-only", patch=CLOCK.format(3600))) == {b"new"}
