"""Commands read running stores by the cluster's proof, and never take a stale replica."""

import json
import shutil
from contextlib import closing, suppress

import pytest

from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.data import Change, StoreData
from tests.support.fake_cluster.debugging import DebugService
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.read_back import pairs_in
from tests.support.fake_cluster.records import Lock, encode_key, versioned
from tests.support.fake_cluster.serving import TikvService
from tests.support.fake_cluster.state import apply_record
from tests.support.source.running_stores import (
    PAIRS,
    back_up,
    notes_of,
    put,
    run,
    write_raft_logs,
)
from tests.support.ssh_hosts import SshHosts
from tests.support.subprocess_runs import beside

pytestmark = pytest.mark.thorough


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, bounds=[b"g", b"p", b"w"], has_raft=True) as cluster:
        for key, value in PAIRS.items():
            put(cluster, key, value)
        yield cluster


def test_one_proved_store_is_enough(cluster, tmp_path):
    assert "no Raft log was read on store 2," in notes_of(back_up(cluster, stores=[2]))
    assert pairs_in(tmp_path / "r") == PAIRS


def test_each_region_is_read_from_a_store_that_applied_its_target_index(cluster, tmp_path):
    for store_id, key in enumerate((b"a", b"h", b"q"), 1):
        cluster.state.cut_off = {store_id}
        put(cluster, key, b"2")
    assert "no Raft log was read on stores 1, 2, 3," in notes_of(back_up(cluster))
    assert pairs_in(tmp_path / "r") == dict.fromkeys(PAIRS, b"2") | {b"x": b"1"}


def test_only_the_lagging_region_of_a_single_store_fails(cluster, tmp_path):
    cluster.state.cut_off = {1}
    put(cluster, b"q", b"2")
    done = back_up(cluster, stores=[1])
    assert done.returncode == 3, done.stderr
    assert [e["region_id"] for e in json.loads(done.stdout)["errors"]] == [cluster.regions[2].id]
    assert not list(tmp_path.rglob("backupmeta"))


def test_the_raft_logs_are_read_if_only_a_stale_store_answers(cluster, tmp_path):
    cluster.state.cut_off = {1}
    put(cluster, b"q", b"2")
    for store_id in (2, 3):
        cluster.faults.next("RegionInfo", Fault.CUT, store_id=store_id, times=99)
    notes = notes_of(back_up(cluster))
    assert "store 2 did not report" in notes
    assert "no Raft log was read" not in notes
    assert pairs_in(tmp_path / "r") == PAIRS | {b"q": b"2"}


COUNTING_STATUSES = """
import gc, sys
from bkctl.remote.dask import open_stores, statuses

gc.disable()  # A large cluster's objects are frozen, so their cycles are never collected.
received = {}

def unpack(*given, usual=statuses.StatusPool.unpack):
    found = usual(*given)
    received.update((id(each), each) for each in found)
    return found

def open(*given, usual=open_stores.RemoteOpener.open, **options):
    print("kept:", sum(sys.getrefcount(received[n]) > 2 for n in received), file=sys.stderr)
    return usual(*given, **options)

statuses.StatusPool.unpack, open_stores.RemoteOpener.open = unpack, open
"""


def test_the_first_snapshots_of_hosts_are_freed_before_raft_logs_are_read(tmp_path, monkeypatch):
    def answer(self, request, context, usual=DebugService.RegionInfo):
        if request.region_id == cluster.regions[-1].id:
            request.region_id = 1  # No store knows this Region.
        return usual(self, request, context)

    monkeypatch.setattr(DebugService, "RegionInfo", answer)
    with (
        Cluster(tmp_path, bounds=[b"g"], has_raft=True) as cluster,
        SshHosts(tmp_path / "home") as hosts,
    ):
        put(cluster, b"q", b"1")
        hosts.add([*map(cluster.store_path, cluster.state.stores)])
        how = "--topology", hosts.cluster_dir / "meta.yaml", "--ssh-accept-new"
        how += "--ssh-known-hosts", tmp_path / "known_hosts"
        done = back_up(cluster, *how, stores=(), patch=COUNTING_STATUSES)
    assert "all Raft logs were read" in notes_of(done)
    assert [e for e in done.stderr.splitlines() if "kept:" in e] == ["kept: 0"] * 2
    assert pairs_in(tmp_path / "r") == {b"q": b"1"}


def test_only_the_regions_of_the_keys_and_the_schemas_are_asked_about(cluster, tmp_path):
    cluster.state.cut_off = {1}
    put(cluster, b"a", b"2")
    done = back_up(cluster, "--start-key", b"q".hex(), "--end-key", b"r".hex(), stores=[1])
    assert "no Raft log was read" in notes_of(done)
    assert set(cluster.state.asked_regions) == {each.id for each in cluster.regions[1:3]}
    assert pairs_in(tmp_path / "r") == {b"q": b"1"}


def test_all_regions_are_asked_about_if_the_table_lookup_has_missed_keys(cluster, tmp_path):
    patch = "from bkctl.backup import pipeline\nfrom bkctl.keys import NO_KEYS\n"
    patch += "pipeline.key_selector = lambda *_: lambda schemas: NO_KEYS"
    assert "no Raft log was read" in notes_of(back_up(cluster, patch=patch))
    assert cluster.state.asked_regions[:3] == [cluster.regions[1].id] * 3
    assert pairs_in(tmp_path / "r") == PAIRS


def test_a_lagging_part_joins_with_its_raft_log(cluster, tmp_path):
    cluster.state.cut_off = {1}
    cluster.commit(b"r", 10, 11, b"old")
    keys = "--start-key", b"q".hex(), "--end-key", b"s".hex()
    how = "--part", "--name", "n", "--end-ts", cluster.now() - (600_000 << 18), *keys
    for store_id in (1, 2):
        back_up(cluster, *how, stores=[store_id])
    sealed = beside("seal", "n", "--storage", tmp_path / "r", "--json")
    assert "no Raft log was read on store 2," in notes_of(sealed)
    assert pairs_in(tmp_path / "r") == {b"r": b"old"}


def test_rawkv_is_proved_by_its_unencoded_keys(tmp_path):
    with Cluster(tmp_path, bounds=[b"k\0"], is_raw=True, has_raft=True) as cluster:
        cluster.state.cut_off = {1}
        cluster.put_raw(b"k", b"1")
        done = back_up(cluster, "--raw", "--start-key", b"k".hex())
        assert "no Raft log was read" in notes_of(done)
        assert json.loads(done.stdout)["total_kvs"] == 1


@pytest.mark.parametrize(
    ("index", "address", "evidence"),
    [(1000, "", "has other writes"), (6, "", "lacks writes"), (0, "clone:1", "'clone:1'")],
)
def test_a_running_clone_is_refused(cluster, tmp_path, index, address, evidence):
    write_raft_logs(cluster)
    unlocked = shutil.ignore_patterns("LOCK")  # Closing that file would release the store's lock.
    path = shutil.copytree(cluster.store_path(1), tmp_path / "clone", ignore=unlocked)
    (path / "last_tikv.toml").write_text(f'server.advertise-addr = "{address}"')
    with closing(StoreData(path)) as clone:
        if index:
            clone.write([apply_record(cluster.regions[0].id, index)])
        done = back_up(cluster, "--db", path, stores=[2, 3])
    assert done.returncode == 2, done.stderr
    assert "is a copy of store 1" in done.stderr
    assert evidence in done.stderr


def test_a_clone_is_refused_whose_other_writes_are_in_a_region_that_it_leads(cluster, tmp_path):
    write_raft_logs(cluster)
    region = next(each for each in cluster.regions if each.leader.store_id == 1)
    unlocked = shutil.ignore_patterns("LOCK")
    path = shutil.copytree(cluster.store_path(1), tmp_path / "clone", ignore=unlocked)
    with closing(StoreData(path)) as clone:
        clone.write([apply_record(region.id, 9999)])
        patch = "region_targets._FEW_REGIONS = 0"
        done = back_up(cluster, "--db", path, stores=[2, 3], patch=patch)
    assert done.returncode == 2, done.stderr
    assert f"it has other writes to Region {region.id}" in done.stderr


def test_a_flush_that_can_never_work_is_a_warning(cluster):
    patch = "from bkctl.store.datadir import owner\nowner.lock_holder = lambda path: 0"
    done = back_up(cluster, "--flush", stores=[1], patch=patch)
    assert "no Raft log was read" in notes_of(done)
    assert done.stderr.count("--flush has no effect") == 1


@pytest.fixture
def before_retry(monkeypatch):
    """Return a function that locks a key, and runs a step before the resulting retry."""
    steps, check = [], TikvService.KvCheckTxnStatus

    def checking(self, request, context):
        while steps:
            steps.pop()()
        return check(self, request, context)

    def arrange(cluster, step):
        cluster.lock(b"r", Lock("P", b"r", cluster.now() - (5000 << 18), ttl=1, short_value=b"v"))
        steps.append(step)

    monkeypatch.setattr(TikvService, "KvCheckTxnStatus", checking)
    return arrange


def test_a_new_snapshot_gets_a_new_proof(before_retry, cluster, tmp_path):
    def isolate_first_store():
        cluster.state.stores[1].data.write([Change("lock", b"z" + encode_key(b"r"), None)])
        cluster.state.cut_off = {1}
        cluster.state.asked_regions.clear()

    before_retry(cluster, isolate_first_store)
    assert notes_of(back_up(cluster))
    assert set(cluster.state.asked_regions) == {cluster.regions[2].id}
    assert pairs_in(tmp_path / "r") == PAIRS


def garbage_collection(cluster, *, only_to_commit=False):
    """Write a key, and return a step in which GC removes that version despite every hold."""
    commit_ts = put(cluster, b"s", b"before")

    def collect():
        put(cluster, b"s", b"after")
        cluster.placement.safe_point = commit_ts if only_to_commit else cluster.now()
        cluster.state.write(cluster.regions[2], [Change("write", versioned(b"s", commit_ts), None)])

    return collect


def assert_failed_on_gc(done, cluster, tmp_path):
    assert done.returncode != 0
    assert "GC safe point" in done.stderr + done.stdout
    assert cluster.placement.safe_point
    assert not list(tmp_path.rglob("backupmeta"))


@pytest.mark.parametrize("how", ["held", "not held", "start passed", "one store", "export"])
def test_gc_between_two_snapshots_fails_the_command(before_retry, cluster, tmp_path, how):
    start_ts = cluster.now()
    before_retry(cluster, garbage_collection(cluster, only_to_commit=how == "start passed"))
    if how == "export":
        done = run(cluster, "export", "--to", tmp_path / "out", "--format", "csv")
    else:
        options = {"not held": ("--gc-ttl", "0s"), "start passed": ("--start-ts", start_ts)}
        stores = (1,) if how == "one store" else (1, 2, 3)
        done = back_up(cluster, *options.get(how, ()), stores=stores)
    assert_failed_on_gc(done, cluster, tmp_path)
    assert f"the GC safe point {cluster.placement.safe_point}" in done.stderr + done.stdout


def test_gc_fails_a_retry_that_reopens_one_of_three_stores(before_retry, tmp_path):
    # No file can have TiDB's meta keys, so the other stores are not opened to look for them.
    with Cluster(tmp_path, bounds=[b"g", b"p", b"w"], has_raft=True) as cluster:
        before_retry(cluster, garbage_collection(cluster))
        assert_failed_on_gc(back_up(cluster), cluster, tmp_path)


@pytest.fixture
def before_snapshot(monkeypatch):
    """Return a list of steps that run during the proof, which precedes the first snapshot."""
    steps, answer = [], DebugService.GetStoreInfo

    def answering(self, request, context):
        with suppress(IndexError):
            steps.pop()()
        return answer(self, request, context)

    monkeypatch.setattr(DebugService, "GetStoreInfo", answering)
    return steps


@pytest.mark.parametrize("command", ["backup", "export", "changes"])
def test_gc_before_the_first_snapshot_fails_the_command(
    before_snapshot, cluster, tmp_path, command
):
    options = {
        "backup": ("--storage", tmp_path / "r"),
        "export": ("--to", tmp_path / "out", "--format", "csv"),
        "changes": ("--start-ts", cluster.now()),
    }
    before_snapshot.append(garbage_collection(cluster))
    assert_failed_on_gc(run(cluster, command, *options[command]), cluster, tmp_path)
