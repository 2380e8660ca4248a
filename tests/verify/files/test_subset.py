"""Tests that the subsets of a backup's files are disjoint, complete and of similar size."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bkctl.errors import UsageError
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.verify.files.subset import Pair, parse_subset

DAY = 86400


def pairs(sizes: list[int]) -> list[Pair]:
    return [
        (BackupFile(f"{number}.sst", b"", b"", b"", 0, 1, 0, 1, 1, "write", size),)
        for number, size in enumerate(sizes)
    ]


@pytest.mark.thorough
@given(st.lists(st.integers(0, 1 << 40), max_size=30), st.integers(1, 12), st.text(max_size=5))
def test_all_subsets_together_contain_all_files_in_order(
    sizes: list[int], parts: int, name: str
) -> None:
    files = pairs(sizes)
    found = [
        each
        for part in range(1, parts + 1)
        for each in parse_subset(f"{part}/{parts}", 0.0).of(name, files)
    ]
    assert sorted(found, key=files.index) == files


@given(
    st.lists(st.integers(0, 1 << 40), max_size=30),
    st.integers(2000, 100_000),
    st.integers(0, 30_000),
)
def test_a_daily_percentage_eventually_covers_all_files(
    sizes: list[int], percent: int, today: int
) -> None:
    files, text = pairs(sizes), f"{percent // 1000}.{percent % 1000:03d}%"
    days = range(today, today + math.ceil(100_000 / percent))
    found = {each for day in days for each in parse_subset(text, day * DAY + 5.0).of("b", files)}
    assert found == set(files)


def test_subsets_have_similar_sizes() -> None:
    files = pairs([100 + number % 50 for number in range(700)])
    for part in range(1, 8):
        chosen = parse_subset(f"{part}/7", 0.0).of("b", files)
        assert sum(file.size for pair in chosen for file in pair) == pytest.approx(12_450, rel=0.05)


def test_backups_of_one_file_are_read_on_different_days() -> None:
    names = [f"2026{number:04d}-incr" for number in range(70)]
    counts = [
        sum(bool(parse_subset(f"{part}/7", 0.0).of(name, pairs([9]))) for name in names)
        for part in range(1, 8)
    ]
    assert sum(counts) == 70
    assert max(counts) < 25


@pytest.mark.parametrize(
    "text",
    ["", "0/7", "8/7", "1/0", "1/99999", "0%", "101%", "5", "-1/7", "٢/7", "1/7 ", "0.0001%"],
)
def test_an_invalid_subset_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="invalid subset"):
        parse_subset(text, 0.0)
