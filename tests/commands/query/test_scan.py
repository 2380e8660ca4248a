"""Test the output and exit codes of `bkctl scan`."""

from __future__ import annotations

from pathlib import Path

import pytest

from examples.make_store import END_TS
from tests.conftest import SampleStore
from tests.restore.rows import rows_of
from tests.support.console import bkctl
from tests.support.take_backup import backup

pytestmark = pytest.mark.thorough


@pytest.fixture(scope="module")
def repository(sample_chain: Path) -> Path:
    return sample_chain


@pytest.fixture(scope="module")
def rows(repository: Path, tmp_path_factory: pytest.TempPathFactory) -> list[tuple[bytes, bytes]]:
    target = tmp_path_factory.mktemp("restored") / "db"
    assert bkctl("restore", "--storage", repository, "--to", target).code == 0
    return sorted(rows_of(target).items())


def test_paging_returns_all_keys(repository: Path, rows: list[tuple[bytes, bytes]]) -> None:
    found = []
    start = ""
    while True:
        page = bkctl(
            "scan", "--storage", repository, "--limit", 50, "--start-key", start, "--json"
        ).document
        found += page["pairs"]
        assert page["not_covered"] == []
        if not page["left"]:
            break
        assert len(page["pairs"]) == 50
        start = page["left"][0]["start_key"]
    assert [(each["key"], each["value"]) for each in found] == [
        (key.hex().upper(), value.hex().upper()) for key, value in rows
    ]
    for limit in (0, 1 << 64):
        whole = bkctl("scan", "--storage", repository, "--limit", limit, "--json").document
        assert whole == {"pairs": found, "not_covered": [], "left": []}


def test_scan_prints_one_line_per_key(repository: Path, rows: list[tuple[bytes, bytes]]) -> None:
    window = ("--start-key", rows[3][0].hex(), "--end-key", rows[9][0].hex())
    outcome = bkctl("scan", "incr", "--storage", repository, *window)
    assert (outcome.code, outcome.stderr) == (0, "")
    assert len(outcome.stdout.splitlines()) == 6
    cut = bkctl("scan", "incr", "--storage", repository, *window, "--limit", 2)
    assert cut.stdout.splitlines() == outcome.stdout.splitlines()[:2]
    start, end = (rows[place][0].hex().upper() for place in (5, 9))
    assert f"(continue with --start-key {start} --end-key {end})" in cut.stderr


def test_uncovered_keys_are_reported(
    sample_store: SampleStore, rows: list[tuple[bytes, bytes]], tmp_path: Path
) -> None:
    edge = rows[20][0]
    backup(sample_store.path, tmp_path / "part", name="b", end_ts=END_TS, end_key=edge)
    bounds = ("--storage", tmp_path / "part", "--start-key", rows[15][0].hex())
    outcome = bkctl("scan", *bounds, "--json")
    assert outcome.code == 3
    assert len(outcome.document["pairs"]) == 5
    assert outcome.document["not_covered"] == [{"start_key": edge.hex().upper(), "end_key": ""}]
    assert "no backup in the chain covers keys" in outcome.stderr
    assert bkctl("scan", *bounds, "--limit", 3).code == 0
    assert bkctl("scan", "--storage", tmp_path / "part").code == 0


@pytest.mark.parametrize("command", [("get", "61"), ("scan",)])
def test_redact_is_refused(command: tuple[str, ...], tmp_path: Path) -> None:
    refused = bkctl(*command, "--redact", "--storage", tmp_path)
    assert (refused.code, refused.stdout) == (2, "")
    assert "--redact would hide the keys" in refused.stderr


def test_a_terminal_is_not_flooded_with_long_values(
    repository: Path, rows: list[tuple[bytes, bytes]]
) -> None:
    longest = max(rows, key=lambda row: len(row[1]))
    asked = ("scan", "incr", "--storage", repository, "--limit", 0)
    assert len(max(bkctl(*asked).stdout.splitlines(), key=len)) >= len(longest[1])
    lines = bkctl(*asked, env={"COLUMNS": "60"}).stdout.splitlines()
    assert max(map(len, lines)) == 60
    assert any(line.endswith(f"… ({len(longest[1]):,} bytes)") for line in lines)
