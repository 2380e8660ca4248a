from __future__ import annotations

import io
import json
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from bkctl.ui.progress.lines import QuietStream
from bkctl.ui.terminal import log
from tests.support.ui.listeners import Broken


@pytest.fixture(autouse=True)
def _text_again() -> Iterator[None]:
    yield
    log.use(log.LogFormat.TEXT)
    log.set_log_file(None)


def test_text_lines_have_a_prefix_for_their_level(capsys: pytest.CaptureFixture[str]) -> None:
    log.info("notice", "one\nline")
    log.warning("gaps", "two", gaps=2)
    log.error("error", "three", exit_code=1)
    log.detail("published", "four")
    captured = capsys.readouterr()
    assert captured.err == "bkctl: one line\nbkctl: warning: two\nbkctl: three\n"
    assert captured.out == ""


def test_json_format_logs_one_object_per_line(capsys: pytest.CaptureFixture[str]) -> None:
    log.use(log.LogFormat.JSON)
    before = datetime.now(UTC)
    log.warning("gaps", 'a "quoted"\nline ü\x00', gaps=2, names=["a"])
    log.detail("published", "four", "error")
    first, second = map(json.loads, capsys.readouterr().err.splitlines())
    moment = datetime.fromisoformat(first.pop("time").replace("Z", "+00:00"))
    assert abs((moment - before).total_seconds()) < 60
    assert first == {
        "level": "warning",
        "event": "gaps",
        "message": 'a "quoted" line ü\x00',
        "gaps": 2,
        "names": ["a"],
    }
    assert (second["level"], second["event"]) == ("error", "published")


@pytest.mark.parametrize("stream", [None, Broken(), io.TextIOWrapper(io.BytesIO(), "ascii")])
@pytest.mark.parametrize("log_format", log.LogFormat)
def test_an_unwritable_stderr_is_ignored(
    stream: io.TextIOBase | None, log_format: log.LogFormat, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stderr", stream)
    log.use(log_format)
    log.error("error", "ü")


def test_lines_are_written_to_the_log_file_with_their_time(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "log"
    path.write_text("before\n")
    log.set_log_file(path)
    log.warning("gaps", "two")
    QuietStream(sys.stderr).line("3/4 ranges")
    log.use(log.LogFormat.JSON)
    log.info("notice", "one")
    log.set_log_file(None)
    log.info("notice", "no more")
    before, warning, progress, notice = path.read_text().splitlines()
    assert before == "before"
    time, _, line = warning.partition(" ")
    assert datetime.fromisoformat(time.replace("Z", "+00:00"))
    assert line == "bkctl: warning: two"
    assert progress.endswith("Z 3/4 ranges")
    assert notice in capsys.readouterr().err


def test_a_full_log_file_is_reported_once(capsys: pytest.CaptureFixture[str]) -> None:
    if not Path("/dev/full").exists():
        pytest.skip("/dev/full is not here")
    log.set_log_file(Path("/dev/full"))
    log.info("notice", "one")
    log.info("notice", "two")
    assert capsys.readouterr().err == (
        "bkctl: one\nbkctl: warning: --log-file /dev/full: cannot be written any more "
        "(No space left on device); check the free space on its volume\nbkctl: two\n"
    )
