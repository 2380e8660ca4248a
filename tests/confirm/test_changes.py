"""TiKV confirms every change of an incremental backup, by totals or else by checksums."""

import json
import os
import subprocess
import sys
import threading

import pytest

from bkctl.clients.checksum import Sums
from bkctl.codec.proto.backup_service_pb2 import BackupResponse
from bkctl.confirm.changes import ChangeTotals, cut_at, share_of_changes
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile
from tests.confirm.shop import BOUNDS, Shop
from tests.support.fake_cluster import backing_up
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.data import Change
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.records import Lock, Write, versioned
from tests.support.planted_bugs import plant_in_one_change
from tests.support.ssh_hosts import SshHosts
from tests.support.subprocess_runs import beside
from tests.tidb.made import WRITE_REORG, index, index_key, number, row_key

# In so small a store, the sample would find every fault by itself.
WITHOUT_SAMPLE = """
from bkctl.__main__ import main
from bkctl.backup.parts import register, run_round
from bkctl.clients import changed_ranges
from bkctl.confirm import cluster, run, sample
cluster._CORE_SHARE = sample.PLACES = register.CLOCK_SKEW_MS = run_round.CLOCK_SKEW_MS = 0
"""
NO_RETRY = "changed_ranges._PACED_RETRY_SECONDS = 0\n"
NO_ROTATION = "run._UNCHANGED_SHARE = run._CHANGED_SHARE = run._LEAST_BYTES = 0\n"
ROW = row_key(102, number(1000))
KEY = "--crypter.method", "aes128-ctr", "--crypter.key", "ab" * 16


def night(shop, *options, code=0, patch=WITHOUT_SAMPLE):
    """Take a backup, and return its report and its messages."""
    shop.cluster.state.checksum_requests.clear()
    done = beside(*shop.backup_words(*options), script=f"{patch}\nmain()")
    assert (done.returncode, shop.cluster.findings) == (code, []), done.stderr
    return json.loads(done.stdout), done.stderr


def assert_confirmed(report, said):
    found = report["confirmation"]
    assert (found["changes_share"], found["repaired"], found["reason"]) == (1, 0, ""), said
    assert "warning" not in said


def has_checksum(shop, key):
    requests = shop.cluster.state.checksum_requests
    return any(keys.start <= key < keys.end for each in requests for keys in each.ranges)


@pytest.fixture
def requests(monkeypatch):
    """The requests for totals that the stores have received."""
    received, usual = [], backing_up.BackupService._back_up

    def back_up(self, request, *rest):
        received.append(request)
        return usual(self, request, *rest)

    monkeypatch.setattr(backing_up.BackupService, "_back_up", back_up)
    return received


def span(text):
    return KeyRange(text[:1].encode(), text[1:].encode())


def keys(*texts):
    return KeySet.of(map(span, texts))


def file(text, kvs):
    return BackupFile(text, b"", span(text).start_key, span(text).end_key, 1, 2, 0, kvs, 0, "", 1)


def test_ranges_are_cut_at_the_ends_of_files():
    cut = cut_at(keys("af", "hk"), map(span, ("bc", "bc", "ci", "xz")))
    assert cut == list(map(span, ("ab", "bc", "cf", "hi", "ik")))


@pytest.mark.parametrize(
    ("answered", "changed", "equal", "unequal"),
    [
        (["az"], {"cd": 1, "df": 2}, ["az"], []),
        (["az"], {"cf": 2}, ["ac", "fz"], ["cf"]),
        (["az"], {}, ["ac", "fz"], ["cf"]),
        (["az"], {"cf": 3, "ab": 1, "mn": None}, ["bm", "nz"], ["ab", "mn"]),
        (["az"], {"cd": 3, "df": None}, ["ad", "fz"], ["df"]),
        (["az"], {"cg": 3}, ["ac", "gz"], ["cg"]),
        (["ad", "ex"], {"cd": 3}, ["ac", "fx"], []),
    ],
)
def test_only_complete_and_equal_totals_confirm_keys(answered, changed, equal, unequal):
    sums = {span(text): kvs and Sums(0, kvs) for text, kvs in changed.items()}
    totals = ChangeTotals(list(map(span, answered)), sums)
    found = totals.compare(keys("az"), [file("cf", 1), file("cf", 2)])
    assert found == (keys(*equal), keys(*unequal))


def test_the_share_is_complete_only_if_the_keys_without_a_file_are_confirmed_too():
    files = [file("ab", 750_000), file("cd", 250_000)]
    shares = [share_of_changes(files, each) for each in (NO_KEYS, keys("xy"), keys("cd"))]
    assert (shares, share_of_changes([], keys("xy"))) == ([1, 0.9999, 0.7499], 0)


@pytest.mark.thorough
@pytest.mark.parametrize("state", ["usual", "collected", "old", "busy"])
@pytest.mark.parametrize("fault", ["put", "delete", "value"])
def test_one_wrong_change_is_corrected_that_night(tmp_path, fault, state):
    version = {"version": "7.5.1"} if state == "old" else {}
    with Cluster(tmp_path, stores=1, bounds=BOUNDS, has_raft=True, **version) as cluster:
        cluster.faults.next("backup", Fault.BUSY, times=9999 * (state == "busy"))
        assert_corrected(Shop(cluster, tmp_path / "repo"), tmp_path, fault, state == "collected")


def assert_corrected(shop, tmp_path, fault, is_collected):
    shop.put(ROW, b"old")
    night(shop)
    shop.change()
    shop.put(ROW, None if fault == "delete" else bytes(300))
    if is_collected:
        shop.collect_garbage()
    bug = plant_in_one_change(ROW, tmp_path / "bug", alters=fault == "value")
    words = (
        sys.executable,
        "-c",
        f"{WITHOUT_SAMPLE}{NO_RETRY}main()",
        *map(str, shop.backup_words()),
    )
    done = subprocess.run(words, env=os.environ | bug, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)["confirmation"]
    assert (found["repaired"], found["changes_share"]) == (1, 1), done.stderr
    assert (found["sampled_pairs"], "test.items" in done.stderr) == (0, True)
    assert shop.is_saved()


@pytest.mark.thorough
@pytest.mark.parametrize("options", [(), ("--part",)])
def test_a_commit_that_only_the_leader_shows_is_a_finding(shop, monkeypatch, options):
    def scan(family, start, end, usual=(data := shop.cluster.state.stores[1].data).scan):
        is_inside = family == "write" and start <= missed.key and (not end or missed.key < end)
        return iter(sorted([*usual(family, start, end), *[(missed.key, missed.value)] * is_inside]))

    night(shop, *options)
    shop.change()
    assert_confirmed(*night(shop, *options))
    shop.change()
    record = Write("P", shop.cluster.now(), b"not in the files").to_bytes()
    missed = Change("write", versioned(ROW, shop.cluster.now()), record)
    monkeypatch.setattr(data, "scan", scan)
    found = night(shop, *options, code=5)[0]["confirmation"]
    assert ("test.items" in found["difference"], found["changes_share"] < 1) == (True, True)


@pytest.mark.thorough
@pytest.mark.parametrize("prefix", [b"", b"x\0\0\7"])
def test_healthy_nights_raise_no_alarm(tmp_path, prefix):
    bounds, version = [prefix + each for each in BOUNDS], 2 if prefix else 0
    with Cluster(tmp_path, bounds=bounds, has_raft=True, api_version=version) as cluster:
        cluster.placement.keyspaces[7] = "shop"
        shop, before = Shop(cluster, tmp_path / "repo", prefix), cluster.now()
        night(shop)

        def change_schemas():
            shop.drop_table("test", "orders")
            new = shop.create_table("test", "new", index_info=[index(1, "i", WRITE_REORG)])["id"]
            shop.insert(new, 1, b"row", (1,))
            cluster.commit(prefix + index_key(new, 1, b"late"), before, before, b"ingested")

        def ingest():
            cluster.commit(prefix + ROW, before, before, b"ingested")

        def move_regions():
            for fault in (Fault.SPLIT, Fault.MOVE_LEADER, Fault.MERGE, Fault.CUT, Fault.BUSY):
                cluster.faults.next("backup", fault)
                cluster.faults.next("backup")

        def lock():
            key, ts = prefix + row_key(103, number(1000)), cluster.now()
            cluster.lock(key, Lock("P", key, ts, 600_000, b"v", min_commit_ts=ts + 1))
            cluster.lock(key + b"2", Lock("P", key, ts, 600_000, b"v", min_commit_ts=ts + 1))

        for event in (change_schemas, ingest, move_regions, shop.collect_garbage, lock):
            shop.change()
            event()
            assert_confirmed(*night(shop))
        assert {each[0] for each in cluster.faults.struck} == {"backup"}


@pytest.mark.thorough
@pytest.mark.parametrize("is_wrong", [False, True])
def test_a_dropped_table_s_changes_need_no_checksum_of_its_neighbor(tmp_path, is_wrong):
    with Cluster(tmp_path, stores=1, bounds=BOUNDS[:1], has_raft=True) as cluster:
        shop = Shop(cluster, tmp_path / "repo")
        night(shop)
        shop.change()
        shop.put(ROW, bytes(300))
        shop.drop_table("test", "orders")
        bug = plant_in_one_change(ROW, tmp_path / "bug") if is_wrong else {}
        cluster.state.checksum_requests.clear()
        script = f"{WITHOUT_SAMPLE}{NO_ROTATION}main()"
        words = sys.executable, "-c", script, *map(str, shop.backup_words())
        done = subprocess.run(words, env=os.environ | bug, capture_output=True, timeout=60)
        found = json.loads(done.stdout)["confirmation"]
        assert (done.returncode, found["changes_share"], found["repaired"]) == (0, 1, is_wrong)
        assert has_checksum(shop, ROW) == is_wrong


@pytest.mark.thorough
def test_the_user_sees_the_share_and_tikv_gets_no_keys_between_the_tables(shop, requests):
    assert night(shop)[0]["confirmation"]["changes_share"] is None
    shop.change()
    words = [each for each in shop.backup_words() if each != "--json"]
    assert "confirmed 100% of the commits and " in beside(*words).stdout
    confirmed = shop.run("status").document["chains"][0]["confirmed"]
    assert [each["changes_share"] for each in confirmed] == [None, 1]
    shown = beside("status", "--storage", shop.repository).stdout
    assert "100% of the newest backup's changes" in shown
    assert requests
    assert all(each.sub_ranges for each in requests)
    ranges = [keys for each in requests for keys in each.sub_ranges]
    assert not any(each.start_key < key < each.end_key for each in ranges for key in BOUNDS)


@pytest.mark.thorough
def test_finished_ranges_are_asked_about_during_the_scan_and_not_again(shop, requests):
    patch = f"""{WITHOUT_SAMPLE}
import threading
from bkctl.confirm import changes, early
answered = threading.Event()
def note(self, finder, own, answer, usual=changes.ChangeQuery._note):
    usual(self, finder, own, answer)
    if any(each.start <= {ROW!r} < each.end for each in own):
        answered.set()
def stop(self, usual=early.EarlyTotals.stop):
    assert answered.wait(60)
    usual(self)
changes.ChangeQuery._note, early.EarlyTotals.stop = note, stop
"""
    night(shop)
    shop.change()
    assert_confirmed(*night(shop, patch=patch + NO_ROTATION))
    asked = {id(each): each.sub_ranges for each in requests}.values()
    assert sum(e.start_key <= ROW < e.end_key for each in asked for e in each) == 1
    assert not has_checksum(shop, ROW)


@pytest.mark.thorough
@pytest.mark.parametrize("version", ["7.5.1", "7.5.2"])
def test_without_totals_checksums_confirm_a_healthy_night(tmp_path, requests, version):
    patch = (
        f"{WITHOUT_SAMPLE}sample.PLACES, sample.FEW_PLACES, run._MAX_SMALL_CHAIN_BYTES = 400, 0, 0"
    )
    with Cluster(tmp_path, stores=1, bounds=BOUNDS, has_raft=True, version=version) as cluster:
        shop = Shop(cluster, tmp_path / "repo")
        night(shop)
        shop.change()
        cluster.faults.next("backup", Fault.BUSY, times=9999)
        report, said = night(shop, patch=f"{patch}\n{NO_RETRY}")
        assert_confirmed(report, said)
        assert report["confirmation"]["sampled_pairs"] > 400
        assert (not requests, has_checksum(shop, ROW)) == (version == "7.5.1", True)


@pytest.mark.thorough
def test_failed_totals_warn_if_no_time_is_left_for_checksums(shop):
    patch = f"""{WITHOUT_SAMPLE}{NO_RETRY}{NO_ROTATION}
run._Run._compare_sample = lambda self, *_, **__: setattr(self, "_deadline", 0)
"""
    night(shop)
    shop.change()
    shop.cluster.faults.next("backup", Fault.BUSY, times=9999)
    report, said = night(shop, "--warnings-only", patch=patch)
    assert (report["confirmation"]["changes_share"], "busy" in said) == (0, True)


@pytest.mark.thorough
def test_gc_causes_no_download_of_the_chain(shop):
    patch = "from bkctl.__main__ import main"
    for handle in range(1000, 3000):
        shop.put(row_key(102, number(handle)), shop.rng.randbytes(6000 if handle % 4 else 250))
        shop.put(row_key(102, number(handle + 2000)), shop.rng.randbytes(250))
    shop.collect_garbage()
    night(shop, "--confirm", "none")

    def is_cheap():
        report, said = night(shop, patch=patch)
        assert_confirmed(report, said)
        return report["repository_bytes_read"] <= 2 * report["size"] + 5e6

    shop.change()
    assert is_cheap()
    shop.change()
    shop.cluster.placement.safe_point = shop.cluster.now()
    assert is_cheap()
    shop.change()
    shop.collect_garbage()
    assert is_cheap()


@pytest.mark.thorough
def test_compared_keys_leave_time_for_the_rotation(shop):
    patch = f"""{WITHOUT_SAMPLE}
import time, types
skipped = 0
run.time = types.SimpleNamespace(monotonic=lambda: time.monotonic() + skipped)
def take_all_time(self, keys, pieces, usual=run._Run._compare_checksums):
    global skipped
    if keys:
        skipped += self._deadline - run.time.monotonic() + 1
    return usual(self, keys, pieces)
run._Run._compare_checksums = take_all_time
run._CHANGED_SECONDS = -1
"""
    before = shop.cluster.now()
    night(shop)
    shop.cluster.commit(ROW, before, before, b"ingested")
    shop.collect_garbage()
    report, said = night(shop, patch=patch)
    assert (report["confirmation"]["has_backlog"], "time limit" in said) == (True, True)
    assert (has_checksum(shop, ROW), has_checksum(shop, row_key(103, number(1)))) == (False, True)


@pytest.mark.thorough
def test_a_night_through_the_hosts_is_confirmed(shop, tmp_path):
    def back_up():
        words = [each for each in shop.backup_words() if not str(each).startswith("--db")]
        env = os.environ | {"HOME": str(hosts.home), "TIUP_HOME": "", "SSH_AUTH_SOCK": ""}
        topology = "--topology", hosts.cluster_dir / "meta.yaml", "--ssh-accept-new"
        done = beside(*words, *topology, env=env)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout), done.stderr

    night(shop)
    shop.change()
    with SshHosts(tmp_path / "home") as hosts:
        hosts.add([shop.cluster.store_path(1)])
        assert_confirmed(*back_up())


@pytest.mark.thorough
def test_a_signal_ends_a_request_that_a_store_never_answers(shop, monkeypatch, tmp_path):
    def hang(self, request, *rest):
        (tmp_path / "asked").touch()
        released.wait()
        return BackupResponse()

    patch = f"""{WITHOUT_SAMPLE}
import os, signal
from bkctl.confirm import changes, early
# The fork server may have been started with the signal blocked or ignored.
signal.pthread_sigmask(signal.SIG_SETMASK, ())
signal.signal(signal.SIGTERM, signal.SIG_DFL)
early.EarlyTotals.add_range, changed_ranges._PACED_TRY_SECONDS, sent = lambda *_: None, 3600, []
def may_ask(self, usual=changes.ChangeQuery._may_ask):
    if not sent and os.path.exists({str(tmp_path / "asked")!r}):
        sent.append(signal.raise_signal(signal.SIGTERM))
    return usual(self)
changes.ChangeQuery._may_ask = may_ask
"""
    night(shop)
    shop.change()
    released = threading.Event()
    monkeypatch.setattr(backing_up.BackupService, "_back_up", hang)
    try:
        found = night(shop, patch=patch)[0]["confirmation"]
    finally:
        released.set()
    assert (found["changes_share"], "interrupted" in found["reason"]) == (0, True)
    assert shop.is_saved()


@pytest.mark.thorough
@pytest.mark.parametrize("options", [(), KEY], ids=["plaintext", "encrypted"])
def test_a_resumed_night_is_confirmed_by_totals(shop, options):
    night(shop, *options)
    shop.change()
    shop.put(ROW, b"before the interruption")
    patch = f"""{WITHOUT_SAMPLE}
from bkctl import errors
from bkctl.backup import pipeline
def fail(*_):
    raise errors.StorageError("the disk is full")
pipeline.confirm = fail
main()
"""
    assert "the disk is full" in beside(*shop.backup_words(*options), script=patch).stderr
    shop.put(ROW, b"after it")
    report, said = night(shop, "--resume", *options, patch=WITHOUT_SAMPLE + NO_ROTATION)
    assert_confirmed(report, said)
    assert (report["resumed"] > 0, has_checksum(shop, ROW)) == (True, False)
