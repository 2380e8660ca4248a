import contextlib
import time
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bkctl.codec import tso
from bkctl.codec.tso import MAX_TSO, compose, format_ts, parse_timestamp, to_datetime
from bkctl.errors import UsageError

NOW_MS = 1_763_862_459_123


@given(st.integers(0, (1 << 46) - 1), st.integers(0, (1 << 18) - 1))
def test_a_tso_holds_milliseconds_and_a_counter(physical_ms: int, logical: int) -> None:
    ts = compose(physical_ms, logical)
    assert ts == physical_ms << 18 | logical
    assert (tso.physical_ms(ts), tso.logical(ts)) == (physical_ms, logical)


@pytest.mark.parametrize(("physical_ms", "logical"), [(-1, 0), (1 << 46, 0), (0, -1), (0, 1 << 18)])
def test_out_of_range_tso_parts_are_refused(physical_ms: int, logical: int) -> None:
    with pytest.raises(UsageError):
        compose(physical_ms, logical)


def test_a_tso_is_shown_as_utc_time() -> None:
    ts = compose(1_633_919_546_277)
    assert to_datetime(ts) == datetime(2021, 10, 11, 2, 32, 26, 277_000, tzinfo=UTC)
    assert format_ts(ts) == "2021-10-11T02:32:26.277Z"
    assert format_ts(ts + 5) == "2021-10-11T02:32:26.277Z, logical 5"


@given(st.integers(0, MAX_TSO))
def test_the_formatted_time_of_every_tso_parses_back(ts: int) -> None:
    time_text = format_ts(ts).split(",")[0]
    assert parse_timestamp(time_text) == ts - tso.logical(ts)


@given(st.integers(0, 1 << 30) | st.integers(1 << 52, MAX_TSO))
def test_an_integer_is_a_tso(ts: int) -> None:
    assert parse_timestamp(str(ts)) == ts


@pytest.mark.parametrize("number", ["1763862459", "1763862459000", "1763862459000000"])
def test_a_unix_time_is_refused_with_the_time_it_means(number: str) -> None:
    with pytest.raises(UsageError, match=r"write 2025-11-23T01:47:39\.000Z$"):
        parse_timestamp(number)


@pytest.mark.parametrize(
    ("text", "physical_ms"),
    [
        ("1970-01-01T00:00:00Z", 0),
        ("2021-10-11T02:32:26.277Z", 1_633_919_546_277),
        ("2021-10-11t02:32:26.277z", 1_633_919_546_277),
        ("2021-10-11 02:32:26Z", 1_633_919_546_000),
        ("2021-10-11T02:32:26.2Z", 1_633_919_546_200),
        ("2021-10-11T02:32:26.2779999Z", 1_633_919_546_277),
        ("2021-10-11T04:32:26.277+02:00", 1_633_919_546_277),
        ("2021-10-10T21:02:26.277-05:30", 1_633_919_546_277),
        (" 2021-10-11T02:32:26Z\n", 1_633_919_546_000),
        ("2021-10-11 04:32:26 +02:00", 1_633_919_546_000),
        ("2021-10-11T04:32:26+0200", 1_633_919_546_000),
        ("2021-10-11 04:32:26 +02", 1_633_919_546_000),
        ("2021-10-11 02:32 UTC", 1_633_919_520_000),
        ("2021-10-11T02:32Z", 1_633_919_520_000),
        ("20211011T023226.277Z-full", 1_633_919_546_277),
        ("20211011T023226.277Z", 1_633_919_546_277),
        ("-1.5h", NOW_MS - 5_400_000),
        ("-1d12h", NOW_MS - 129_600_000),
        ("-5min", NOW_MS - 300_000),
        ("now", NOW_MS),
        ("NOW", NOW_MS),
        ("-15s", NOW_MS - 15_000),
        ("-15m", NOW_MS - 900_000),
        ("-2h", NOW_MS - 7_200_000),
        ("-1d", NOW_MS - 86_400_000),
        ("-1w", NOW_MS - 604_800_000),
        ("-0s", NOW_MS),
    ],
)
def test_a_time_means_its_millisecond_with_logical_zero(text: str, physical_ms: int) -> None:
    assert parse_timestamp(text, now_ms=NOW_MS) == physical_ms << 18


def test_now_means_the_current_time() -> None:
    before = time.time_ns() // 1_000_000
    ts = parse_timestamp("now")
    assert before <= tso.physical_ms(ts) <= time.time_ns() // 1_000_000


@pytest.mark.parametrize("text", ["2021-10-11T02:32:26", "2021-10-11 02:32:26.277", "2021-10-11"])
def test_a_time_without_zone_is_refused_with_advice(text: str) -> None:
    with pytest.raises(
        UsageError, match=r"2021-10-11T\d\d:\d\d:\d\dZ for UTC, or replace Z with an offset"
    ):
        parse_timestamp(text)


@pytest.mark.parametrize(
    "text",
    [
        "",
        " ",
        "yesterday",
        "-15",
        "-m",
        "15m",
        "-15y",
        "- 15m",
        "+15m",
        "1_000",
        "0x10",
        "1e3",
        "-1",
        "\u0661\u0662",
        "-\u0661m",
        "\ud800",
        str(MAX_TSO + 1),
        "9" * 5000,
        "-9999999999w",
        "-" + "9" * 5000 + "w",
        "2021-13-01T00:00:00Z",
        "2021-02-29T00:00:00Z",
        "2021-10-11T24:00:00Z",
        "2021-10-11T02:32:61Z",
        "2021-10-11T02:32:26+24:00",
        "2021-10-11T02:32:26+02:60",
        "0000-01-01T00:00:00Z",
        "0001-01-01T00:00:00+23:59",
        "1969-12-31T23:59:59.999Z",
        "1970-01-01T00:00:00+00:01",
        "4200-01-01T00:00:00Z",
        "9999-12-31T23:59:59-23:59",
    ],
)
def test_other_text_is_a_one_line_usage_error(text: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_timestamp(text, now_ms=NOW_MS)
    assert str(caught.value).isprintable()
    assert len(str(caught.value)) < 300


@given(st.text())
def test_any_text_yields_a_tso_or_a_usage_error(text: str) -> None:
    with contextlib.suppress(UsageError):
        assert 0 <= parse_timestamp(text, now_ms=NOW_MS) <= MAX_TSO


def test_a_clock_beyond_the_range_of_a_tso_is_refused() -> None:
    with pytest.raises(UsageError):
        parse_timestamp("now", now_ms=1 << 60)


@pytest.mark.parametrize(
    "text",
    [
        "2026/12/26 17:25:32.123 +08:00",
        "[2026/12/26 17:25:32.123 +08:00]",
        "# Time: 2026-12-26T17:25:32.123999999+08:00",
        "2026-12-26-17:25:32.123456 +0800",
        "2026-12-26 17:25:32.123 +0800 CST",
        "20261226-17:25:32.123 +0800",
    ],
)
def test_times_as_tidb_writes_them(text: str) -> None:
    assert format_ts(parse_timestamp(text)) == "2026-12-26T09:25:32.123Z"


@pytest.mark.parametrize(
    "text",
    ["[]", "[5]", "[2026/12/26 17:25:32 +08:00", "2026/12/26 17:25:32", "2026/12/26 17:25 CST"],
)
def test_incomplete_log_times_are_refused(text: str) -> None:
    with pytest.raises(UsageError):
        parse_timestamp(text)
