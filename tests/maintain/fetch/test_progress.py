"""Test the counter of finished files that restores and copies share."""

from bkctl.maintain.fetch.progress import FetchProgress, FileCounter


def test_each_call_is_reported_once_and_never_exceeds_the_totals() -> None:
    reports: list[FetchProgress] = []
    counter = FileCounter(3, 60, reports.append)
    counter.add(10, 20)
    counter.add()
    counter.add(30, 5)
    assert reports == [*[FetchProgress(2, 3, 30, 60)] * 2, FetchProgress(4, 4, 65, 65)]
