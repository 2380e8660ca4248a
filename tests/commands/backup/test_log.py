"""Test that a backup logs each failure reason once, with all affected Regions."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from bkctl.commands.backup.log import log_errors
from bkctl.repository.backup_dir.report import RangeError
from bkctl.ui.terminal import log

ERRORS = [
    *(RangeError(region, b"a", b"b", "io", "the disk is gone") for region in (7, 3, 3)),
    RangeError(5, b"b", b"c", "io", "it is full"),
]


@pytest.fixture(autouse=True)
def _text_again() -> Iterator[None]:
    yield
    log.use(log.LogFormat.TEXT)


def test_the_text_log_reports_each_reason_once(capsys: pytest.CaptureFixture[str]) -> None:
    log_errors(ERRORS)
    assert capsys.readouterr().err.splitlines() == [
        "bkctl: regions 3, 7: io: the disk is gone",
        "bkctl: region 5: io: it is full",
    ]


def test_excess_errors_are_only_counted(capsys: pytest.CaptureFixture[str]) -> None:
    log_errors([RangeError(each, b"", b"", "io", f"sector {each}") for each in range(1, 31)])
    told = capsys.readouterr().err.splitlines()
    assert len(told) == 21
    assert told[-1] == "bkctl: and 10 more errors"


def test_the_json_log_reports_each_range(capsys: pytest.CaptureFixture[str]) -> None:
    log.use(log.LogFormat.JSON)
    log_errors(ERRORS)
    told = [json.loads(line) for line in capsys.readouterr().err.splitlines()]
    assert [each["region_id"] for each in told] == [7, 3, 3, 5]
