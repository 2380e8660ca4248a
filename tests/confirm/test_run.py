"""A backup compares itself with TiKV's checksums, without harm to the cluster or to itself."""

from itertools import count

import pytest

from bkctl.codec.proto import pdpb_pb2
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from tests.confirm.shop import BOUNDS, Shop
from tests.support.confirm.nights import night
from tests.support.fake_cluster import serving
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.data import Change
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.reading import Row
from tests.support.fake_cluster.records import Lock, encode_key, versioned
from tests.support.fake_cluster.regions import Regions
from tests.support.subprocess_runs import beside
from tests.tidb.made import WRITE_REORG, index, index_key, number, row_key

pytestmark = pytest.mark.thorough

AS_IF_LARGE = "from bkctl.confirm import sample\nrun._LEAST_BYTES, sample.PLACES = 1, 4"
IMPATIENT = """
from bkctl.process.deadline import Deadline, RetryCause
def wait(self, cause, *rest, usual=Deadline.wait):
    self.extend(-10 * (cause is RetryCause.MOVED))
    usual(self, cause, *rest)
Deadline.wait = wait
"""
LATER = "import time\ntime.time = lambda now=time.time: now() + 60"
KEY = "--crypter.method", "aes128-ctr", "--crypter.key", "ab" * 16
ROW = row_key(102, number(1000))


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


def only_in_tikv(monkeypatch):
    """Have TiKV's scans and checksums see a row that is not in its files."""
    usual, encoded = serving.rows, versioned(ROW, 0)[1:-8]

    def rows(data, start, end, read):
        extra = [Row(ROW, b"only in TiKV")] * (start <= encoded < (end or b"\xff"))
        return iter(sorted([*usual(data, start, end, read), *extra], key=lambda e: e.raw_key))

    monkeypatch.setattr(serving, "rows", rows)


def hide_region(monkeypatch, start):
    """Have PD know no Region that begins at the encoded key `start`."""
    scan, answer = Regions.scan, pdpb_pb2.GetRegionResponse

    def get_region(header, region, leader):
        known = {} if region.start_key == start else {"region": region, "leader": leader}
        return answer(header=header, **known)

    monkeypatch.setattr(Regions, "scan", lambda *call: [e for e in scan(*call) if e.start != start])
    monkeypatch.setattr(pdpb_pb2, "GetRegionResponse", get_region)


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


@pytest.mark.parametrize("gap", [BOUNDS[1], BOUNDS[-1]], ids=["inside", "last"])
def test_a_gap_in_the_list_of_regions_leaves_the_other_verdicts(shop, monkeypatch, gap):
    night(shop)
    shop.change()
    hide_region(monkeypatch, encode_key(gap))
    found, said = night(shop, patch=IMPATIENT)
    assert found["changes_share"] >= 0.5
    assert found["sampled_pairs"] > 0
    assert (found["changes_share"] < 1, "PD lists no Region" in said) == (True, True)


@pytest.mark.parametrize(
    "options",
    [KEY, ("--filter", "test.items"), ("--start-key", "t102"), ("--no-schemas",), ("--part",)],
)
def test_a_difference_keeps_the_backup_and_names_the_table(shop, monkeypatch, options):
    assert night(shop, *options)[0]["share"] == 1
    shop.change()
    only_in_tikv(monkeypatch)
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


def test_tikv_is_not_asked_about_damaged_keys(tmp_path):
    with Cluster(tmp_path, bounds=BOUNDS, has_raft=True) as cluster:
        shop = Shop(cluster, tmp_path / "repo")
        for store_id, store in cluster.state.stores.items():
            key = row_key(100 + store_id, number(1000))
            cluster.commit(key, start_ts := cluster.now(), cluster.now(), bytes(300))
            store.data.write([Change("default", versioned(key, start_ts), None)])
        at_once = "from bkctl.source.scan.retry import by_cause\nby_cause._CLEANUP_PAUSES = ()"
        assert "damaged" in night(shop, patch=at_once)[0]["reason"]
        assert not any(row_key(100 + n, number(1000)) in asked(shop) for n in (1, 2, 3))
        assert shop.run("status").document["chains"][0]["confirmed"][0]["share"] == 0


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


def warnings(shop, *options, patch=""):
    """Take a backup; return whether it warns of its confirmation, and whether status does."""
    said = night(shop, "--warnings-only", *options, patch=patch)[1]
    status = beside("status", "--storage", shop.repository, "--warnings-only")
    assert status.returncode == 0
    return tuple("not fully compared" in each for each in (said, status.stdout + status.stderr))


@pytest.mark.parametrize(("fault", "how"), [(Fault.BUSY, ()), (Fault.CUT, KEY)])
def test_a_backup_without_an_answer_warns_at_once(shop, fault, how):
    shop.cluster.faults.next("Coprocessor", fault, times=999)
    assert (warnings(shop, *how), shop.is_saved(*how)) == ((True, True), True)
    shop.cluster.faults.stop()
    assert warnings(shop, *how, patch=AS_IF_LARGE) == (False, False)


def test_a_gap_over_the_schemas_warns_until_the_chain_is_confirmed(shop, monkeypatch):
    night(shop)
    shop.change()
    with monkeypatch.context() as patch:
        hide_region(patch, b"")
        assert warnings(shop, patch=IMPATIENT) == (True, True)
    assert warnings(shop, "--confirm", "none") == (False, True)
    assert warnings(shop, patch=AS_IF_LARGE) == (False, False)


def test_finished_files_are_asked_about_during_the_scan_and_not_again(shop):
    patch = """
import threading
from bkctl.confirm import early
asked, counts = threading.Event(), []
def of(self, keys, usual=checksum.Checksums.of):
    counts.append((found := usual(self, keys)).kvs)
    if sum(counts) > 880:
        asked.set()
    return found
def stop(self, usual=early.EarlyChecksums.stop):
    assert asked.wait(40), counts
    usual(self)
checksum.Checksums.of, early.EarlyChecksums.stop = of, stop
"""
    assert night(shop, patch=patch)[0]["share"] == 1
    ranges = [e for each in shop.cluster.state.checksum_requests for e in each.ranges]
    assert sum(each.start <= ROW < each.end for each in ranges) == 1


def test_the_comparison_has_a_time_limit(shop):
    assert warnings(shop, patch="run.time_limit = lambda *_: 0") == (True, True)


def test_a_signal_ends_the_comparison_but_not_the_backup(shop):
    patch = """
import signal
# The fork server may have been started with the signal blocked or ignored.
signal.pthread_sigmask(signal.SIG_SETMASK, ())
signal.signal(signal.SIGTERM, signal.SIG_DFL)
usual = run._Run._prove
run._Run._prove = lambda *args: signal.raise_signal(signal.SIGTERM) or usual(*args)
"""
    assert "interrupted" in night(shop, patch=patch)[0]["reason"]
    assert shop.is_saved()


def test_unchanged_data_is_compared_within_a_week(shop):
    night(shop)
    seen = NO_KEYS
    for _ in range(6):
        night(shop, patch=AS_IF_LARGE)
        assert sum(key in asked(shop) for key in shop.cluster.contents()) < 700
        seen |= asked(shop)
    assert all(key in seen for key in shop.cluster.contents())


@pytest.mark.parametrize("options", [(), KEY])
def test_a_large_file_is_read_only_in_part(shop, options):
    for handle in range(1000, 3000):
        shop.insert(102, handle, shop.rng.randbytes(6000))
    night(shop, *options)
    shop.change()
    found, _ = night(shop, *options, patch="from bkctl.confirm import sample\nsample.PLACES = 20")
    assert (found["bytes_read"] < 4e6, found["not_compared"], found["repaired"]) == (True, 0, 0)
    found, said = night(shop, *options, "--confirm", "all")
    assert (found["share"], found["bytes_read"] > 12e6, "warning" in said) == (1, True, False)


def test_a_difference_in_the_sample_has_all_keys_compared(shop, monkeypatch):
    night(shop)
    usual = serving.checksum
    monkeypatch.setattr(serving, "checksum", lambda pairs: usual([*pairs][1:]))
    found, _ = night(shop, "--confirm", "1%", code=5)
    assert "test.orders, test.items, test.users" in found["difference"]


def test_after_an_unexplained_repair_the_earlier_backups_are_doubted(shop):
    night(shop)
    (full,) = (each.name for each in shop.repository.glob("*-full"))
    shop.change()
    patch = """
usual = run.DraftChain.pairs
def pairs(self, *args):
    for own, *rest in usual(self, *args):
        yield own if run.scanned else [(key, value + b"!") for key, value in own], *rest
def scan_again(self, keys, usual=second_scan.SecondScan.__call__):
    run.scanned = True
    return usual(self, keys)
run.DraftChain.pairs, second_scan.SecondScan.__call__, run.scanned = pairs, scan_again, False
"""
    assert night(shop, patch=f"from bkctl.backup import second_scan{patch}")[0]["repaired"]
    night(shop, "--full-every", "1s", patch=LATER)
    assert shop.run("pin", full).code == shop.run("prune", "--keep-last", 1).code == 0
    for name, is_doubted in (full, True), ("latest", False):
        done = shop.run("restore", name, "--to", shop.repository.with_name(name), "--jobs", 1)
        assert (done.code, "may have wrong data" in done.stderr) == (8 * is_doubted, is_doubted)


def test_a_changing_answer_is_an_import(shop, monkeypatch):
    rows = count(1)
    on_read(monkeypatch, 102, lambda pairs: pairs.extend([(ROW, b"")] * next(rows)))
    found, said = night(shop)
    assert ("import" in found["reason"], "not fully compared" in said) == (True, True)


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


@pytest.mark.parametrize("stores", [1, 3])
def test_an_idle_cluster_is_compared_at_an_end_in_the_past(tmp_path, stores):
    """No later commit shows that the stores have reached the end, but PD's timestamp does."""
    with Cluster(tmp_path, stores=stores, bounds=BOUNDS, has_raft=True) as cluster:
        cluster.advance(-3600)
        shop = Shop(cluster, tmp_path / "repo")
        cluster.advance(3600)
        for end in ("-10m", "-5m"):
            found, messages = night(shop, "--end-ts", end, "--warnings-only")
            assert (messages, found.get("not_compared", 0)) == ("", 0)
            assert found["share"] > 0
