"""What the confirmation asks about, and what it concludes from a difference."""

from itertools import count
from random import Random

import pytest
from msgspec.structs import replace

from bkctl.clients.checksum import Sums
from bkctl.confirm import run
from bkctl.confirm.places import Places
from bkctl.confirm.rotation import distance
from bkctl.confirm.sample import Sample
from bkctl.errors import ClusterError
from bkctl.keys import NO_KEYS
from bkctl.verdict.notice import is_routine
from tests.confirm import model
from tests.confirm.model import ROWS, World

EACH_PIECE = {(n, row) for n in range(30) for row in range(ROWS)}


def refuse(piece):
    raise ClusterError("the store is busy")


@pytest.fixture
def small(monkeypatch):
    """A cluster that can be examined completely."""
    return World(monkeypatch, 0.0003, count=30)


@pytest.fixture
def large(monkeypatch):
    return World(monkeypatch, 1)


def test_a_full_backup_asks_only_about_what_it_has_not_asked_early(small):
    found = small.back_up(early=range(20))
    assert sorted(small.asked) == list(range(20, 30))
    assert (found.share, found.not_compared, found.reason, found.repaired) == (1, 0, "", 0)


def test_a_small_full_backup_leaves_its_gaps_to_the_checksums(small, monkeypatch):
    monkeypatch.delattr(model.Tikv, "regions")
    small.missing = {(5, row) for row in range(ROWS)}
    found = small.back_up()
    assert (found.repaired, small.rescanned, found.sampled_pairs > 1000) == (1, {5}, True)


def test_a_night_compares_a_sixth_of_the_unchanged_pieces(small):
    small.back_up()
    small.changed, small.has_totals, seen = set(range(6)), True, []
    for _ in range(6):
        assert small.back_up().not_compared == 0
        seen += set(small.asked) - small.changed
    assert sorted(seen) == list(range(6, 30))


def test_the_changed_pieces_have_their_turn_within_32_nights(monkeypatch):
    monkeypatch.setattr("bkctl.confirm.sample.PLACES", 0)
    world, seen = World(monkeypatch, 0.001, count=64), []
    world.back_up()
    world.changed, world.has_totals = set(range(64)), True
    for _ in range(32):
        assert (world.back_up().sample_failure, len(world.asked)) == ("", 2)
        seen += world.asked
    assert sorted(seen) == list(range(64))


@pytest.mark.parametrize("fault", ["wrong", "missing"])
@pytest.mark.parametrize("piece", [2, 20], ids=["among changes", "the only change"])
def test_without_totals_checksums_find_one_row(small, monkeypatch, fault, piece):
    monkeypatch.setattr("bkctl.confirm.sample.PLACES", 0)
    small.back_up()
    small.changed = set(range(6))
    found = small.back_up()
    assert (found.changes_share, found.reason, small.said) == (1, "", [])
    setattr(small, fault, {(piece, 77)})
    assert (small.back_up().repaired, small.rescanned) == (1, {piece})


def test_without_totals_the_changed_pieces_come_first(large):
    large.back_up()
    large.changed = {7, 300}
    found = large.back_up()
    assert (set(large.asked[:2]), len(large.asked)) == (large.changed, large.count)
    assert (found.changes_share, found.sample_failure, found.reason) == (1, "", "")


def test_without_totals_only_uncompared_changes_are_a_backlog(monkeypatch):
    monkeypatch.setattr("bkctl.confirm.sample.PLACES", 0)
    huge = World(monkeypatch, 6)
    huge.back_up(share=1)
    huge.changed, seen = {7, 300}, set()
    for _ in range(3):
        found = huge.back_up()
        assert (found.sample_failure, found.has_backlog) == ("", False)
        assert ("time limit" in found.reason, found.not_compared > 0) == (True, True)
        seen.update(huge.asked)
    assert len(seen) > len(huge.asked)
    huge.changed = set(range(300))
    found = huge.back_up()
    assert ("time limit" in found.sample_failure, found.has_backlog) == (True, True)


def test_what_the_sample_has_confirmed_does_not_count_as_not_compared(small):
    small.on_checksum = refuse
    found = small.back_up()
    assert (found.share > 0, found.reason) == (True, "the store is busy")
    assert found.share + found.not_compared == pytest.approx(1, abs=1e-6)


def test_the_time_limit_does_not_hide_a_failure(large):
    large.back_up()
    large.changed = set(range(100))
    large.on_checksum = lambda piece: refuse(piece) if large.now > 200 else None
    assert large.back_up().sample_failure == "the store is busy"


def test_a_piece_that_failed_waits_for_its_next_turn(small):
    small.has_totals = True
    cursor = small.back_up().turns[0]
    first, _, *others = sorted(range(30), key=lambda n: distance(cursor, model.keys_of(n)))
    small.busy = {first}
    found = small.back_up()
    assert (found.reason, found.sample_failure) == ("the store is busy",) * 2
    assert 0 < found.not_compared < 1 / 30 + 1e-4
    small.busy = set()
    small.back_up()
    assert small.asked == others[3:8]


def test_a_night_without_any_answer_keeps_the_cursor(small):
    turns = small.back_up().turns
    small.busy = set(range(30))
    found = small.back_up()
    assert (found.turns, found.share, found.sample_failure) == (turns, 0, "the store is busy")


def test_the_sample_has_failed_if_the_changes_could_not_be_compared(large):
    large.back_up()
    large.changed = large.busy = {1, 2}
    assert large.back_up().sample_failure == "the store is busy"


def test_an_archive_has_no_sample_and_fails_only_without_checksums(small):
    found = small.back_up(is_archive=True)
    assert (small.scanned, found.share, found.sample_failure) == ([], 1, "")
    small.busy = set(range(30))
    assert small.back_up(is_archive=True).sample_failure == "the store is busy"


@pytest.mark.parametrize("is_full", [True, False])
def test_a_requested_share_has_no_time_limit(large, monkeypatch, is_full):
    large.back_up()
    monkeypatch.setattr(run, "time_limit", lambda *_: 0)
    monkeypatch.setattr(run._Run, "_start_with_backlog", lambda *_: NO_KEYS)
    monkeypatch.setattr(run._Run, "_prove", lambda *_: [])
    large.changed, large.has_totals = set(range(100)), True
    found = large.back_up(is_full=is_full, share=0.5)
    assert (len(large.asked), large.said) == (300, [])
    assert (found.seconds > 1000, round(found.share, 2)) == (True, 0.5)
    first = set(large.asked)
    large.back_up(share=0.5)
    assert len(first & set(large.asked)) < (60 if is_full else 1)


def test_a_requested_share_is_tried_again_and_else_is_a_failure(small):
    small.busy = {3, 4}
    small.on_checksum = lambda piece: small.busy.discard(3) if len(small.asked) == 28 else None
    found = small.back_up(share=1)
    assert set(range(30)) - set(small.asked) == {4}
    assert found.sample_failure == "the store is busy"


@pytest.mark.parametrize("fault", ["wrong", "missing", "hidden", "corrupt"])
def test_a_fault_in_the_sample_has_all_pieces_examined_and_repaired(small, fault):
    small.back_up()
    small.changed, small.is_hidden = set(range(30)), fault == "hidden"
    if fault == "corrupt":
        small.corrupt = set(range(30))
    else:
        rows = {(n, 77) for n in range(30)} | {(0, row) for row in range(ROWS)}
        setattr(small, "missing" if fault == "missing" else "wrong", rows)
    found = small.back_up()
    assert not small.wrong | small.missing | small.corrupt
    assert (found.repaired, found.share, found.difference, found.doubts_bases) == (30, 1, "", True)
    assert not is_routine(small.said[-1])
    assert ("the index is wrong" in small.said[0]) == (fault == "corrupt")


@pytest.mark.parametrize("fault", ["wrong", "corrupt"])
def test_a_checksum_does_not_clear_what_only_the_sample_has_shown(small, fault):
    small.is_hidden, small.heals = True, False
    setattr(small, fault, EACH_PIECE if fault == "wrong" else set(range(30)))
    found = small.back_up(early=range(30), share=1)
    assert (bool(found.difference), found.share, found.repaired) == (True, 0, 0)
    assert (len(small.rescanned), found.doubts_bases) == (30, False)


def test_a_hidden_fault_in_too_much_data_is_a_finding_without_a_second_scan(large):
    large.corrupt = set(range(large.count))
    found = large.back_up()
    assert (bool(found.difference), large.rescanned, found.seconds < 100) == (True, set(), True)


def test_a_repair_is_a_finding_unless_the_rest_could_be_examined(monkeypatch):
    large = World(monkeypatch, 10)
    large.missing = {(n, 0) for n in range(0, large.count, 10)}
    found = large.back_up()
    assert (found.repaired > 0, "to examine its other keys" in found.difference) == (True, True)


def test_a_difference_that_only_a_checksum_shows_is_repaired(large):
    large.wrong = {(5, 77)}
    found = large.back_up(scan_seconds=10_000, early=range(large.count))
    assert (large.rescanned, found.repaired, found.difference, found.share) == ({5}, 1, "", 1)


def test_an_import_explains_missing_keys_but_no_others(large, monkeypatch):
    large.back_up()
    large.is_importing, large.missing = True, {(n, row) for n in range(60) for row in range(99)}
    found = large.back_up()
    assert (found.repaired > 0, found.difference, found.doubts_bases) == (True, "", False)
    assert [is_routine(each) for each in large.said] == [True]
    monkeypatch.setattr(run, "time_limit", lambda *_: 300)
    large.wrong = {(n, row) for n in range(60, 120) for row in range(ROWS)}
    assert large.back_up().difference


def test_pairs_whose_checksum_keeps_changing_are_not_compared(small):
    small.missing, small.heals, answers = {(5, row) for row in range(ROWS)}, False, count(1)
    small.on_checksum = lambda piece: piece == 5 and Sums(0, ROWS + next(answers), 0)
    found = small.back_up()
    assert (found.difference, "import" in found.reason, small.said) == ("", True, [])


@pytest.mark.parametrize(("fault", "stays"), [("wrong", False), ("corrupt", True)])
def test_gc_can_explain_other_pairs_but_no_corrupt_file(small, fault, stays):
    setattr(small, fault, EACH_PIECE if fault == "wrong" else set(range(30)))
    small.has_gc_passed = True
    found = small.back_up()
    assert (bool(found.difference), found.reason) == (stays, "GC has passed the end timestamp")


def test_a_fault_stays_if_it_cannot_be_compared_again(small):
    small.wrong, small.is_hidden, usual = EACH_PIECE, True, small._scan_again
    small._scan_again = lambda keys: usual(keys) or small.busy.add(7)
    found = small.back_up()
    assert (bool(found.difference), found.repaired) == (True, 29)


def test_a_repair_is_reported_even_if_tikv_refuses_all_checksums(small):
    small.back_up()
    small.wrong, small.on_checksum = EACH_PIECE, refuse
    found = small.back_up()
    assert (found.repaired, found.difference, found.doubts_bases) == (30, "", True)
    assert "a second scan has corrected it" in small.said[-1]


@pytest.mark.parametrize("has_pd", [True, False])
def test_a_difference_that_only_a_checksum_shows_stays_without_a_repair(large, monkeypatch, has_pd):
    def fail(tikv):
        raise ClusterError("PD is absent")

    if not has_pd:
        monkeypatch.setattr(model.Tikv, "has_gc_passed", fail)
    large.wrong, large.heals = {(5, 77)}, False
    found = large.back_up(scan_seconds=10_000, early=range(large.count))
    assert (large.rescanned, found.repaired, " in the keys " in found.difference) == ({5}, 0, True)


def test_only_the_pieces_of_lagging_stores_are_left_out(small, monkeypatch):
    monkeypatch.setattr(run, "_lagging_keys", lambda report: model.keys_of(4))
    found = small.back_up()
    assert set(range(30)) - {*small.asked, *small.scanned} == {4}
    assert "may lack writes" in found.sample_failure


def test_the_sample_finds_files_that_have_a_wrong_last_row(large):
    large.back_up()
    large.wrong, large.is_hidden = {(n, ROWS - 1) for n in range(large.count)}, True
    places = Places(chain := model.Chain(large), [*chain.pieces(model.keys_of(0))], Random(1))
    assert sum(e > 0.99999 for each in places.in_files(400) for e in each.fractions) == 20
    assert large.back_up().difference


def test_no_further_file_is_validated_after_enough_bytes(large):
    chain = model.Chain(large)
    files = [replace(chain._file(n), size=60 << 20) for n in range(large.count)]
    chain.new_files = lambda keys: files
    assert len(list(Sample(chain, None, None, None)._files_to_validate(None, Random(1)))) == 2


def test_a_spent_budget_leaves_places_for_the_changes(large, monkeypatch):
    large.back_up()
    monkeypatch.setattr(
        "bkctl.confirm.run._Run.bytes_read", property(lambda _: len(large.scanned) << 22)
    )
    for piece in range(5):
        large.changed = {piece}
        large.back_up()
        assert large.scanned.count(piece) >= 10


def test_a_spent_budget_does_not_hide_that_most_places_failed(large, monkeypatch):
    monkeypatch.setattr(
        "bkctl.confirm.run._Run.bytes_read", property(lambda _: len(large.scanned) << 25)
    )
    large.busy = {piece for piece in range(large.count) if piece % 10}
    assert large.back_up().sample_failure == "the store is busy"


def test_the_budget_holds_if_every_place_fails(large, monkeypatch):
    attempts = []

    def fail(*arguments, **named):
        attempts.append(arguments)
        raise ClusterError("the store is busy")

    monkeypatch.setattr(Sample, "_run", fail)
    monkeypatch.setattr(
        "bkctl.confirm.run._Run.bytes_read", property(lambda _: len(attempts) << 25)
    )
    assert large.back_up().sample_failure == "the store is busy"
    assert 6 <= len(attempts) <= 20
