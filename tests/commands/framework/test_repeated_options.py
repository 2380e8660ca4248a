"""Tests of options that take one value and are given several times."""

import pytest

from tests.support.console import bkctl


@pytest.mark.parametrize(
    "line",
    [
        "backup --start-key 01 --end-key 02 --start-key 03 --end-key=04",
        "restore --start-key 01 --end-key 02 --start-key 03 --end-key 04",
        "changes --start-ts 1 --end-ts 2 --start-ts 3 --end-ts 4",
        "undo --start-ts 1 --end-ts 2 --end-ts 4",
    ],
)
def test_several_ranges_are_refused(line):
    outcome = bkctl(*line.split())
    assert outcome.code == 2
    assert "takes only one range" in outcome.stderr


def test_an_override_works_and_is_reported(tmp_path):
    outcome = bkctl("list", "--storage", tmp_path / "none", f"--storage={tmp_path}")
    assert outcome.code == 0
    assert "--storage is given with different values" in outcome.stderr


def test_equal_values_and_other_options_are_not_reported(tmp_path):
    formats = "--log-format", "json", "--log-format", "text"
    outcome = bkctl("list", "--storage", tmp_path, "--storage", tmp_path, *formats)
    assert outcome.code == 0
    assert "different values" not in outcome.stderr
