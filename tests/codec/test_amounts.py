"""Test the parsing of durations and sizes that users write."""

from __future__ import annotations

import pytest

from bkctl.codec.text.duration import parse_duration
from bkctl.codec.text.size import parse_size
from bkctl.errors import UsageError


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90s", 90),
        ("30m", 1800),
        ("5min", 300),
        ("1h30m", 5400),
        ("1h 30m", 5400),
        ("1.5h", 5400),
        ("2 days", 172_800),
        ("4w", 2_419_200),
        (" 36H ", 129_600),
        ("0s", 0),
    ],
)
def test_durations_are_parsed(text, seconds):
    assert parse_duration(text) == seconds


@pytest.mark.parametrize(
    "text", ["", "90", "10M", "30m1h", "1h1h", "-1h", "1y", "h", "1h30", "1e3s"]
)
def test_an_invalid_duration_is_refused_with_examples(text):
    with pytest.raises(UsageError, match="is not a valid duration; write 30d, 36h, 90m or 1h30m"):
        parse_duration(text)


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("1048576", 1 << 20),
        ("50M", 50 << 20),
        ("50Mi", 50 << 20),
        ("50MiB", 50 << 20),
        ("50 mib", 50 << 20),
        ("50MB", 50_000_000),
        ("1.5G", 3 << 29),
        ("64k", 64 << 10),
    ],
)
def test_sizes_with_units_are_parsed(text, size):
    assert parse_size(text) == size
