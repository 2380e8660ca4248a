"""After GC, a night is confirmed by totals and lookups, and only a part of the chain is read."""

import json
import os
import subprocess
import sys

import pytest

from bkctl.clients.checksum import Sums
from bkctl.codec.strings import ByteStrings
from bkctl.confirm.chain import Piece
from bkctl.confirm.changes import count_added_deletes
from bkctl.confirm.reads import totals_of
from bkctl.confirm.rotation import next_slices, turn_of
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.repository.read.pair_batches import PairBatch
from tests.support.confirm.nights import QUICK, night
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.records import Lock
from tests.support.planted_bugs import plant_in_one_change, plant_surplus_delete
from tests.support.subprocess_runs import beside
from tests.tidb.made import number, row_key

ROW, NEXT, GONE = (row_key(102, number(each)) for each in (1000, 1001, 1002))
WITHOUT_SAMPLE = "from bkctl.confirm import sample\nsample.PLACES = 0\n"
# So small a chain would be all in the sample and in the rotation.
WITHOUT_CHANCE = (
    f"{WITHOUT_SAMPLE}run._UNCHANGED_SHARE = run._CHANGED_SHARE = run._LEAST_BYTES = 0\n"
)


def has_checksum(shop, key):
    requests = shop.cluster.state.checksum_requests
    return any(keys.start <= key < keys.end for each in requests for keys in each.ranges)


def assert_confirmed(found, said):
    assert (found["changes_share"], found["repaired"], found["reason"]) == (1, 0, ""), said
    assert "warning" not in said


def lose_a_row(shop, *options):
    """Take a full backup, and then delete a row, whose versions GC removes."""
    for key in (ROW, NEXT, GONE):
        shop.put(key, b"old")
    shop.collect_garbage()
    night(shop, *options, patch=WITHOUT_CHANCE)
    shop.put(GONE, None)
    shop.collect_garbage()


def night_with(shop, bug, patch=WITHOUT_CHANCE):
    words = sys.executable, "-c", f"{QUICK}{patch}main()", *map(str, shop.backup_words())
    done = subprocess.run(words, env=os.environ | bug, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["confirmation"]


@pytest.mark.parametrize("fault", ["put", "delete", "surplus", "value"])
def test_one_fault_is_found_that_night(shop, tmp_path, fault):
    lose_a_row(shop)
    shop.put(ROW, None if fault == "delete" else bytes(300))
    if fault == "surplus":
        bug = plant_surplus_delete(NEXT, ROW, tmp_path / "bug")
    else:
        bug = plant_in_one_change(ROW, tmp_path / "bug", alters=fault == "value")
    found = night_with(shop, bug)
    assert (found["repaired"], found["changes_share"], shop.is_saved()) == (1, 1, True)


@pytest.mark.thorough
@pytest.mark.parametrize("options", [(), ("--part",)])
def test_an_added_delete_needs_no_checksum(shop, options):
    lose_a_row(shop, *options)
    shop.put(ROW, b"new")
    for fault in (Fault.SPLIT, Fault.BUSY):
        shop.cluster.faults.next("KvBatchGet", fault)
    found, said = night(shop, *options, patch=WITHOUT_CHANCE)
    assert_confirmed(found, said)
    assert (found["added_deletes"], has_checksum(shop, GONE), shop.is_saved()) == (1, False, True)


@pytest.mark.thorough
def test_the_summary_counts_an_added_delete_whose_key_is_locked(shop):
    lose_a_row(shop)
    ts = shop.cluster.now()
    shop.cluster.lock(GONE, Lock("P", GONE, ts, 600_000, b"v", min_commit_ts=ts + 1))
    words = [each for each in shop.backup_words() if each != "--json"]
    shown = beside(*words, script=f"{QUICK}{WITHOUT_CHANCE}main()").stdout
    assert "confirmed 100% of the commits, 1 added delete and 0% of the chain" in shown


@pytest.mark.thorough
def test_a_checksum_replaces_a_lookup_that_fails(shop):
    lose_a_row(shop)
    shop.cluster.faults.next("KvBatchGet", Fault.BUSY, times=9999)
    found, said = night(shop, patch=WITHOUT_CHANCE)
    assert_confirmed(found, said)
    assert (found["added_deletes"], has_checksum(shop, GONE)) == (0, True)


@pytest.mark.thorough
@pytest.mark.parametrize("way", ["usual", "--part", "--resume"])
def test_a_range_that_was_compared_with_the_chain_gets_its_checksum(shop, way):
    before, options = shop.cluster.now(), (way,) * (way != "usual")
    lose_a_row(shop, *options * (way == "--part"))
    # An import hides behind a later commit, so the totals stay equal.
    shop.cluster.commit(GONE + b"2", before, before, b"ingested")
    shop.put(GONE + b"2", b"new")
    shop.cluster.state.stores[1].data.compact()
    if way == "--resume":
        fails = "from bkctl.backup import pipeline\npipeline.confirm = lambda *_: open('/')\n"
        assert beside(*shop.backup_words(), script=f"{QUICK}{fails}main()").returncode
    assert_confirmed(*night(shop, *options, patch=WITHOUT_CHANCE))
    assert (has_checksum(shop, ROW), has_checksum(shop, row_key(103, number(1)))) == (True, False)


@pytest.mark.thorough
def test_the_rotation_reads_a_large_piece_in_slices_and_finds_a_missed_delete(shop, tmp_path):
    for handle in range(4000):
        shop.put(row_key(102, number(500)) + b"%04d" % handle, shop.rng.randbytes(1000))
    lose_a_row(shop)
    shop.put(ROW, b"new")
    assert not night_with(shop, plant_in_one_change(GONE, tmp_path / "bug"))["repaired"]
    assert not shop.is_saved()
    thirds = f"{WITHOUT_SAMPLE}run._CHANGED_SHARE = 0.4\n"
    nights = [night(shop, patch=thirds)[0] for _ in range(3)]
    assert [(e["repaired"], 1e6 < e["bytes_read"] < 2e6) for e in nights[:2]] == [(0, True)] * 2
    assert (nights[2]["repaired"], shop.is_saved()) == (1, True)


def test_the_slices_of_a_piece_follow_each_other():
    piece, cursor, slices = Piece(KeySet((KeyRange(b"a", b"b"),)), 3200), 7, []
    while cursor != turn_of(piece.keys):
        *fractions, cursor = next_slices(piece, cursor, 1250)
        slices.append(fractions)
    assert slices == [[0, 0.375], [0.375, 0.75], [0.75, 1]]


class Night:
    """A chain of long values, whose new file has one commit and five added deletes; and TiKV."""

    start_ts, total_bytes, total_kvs = 10, 1 << 20, 2

    def __init__(self, present):
        keys = ByteStrings.of([b"%d" % each for each in range(6)])
        self.batch = PairBatch.of_columns(keys, ByteStrings.of([b""] * 6))
        self.batch.is_deleted[:], self.batch.commit_ts[:] = True, (11, 10, 9, 9, 9, 9)
        self.present, self.asked, self.files = present, [], [self]

    def layers(self, keys):
        return [self]

    def changes(self, keys):
        return [self.batch]

    def has_any(self, keys):
        self.asked.append(b"".join(keys))
        return self.present in keys


@pytest.mark.parametrize(
    ("counted", "present", "result", "requests"),
    [(1, None, 5, 3), (6, None, 5, 3), (3, None, None, 3), (0, None, None, 3), (1, b"2", None, 1)],
)
def test_the_totals_have_all_or_none_of_the_added_deletes(counted, present, result, requests):
    both = Night(present)
    theirs = Sums(*totals_of(both.batch.slice(0, counted)))
    assert count_added_deletes(both, both, ALL_KEYS, theirs, lambda: None) == result
    assert both.asked == [b"12", b"34", b"5"][:requests]
