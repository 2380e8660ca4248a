"""A backup compares itself with TiKV's checksums, without harm to the cluster or to itself."""

import json
from itertools import count

import pytest

from bkctl.keys import NO_KEYS, KeyRange, KeySet
from tests.confirm.shop import BOUNDS, Shop
from tests.support.fake_cluster import serving
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.data import Change
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.records import Lock, versioned
from tests.support.subprocess_runs import beside
from tests.tidb.made import WRITE_REORG, index, index_key, number, row_key

pytestmark = pytest.mark.thorough

QUICK = """
from bkctl.__main__ import main
from bkctl.backup.parts import register, run_round
from bkctl.clients import checksum
from bkctl.confirm import run
checksum._RETRY_SECONDS, run._REST = 0.5, 0
register.CLOCK_SKEW_MS = run_round.CLOCK_SKEW_MS = 0
"""
AS_IF_LARGE = "run._LEAST_BYTES = 1"
KEY = "--crypter.method", "aes128-ctr", "--crypter.key", "ab" * 16
ROW = row_key(102, number(1000))


def night(shop, *options, code=0, patch=""):
    """Take a backup, and return its confirmation and its messages."""
    shop.cluster.state.checksum_requests.clear()
    done = beside(*shop.backup_words(*options), script=f"{QUICK}{patch}\nmain()")
    report = json.loads(done.stdout)
    assert (done.returncode, report["status"]) == (code, "ok"), done.stderr
    return report.get("confirmation"), done.stderr


def asked(shop):
    requests = shop.cluster.state.checksum_requests
    return KeySet.of(KeyRange(keys.start, keys.end) for each in requests for keys in each.ranges)


def on_read(monkeypatch, table_id, action):
    """Have `action` see, and add to, the rows of a table whenever TiKV computes their checksum."""
    usual = serving.checksum

    def checksum(pairs):
        pairs = list(pairs)
        if any(row_key(table_id, b"") in key for key, _ in pairs):
            action(pairs)
        return usual(pairs)

    monkeypatch.setattr(serving, "checksum", checksum)


def add_row(pairs):
    pairs.append((ROW, b"only in TiKV"))


def test_the_user_sees_the_share_and_tikv_sees_a_background_request(shop, tmp_path):
    found, said = night(shop, "--metrics-file", tmp_path / "m.prom")
    assert (found["share"], found["not_compared"], "warning" in said) == (1, 0, False)
    assert "bkctl_backup_last_run_confirmed_ratio 1.0" in (tmp_path / "m.prom").read_text()
    assert shop.run("status").document["chains"][0]["confirmed"][0]["share"] == 1
    contexts = [each.context for each in shop.cluster.state.checksum_requests]
    assert {(e.priority, e.not_fill_cache, e.request_source[-3:]) for e in contexts} == {
        (1, True, "_br")
    }
    assert all(
        key in asked(shop) for key in (b"", b"other", b"\xff" * 40, *shop.cluster.contents())
    )
    assert (night(shop, "--confirm", "none")[0], asked(shop)) == (None, NO_KEYS)


@pytest.mark.parametrize(
    "options",
    [KEY, ("--filter", "test.items"), ("--start-key", "t102"), ("--no-schemas",), ("--part",)],
)
def test_a_difference_keeps_the_backup_and_names_the_table(shop, monkeypatch, options):
    assert night(shop, *options)[0]["share"] == 1
    shop.change()
    on_read(monkeypatch, 102, add_row)
    found, said = night(shop, *options, code=5)
    assert ("test.items" in said, "test.orders" in said) == (True, False)
    assert ("test.items" in found["difference"]) == (options != KEY)
    assert shop.run("status").document["status"] == "inconsistent"


@pytest.mark.parametrize("prefix", [b"", b"x\0\0\7"])
def test_dropped_tables_and_unfinished_indexes_are_never_asked_about(tmp_path, prefix):
    with Cluster(tmp_path, stores=1, has_raft=True, api_version=2 if prefix else 0) as cluster:
        cluster.placement.keyspaces[7] = "shop"
        shop = Shop(cluster, tmp_path / "repo", prefix)
        shop.drop_table("test", "orders")
        new = shop.create_table("test", "new", index_info=[index(1, "i", WRITE_REORG)])["id"]
        shop.insert(new, 1, b"row", (1,))
        before = cluster.now()
        assert night(shop)[0]["share"] == 1
        changing = prefix + row_key(101, number(1000)), prefix + index_key(new, 1, b"late")
        assert [key in asked(shop) for key in (prefix + ROW, *changing)] == [True, False, False]
        against = "verify", "--against", cluster.store_path(1), "--region-map", "store", "--jobs", 1
        for key in changing:
            cluster.commit(key, before, before, b"ingested")
        assert shop.run(*against, "--raft-log", "ignore").code == 0
        cluster.commit(prefix + ROW, before, before, b"ingested")
        assert shop.run(*against, "--raft-log", "ignore").code == 5


def test_tikv_is_not_asked_if_a_store_is_damaged(tmp_path):
    with Cluster(tmp_path, bounds=BOUNDS, has_raft=True) as cluster:
        shop = Shop(cluster, tmp_path / "repo")
        for store_id, store in cluster.state.stores.items():
            key = row_key(100 + store_id, number(1000))
            cluster.commit(key, start_ts := cluster.now(), cluster.now(), bytes(300))
            store.data.write([Change("default", versioned(key, start_ts), None)])
        at_once = "from bkctl.source.scan import remedies\nremedies._CLEANUP_PAUSES = ()"
        assert "damaged" in night(shop, patch=at_once)[0]["reason"]
        assert not asked(shop)


def test_moving_regions_and_locks_do_not_prevent_the_comparison(tmp_path):
    with Cluster(tmp_path, bounds=BOUNDS, has_raft=True) as cluster:
        shop = Shop(cluster, tmp_path / "repo")
        for key in ROW, b"mDB:9":
            ts = cluster.now()
            cluster.lock(key, Lock("P", key, ts, 600_000, b"v", min_commit_ts=ts + 1))
        for fault in (Fault.SPLIT, Fault.MOVE_LEADER, Fault.MERGE, Fault.CUT, Fault.BUSY):
            cluster.faults.next("Coprocessor", fault)
            cluster.faults.next("Coprocessor")
        assert night(shop, patch="checksum._RETRY_SECONDS = 30")[0]["share"] == 1


@pytest.mark.parametrize("fault", [Fault.BUSY, Fault.CUT])
def test_the_keys_of_a_busy_or_absent_store_are_compared_the_next_night(shop, fault):
    shop.cluster.faults.next("Coprocessor", times=2)
    shop.cluster.faults.next("Coprocessor", fault, times=999)
    found, said = night(shop)
    assert (found["not_compared"] > 0.5, "warning" in said, shop.is_saved()) == (True, False, True)
    first = asked(shop)
    assert night(shop)[0]["share"] == 0
    assert "warning: TiKV has confirmed nothing" in night(shop)[1]
    shop.cluster.faults.stop()
    assert night(shop, patch=AS_IF_LARGE)[0]["postponed"] == []
    assert all(key in first | asked(shop) for key in shop.cluster.contents())


def test_the_comparison_has_a_time_limit(shop):
    assert "time limit" in night(shop, patch="run._MOST_SECONDS = 0")[0]["reason"]


def test_a_signal_ends_the_comparison_but_not_the_backup(shop):
    patch = """
import signal
# The fork server may have been started with the signal blocked or ignored.
signal.pthread_sigmask(signal.SIG_SETMASK, ())
signal.signal(signal.SIGTERM, signal.SIG_DFL)
usual = run._Run._compare_share
run._Run._compare_share = lambda *args: signal.raise_signal(signal.SIGTERM) or usual(*args)
"""
    assert "interrupted" in night(shop, patch=patch)[0]["reason"]
    assert shop.is_saved()


def test_unchanged_data_is_compared_within_a_week(shop):
    night(shop)
    seen = NO_KEYS
    for _ in range(6):
        assert night(shop, patch=AS_IF_LARGE)[0]["share"] < 0.5
        seen |= asked(shop)
    assert all(key in seen for key in shop.cluster.contents())


@pytest.mark.parametrize("options", [(), KEY])
def test_a_large_file_is_read_only_in_part(shop, options):
    for handle in range(1000, 3000):
        shop.insert(102, handle, shop.rng.randbytes(6000))
    for _ in range(2):
        found, _ = night(shop, *options)
        assert (found["bytes_read"] < 600_000, found["not_compared"], found["repaired"]) == (
            True,
            0,
            0,
        )
        shop.change()
    found, said = night(shop, *options, "--confirm", "all")
    assert (found["share"], found["bytes_read"] > 12e6, "warning" in said) == (1, True, False)


def test_a_difference_in_the_sample_has_all_keys_compared(shop, monkeypatch):
    night(shop)
    usual = serving.checksum
    monkeypatch.setattr(serving, "checksum", lambda pairs: usual([*pairs][1:]))
    found, _ = night(shop, "--confirm", "1%", code=5)
    assert "test.orders, test.items, test.users" in found["difference"]


def test_a_changing_answer_is_an_import(shop, monkeypatch):
    rows = count(1)
    on_read(monkeypatch, 102, lambda pairs: pairs.extend([(ROW, b"")] * next(rows)))
    found, said = night(shop)
    assert ("import" in found["reason"], "warning" in said) == (True, False)


def test_without_a_second_scan_a_registered_import_explains_missing_keys(shop, monkeypatch):
    on_read(monkeypatch, 102, add_row)
    shop.cluster.placement.etcd[b"/tidb/brie/import/lightning/1"] = b""
    assert "import" in night(shop, "--part")[0]["reason"]


def test_an_import_does_not_explain_what_a_second_scan_lacks_too(shop, monkeypatch):
    on_read(monkeypatch, 102, add_row)
    shop.cluster.placement.etcd[b"/tidb/brie/import/lightning/1"] = b""
    assert night(shop, code=5)[0]["difference"]


def test_an_answer_behind_the_gc_safe_point_is_no_difference(shop, monkeypatch):
    def collect(pairs):
        shop.cluster.placement.safe_point = shop.cluster.now()
        pairs.pop()

    on_read(monkeypatch, 102, collect)
    assert night(shop)[0]["reason"] == "GC has passed the end timestamp"


def test_a_corrupt_base_file_is_recorded_and_its_keys_are_saved_again(shop):
    night(shop)
    for path in shop.repository.glob("*/*_default.sst"):
        path.write_bytes(b"!" + path.read_bytes()[1:])
    shop.change()
    assert night(shop)[0]["repaired"]
    assert shop.run("status").document["status"] == "damaged"


@pytest.mark.parametrize("text", ["3", "0.5", "101%", "-1%", "nan%", ""])
def test_an_unclear_share_is_refused(shop, text):
    done = beside(*shop.backup_words(f"--confirm={text}"))
    assert (done.returncode, "--confirm" in done.stderr) == (2, True)


@pytest.mark.parametrize("options", [(), KEY])
def test_a_chain_stays_exact_through_random_second_scans(shop, monkeypatch, options):
    cluster, rng, usual, late = shop.cluster, shop.rng, serving.checksum, []
    small = "from bkctl.confirm import chain\nchain._MOST_CHANGES = 1"

    def checksum(pairs):
        """Change the past after the snapshot, as an import and a range deletion do."""
        while late:
            key = row_key(rng.choice(shop.ids), number(rng.randrange(300)) + b"late")
            cluster.commit(key, ts := late.pop(), ts, rng.randbytes(rng.choice((5, 400))))
            gone = versioned(
                rng.choice([e for e in cluster.contents() if e > BOUNDS[0] and e != key]), 0
            )
            data = cluster.state.stores[1].data
            data.write([Change("write", e, None) for e, _ in data.scan("write", gone[:-8], gone)])
        return usual(pairs)

    monkeypatch.setattr(serving, "checksum", checksum)
    for is_changed in (True, False, True, True, False, False):
        shop.change()
        shop.ids.append(shop.create_table("test", f"t{len(shop.ids)}")["id"])
        late += [cluster.now()] * is_changed
        found, _ = night(shop, *options, "--confirm", "all", "--sst-max-size", "2KiB", patch=small)
        assert (found["share"], bool(found["repaired"])) == (1, is_changed)
        assert shop.is_saved(*options)
        shop.flush()
    assert shop.run("verify", "--level", "deep", "--jobs", 1, *options).code == 0
    assert shop.run("merge", "--jobs", 1, *options).code == 0
    assert shop.is_saved(*options)
