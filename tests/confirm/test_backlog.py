"""A night compares its changes within its own time limit; the next one starts with the rest."""

import json
from types import SimpleNamespace

import pytest

from bkctl.clients.checksum import OutOfTimeError
from bkctl.confirm import run
from bkctl.confirm.backlog import backlog_of, time_limit
from bkctl.confirm.chain import Piece
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backup_dir.report_confirmation import Confirmation
from bkctl.repository.catalog.entries.summary import BackupFacts
from bkctl.repository.catalog.restorability.unconfirmed import backup_with_backlog
from tests.confirm import model
from tests.confirm.model import World, key
from tests.support.confirm.nights import night
from tests.support.subprocess_runs import beside
from tests.tidb.made import number, row_key

HOUR = 3600
KEY = "--crypter.method", "aes128-ctr", "--crypter.key", "ab" * 16
ROW = row_key(102, number(1000))
NO_TIME = """
def compare(self, keys, pieces, usual=run._Run._compare_checksums):
    self._deadline = 0
    return usual(self, keys, pieces)
run._Run._compare_checksums = compare
"""
NO_ROTATION = "run._UNCHANGED_SHARE = run._CHANGED_SHARE = run._LEAST_BYTES = 0"


@pytest.fixture
def world(monkeypatch):
    """A chain of 600 pieces, of which a night can read about 230."""
    monkeypatch.setattr("bkctl.confirm.sample.PLACES", 0)
    monkeypatch.setattr(run, "_CHANGED_SHARE", 0)
    monkeypatch.setattr(run, "_LEAST_BYTES", 0)
    world = World(monkeypatch, 1)
    world.back_up()
    world.has_totals, world.changed, world.compared = True, set(range(world.count)), set()
    return world


def in_backlog(found):
    keys = KeySet.of(found.backlog)
    return {n for n in range(600) if key(n) in keys}


@pytest.mark.parametrize(
    ("interval", "scan", "limit"),
    [(24 * HOUR, 1, 3 * HOUR), (2 * HOUR, 1, HOUR), (60, 1, HOUR / 2), (60, 5 * HOUR, 5 * HOUR)],
)
def test_the_limit_leaves_time_before_the_next_run(interval, scan, limit):
    assert time_limit(1, 1 + (interval * 1000 << 18), scan) == limit


def test_a_fast_scan_has_all_its_changes_confirmed(world):
    world.compared = set(range(0, 600, 3))
    found = world.back_up(scan_seconds=1)
    assert set(world.asked) == world.compared
    assert (found.changes_share, found.sample_failure, found.has_backlog) == (1, "", False)


def test_the_next_night_starts_with_what_is_left_and_finds_its_fault(world):
    world.compared = set(range(300))
    found = world.back_up()
    left = world.compared - set(world.asked[:-1])  # No time was left to read the last one.
    assert (in_backlog(found), "time limit" in found.sample_failure) == (left, True)
    world.compared, world.missing = set(range(400, 450)), {(min(left), 7)}
    world.changed = left | world.compared
    found = world.back_up()
    assert set(world.asked[: len(left)]) == left
    assert (found.repaired, found.doubts_bases, found.has_backlog) == (1, True, False)


def test_a_backlog_that_never_ends_gives_each_piece_its_turn(world):
    world.compared, seen = set(range(600)), set()
    for _ in range(6):
        found = world.back_up()
        assert (found.has_backlog, found.seconds < 3 * HOUR + 60) == (True, True)
        seen.update(world.asked)
    assert seen == world.compared


def test_a_night_without_a_comparison_is_made_up_for_beside_new_changes(world):
    world.compared, seen = set(range(0, 600, 6)), set()
    world.base.backlog = KeySet((KeyRange(b"", b""),)).ranges
    for _ in range(5):
        found = world.back_up()
        assert world.compared <= set(world.asked)
        seen.update(world.asked)
    assert (len(seen), found.has_backlog, found.sample_failure) == (600, False, "")


def test_a_full_backup_that_is_too_large_leaves_the_rest_to_the_next_night(monkeypatch):
    monkeypatch.setattr("bkctl.confirm.sample.PLACES", 0)
    world = World(monkeypatch, 6)
    world.has_totals, found = True, world.back_up()
    assert (in_backlog(found), found.has_backlog) == (set(range(600)) - set(world.asked), True)
    world.back_up()
    assert in_backlog(found) <= set(world.asked)
    assert (world.base.confirmation.sample_failure, world.base.backlog) == ("", ())


def test_the_rotation_has_its_own_limit_and_no_warning(monkeypatch):
    monkeypatch.setattr("bkctl.confirm.sample.PLACES", 0)
    world = World(monkeypatch, 3)
    world.back_up()
    world.has_totals = True
    found = world.back_up(scan_seconds=HOUR)
    assert run._ROTATION_SECONDS < found.seconds < run._ROTATION_SECONDS + 20
    assert ("time limit" in found.reason, found.sample_failure, found.backlog) == (True, "", ())


def test_without_a_service_safe_point_only_unfinished_changes_warn(world):
    def check_gc():
        if world.now > 480:
            raise OutOfTimeError("no service safe point")

    world.check_gc, world.changed, world.compared = check_gc, set(range(20)), {1}
    assert world.back_up().sample_failure == ""
    world.compared = world.changed
    assert world.back_up().sample_failure == "no service safe point"


def test_an_archive_s_unreadable_pieces_are_no_backlog(world):
    world.compared = {1}
    found = world.back_up(is_archive=True)
    assert (found.has_backlog, found.sample_failure) == (False, "")


def test_an_archive_warns_of_a_failed_night_only_once(world):
    world.changed, world.is_cancelled = {1}, True
    assert world.back_up(is_archive=True).has_backlog
    world.is_cancelled = False
    found = world.back_up(is_archive=True)
    assert set(world.asked) == set(range(600)) - {1}
    assert (found.has_backlog, found.sample_failure) == (False, "")
    assert (found.not_compared > 0, "archive" in found.reason) == (True, True)


@pytest.mark.parametrize("is_over", [True, False])
def test_the_checksums_continue_after_an_outage_but_end_if_it_stays(world, monkeypatch, is_over):
    def wait(tikv):
        world.busy = set() if is_over else world.busy
        return 0

    monkeypatch.setattr(model.Tikv, "seconds_shunned", wait)
    world.compared, world.busy = set(range(220)), set(range(600))
    found = world.back_up()
    assert found.sample_failure == ("" if is_over else "the store is busy")
    assert in_backlog(found) == (set() if is_over else world.compared)


def test_a_signal_leaves_the_rest_as_a_backlog(world):
    world.compared = set(range(100))
    world.on_checksum = lambda _: setattr(world, "is_cancelled", len(world.asked) > 10)
    found = world.back_up()
    assert (len(in_backlog(found)), "interrupted" in found.sample_failure) == (90, True)


@pytest.mark.parametrize("answers", [2, 20])
def test_a_signal_does_not_hide_a_difference(world, answers):
    world.compared = set(range(100))
    world.missing = {(n, 7) for n in world.compared}
    world.on_checksum = lambda _: setattr(world, "is_cancelled", len(world.asked) >= answers)
    found = world.back_up()
    assert (bool(found.difference), found.doubts_bases, found.repaired) == (True, True, 0)


@pytest.mark.parametrize("size", [4, 4000])
def test_a_backlog_covers_scattered_pieces_in_few_bytes(size):
    bounds = [n.to_bytes(size, "big") for n in range(3001)]
    pieces = [Piece(KeySet((KeyRange(bounds[n], bounds[n + 1]),))) for n in range(3000)]
    left = {*pieces[:1000:2], *pieces[2000::2]}
    ranges = backlog_of(pieces, left, bounds[2500])
    keys = KeySet.of(ranges)
    assert all(keys.has(each.keys.span) for each in left)
    assert (ranges[0].start_key, bounds[1500] in keys) == (bounds[2500], size > 4)
    assert len(json.dumps(Confirmation(backlog=ranges).to_json_dict())) < max(8000, 9 * size)


@pytest.mark.parametrize(
    ("later", "stays"),
    [({}, True), ({"confirmed": 1}, False), ({"has_backlog": False}, False)],
)
def test_the_failure_of_an_earlier_release_is_a_backlog(later, stays):
    chain = [
        SimpleNamespace(facts=BackupFacts(**each))
        for each in ({}, {"sample_failure": "busy", "confirmed_changes": 0.5}, later)
    ]
    assert backup_with_backlog(chain) is (chain[1] if stays else None)


def status_warns(shop):
    status = beside("status", "--storage", shop.repository, "--warnings-only")
    assert status.returncode == 0
    return "not fully compared" in status.stdout + status.stderr


@pytest.mark.thorough
@pytest.mark.parametrize("options", [(), KEY], ids=["plaintext", "encrypted"])
def test_a_backlog_warns_and_outlasts_an_unconfirmed_night_and_a_merge(shop, options):
    before = shop.cluster.now()
    night(shop, *options)
    shop.cluster.commit(ROW, before, before, b"ingested")
    shop.collect_garbage()
    found, said = night(shop, "--warnings-only", *options, patch=NO_TIME + NO_ROTATION)
    assert ("time limit" in said, found["has_backlog"]) == (True, True)
    night(shop, "--confirm", "none", *options)
    assert shop.run("merge", "--jobs", 1, *options).code == 0
    assert status_warns(shop)
    stored = b"".join(each.read_bytes() for each in shop.repository.glob("*/report.json"))
    assert (b'"backlog": [\n' in stored) == (not options)
    found, said = night(shop, "--warnings-only", *options, patch=NO_ROTATION)
    requests = shop.cluster.state.checksum_requests
    assert any(e.start <= ROW < e.end for each in requests for e in each.ranges)
    assert (found["has_backlog"], said, status_warns(shop)) == (False, "", False)
