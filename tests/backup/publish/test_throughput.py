"""Test the throughput statistics in a backup's report."""

from __future__ import annotations

from msgspec import Struct

from bkctl.backup.publish.throughput import PaceNotes
from bkctl.process.events import DoneRange, PhaseSeconds


class Region(Struct, frozen=True):
    id: int
    approximate_keys: int | None = None


class Range(Struct, frozen=True):
    region: Region
    raw_start_key: bytes
    raw_end_key: bytes


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def ranged(number: int) -> Range:
    return Range(Region(number), b"%05d" % number, b"%05d" % (number + 1))


def done(number: int, size: int, scan: float = 0.0, save: float = 0.0) -> DoneRange:
    return DoneRange(ranged(number), 1, size, size, (), PhaseSeconds(9.0, scan, save))


def test_bytes_are_spread_over_the_time_spent_reading_them() -> None:
    clock = Clock()
    notes = PaceNotes(clock)
    notes.range_started(0, ranged(1))
    for now, size in ((0.125, 10), (0.375, 30)):
        clock.now = now
        notes.advanced(0, 1, size)
    assert list(notes.pace.plain_bytes) == [20, 10]
    # The next range is begun before the files of the first are saved.
    notes.range_started(0, ranged(2))
    notes.advanced(0, 1, 5)
    clock.now = 0.875
    notes.range_done(0, done(1, 130))
    notes.range_done(0, done(2, 5))
    assert list(notes.pace.plain_bytes) == [20, 10 + 25 + 5, 50, 25]
    assert notes.pace.step == 0.25


def test_a_range_that_is_read_again_counts_once() -> None:
    notes = PaceNotes(Clock())
    for worker in (0, 1):
        notes.range_started(worker, ranged(1))
        for size in (10, 20):
            notes.advanced(worker, 1, size)
    notes.range_done(1, done(1, 25))
    assert notes.pace.plain_bytes == (25,)


def test_history_size_is_bounded_for_long_backups() -> None:
    clock = Clock()
    notes = PaceNotes(clock)
    for hour in range(400):
        clock.now = hour * 3600.0
        notes.range_done(0, done(hour, 7, scan=hour / 7))
    pace = notes.pace
    assert 60 <= len(pace.plain_bytes) <= 120
    assert sum(pace.plain_bytes) == 400 * 7
    assert (len(pace.plain_bytes) - 1) * pace.step <= clock.now < 120 * pace.step
    assert [slow.region_id for slow in pace.slowest] == list(range(399, 389, -1))


def test_slowest_ranges_are_ranked_by_scan_plus_save_time() -> None:
    notes = PaceNotes(Clock())
    for number, scan, save in ((1, 1.0, 1.0), (2, 0.5, 2.5), (3, 1.5, 0.0)):
        notes.range_done(0, done(number, 1, scan, save))
    assert [(slow.region_id, slow.seconds) for slow in notes.pace.slowest] == [
        (2, 3.0),
        (1, 2.0),
        (3, 1.5),
    ]
