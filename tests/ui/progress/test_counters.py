import pytest

from bkctl.process.events import DoneRange
from bkctl.ui.progress.counters import ProgressCounters
from tests.ui.runs import Clock, backup_range


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def tally(clock: Clock) -> ProgressCounters:
    return ProgressCounters(clock)


def test_active_ranges_are_counted_until_they_end(tally: ProgressCounters) -> None:
    tally.started(3, None)
    tally.range_started(0, backup_range(1))
    tally.range_started(1, backup_range(2))
    tally.advanced(0, 10, 100)
    tally.advanced(0, 20, 200)
    tally.advanced(1, 5, 50)
    assert (tally.kvs, tally.plain_bytes) == (25, 250)
    tally.range_done(0, DoneRange(backup_range(1), 30, 300, 0))
    assert (tally.kvs, tally.plain_bytes, tally.done) == (35, 350, 1)
    tally.range_failed(1, backup_range(2))
    assert (tally.kvs, tally.plain_bytes, tally.failed) == (30, 300, 1)
    assert not tally.workers


def test_failure_of_an_unstarted_range_keeps_the_workers_active_range(
    tally: ProgressCounters,
) -> None:
    tally.started(2, None)
    tally.range_started(0, backup_range(1))
    tally.range_failed(0, backup_range(2))
    assert list(tally.workers) == [0]


def test_unknown_workers_are_tolerated(tally: ProgressCounters) -> None:
    tally.started(1, 10)
    tally.advanced(7, 1, 1)
    tally.range_done(7, DoneRange(backup_range(1), 1, 1, 0))
    assert (tally.kvs, tally.done) == (1, 1)


def test_time_left_is_unknown_before_any_progress(tally: ProgressCounters, clock: Clock) -> None:
    tally.started(4, None)
    clock.tick(5)
    assert tally.seconds_left is None


def test_time_left_is_measured_in_ranges_without_estimates(
    tally: ProgressCounters, clock: Clock
) -> None:
    tally.started(4, None)
    clock.tick(10)
    tally.range_started(0, backup_range(1))
    tally.range_done(0, DoneRange(backup_range(1), 5, 5, 0))
    assert tally.seconds_left == pytest.approx(30)
    tally.range_failed(0, backup_range(2))
    assert tally.seconds_left == pytest.approx(10)


def test_time_left_is_measured_in_keys_where_they_are_estimated(
    tally: ProgressCounters, clock: Clock
) -> None:
    tally.started(2, 1000)
    tally.range_started(0, backup_range(1, 900))
    tally.range_started(1, backup_range(2, 100))
    clock.tick(10)
    tally.advanced(0, 400, 1)
    tally.advanced(1, 100, 1)
    assert tally.seconds_left == pytest.approx(10)


def test_a_range_that_yields_little_counts_by_its_estimate_once_done(
    tally: ProgressCounters, clock: Clock
) -> None:
    tally.started(2, 1000)
    tally.range_started(0, backup_range(1, 500))
    clock.tick(10)
    tally.range_done(0, DoneRange(backup_range(1, 500), 3, 30, 0))
    assert tally.seconds_left == pytest.approx(10)


def test_time_left_is_zero_when_all_ranges_have_ended(
    tally: ProgressCounters, clock: Clock
) -> None:
    tally.started(1, 1000)
    clock.tick(10)
    tally.range_started(0, backup_range(1, 1))
    tally.range_done(0, DoneRange(backup_range(1, 1), 1, 1, 0))
    assert tally.seconds_left == 0.0


def test_the_summary_line_shows_all_statistics(tally: ProgressCounters, clock: Clock) -> None:
    tally.started(128, None)
    clock.tick(2)
    for number in range(12):
        tally.range_started(0, backup_range(number))
        tally.range_done(0, DoneRange(backup_range(number), 100_000, 10 << 20, 0))
    assert tally.format_summary() == (
        "12/128 ranges, 1,200,000 keys, 120.0 MiB, 60.0 MiB/s, 0 failed, 19s left"
    )
    assert tally.format_summary(finished=True).endswith("0 failed, took 2s")


def test_the_shown_count_does_not_fall_while_a_range_is_uploaded(tally):
    tally.started(2, None)
    tally.range_started(0, backup_range(1))
    tally.advanced(0, 20, 200)
    assert tally.shown() == (20, 200)
    tally.range_started(0, backup_range(2))
    assert tally.shown() == (20, 200)


def test_range_that_ends_during_the_next_scan_leaves_that_scan_active(
    tally: ProgressCounters, clock: Clock
) -> None:
    tally.started(2, 1000)
    tally.range_started(0, backup_range(1, 100))
    tally.range_started(0, backup_range(2, 900))
    tally.range_done(0, DoneRange(backup_range(1, 100), 100, 1, 0))
    tally.advanced(0, 400, 1)
    clock.tick(10)
    assert (list(tally.workers), tally.kvs) == ([0], 500)
    assert tally.seconds_left == pytest.approx(10)
