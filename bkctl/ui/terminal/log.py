"""What the program says on stderr beside progress: lines for people, or JSON for machines.

    text    bkctl: warning: the region map leaves 2 gaps that no region covers
    json    {"time": "2026-11-23T01:15:00.123Z", "level": "warning", "event": "gaps",
             "message": "the region map leaves 2 gaps that no region covers", "gaps": 2}

One JSON object a line: `time` (RFC 3339, UTC), `level` (info, warning or error), `event` (a word to
look for), `message`, and the event's own fields. A stderr that is closed or full is no error.
With `keep_in`, every line goes to a file, too, behind its time where it has none:

    2026-11-23T01:15:00.123Z bkctl: warning: the region map leaves 2 gaps that no region covers
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from enum import Enum
from pathlib import Path

from bkctl.errors import UsageError
from bkctl.ui.terminal import quiet, redaction
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.printable import printable

_BEGINNINGS = {"info": "bkctl: ", "warning": "bkctl: warning: ", "error": "bkctl: "}


class LogFormat(str, Enum):
    """How lines on stderr are written."""

    TEXT = "text"
    JSON = "json"


class _CurrentLog:
    """What is in force in this process; `file` is the file's descriptor."""

    format = LogFormat.TEXT
    file: int | None = None
    path: Path | None = None


def use(log_format: LogFormat) -> None:
    """Write lines in this format from here on."""
    _CurrentLog.format = log_format


def keep_in(path: Path | None) -> None:
    """Add all lines to this file from here on, which is made for its user alone; None ends that.

    Raises UsageError if it cannot be written.
    """
    if _CurrentLog.file is not None:
        os.close(_CurrentLog.file)
    _CurrentLog.file, _CurrentLog.path = None, path
    if path is None:
        return
    try:
        _CurrentLog.file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    except (OSError, ValueError) as e:
        reason = getattr(e, "strerror", None) or e
        raise UsageError(f"--log-file {path} cannot be written: {reason}") from None


def is_kept() -> bool:
    """Whether lines go to a file, too."""
    return _CurrentLog.file is not None


def record(line: str) -> None:
    """Add to the file, if there is one, a line that stderr gets from elsewhere."""
    if _CurrentLog.file is None:
        return
    # In one piece: several runs may write to one file.
    content = (line if is_json() else f"{_now()} {line}") + "\n"
    try:
        os.write(_CurrentLog.file, content.encode(errors="backslashreplace"))
    except OSError as e:
        path = _CurrentLog.path
        keep_in(None)
        warning("log_file", f"--log-file {path}: cannot be written any more ({e.strerror})")


def is_json() -> bool:
    """Whether lines are JSON."""
    return _CurrentLog.format is LogFormat.JSON


def info(event: str, message: str, **fields: object) -> None:
    """Say what the user may want to know."""
    _say("info", event, message, fields)


def warning(event: str, message: str, **fields: object) -> None:
    """Say what somebody should look at."""
    _say("warning", event, message, fields)


def error(event: str, message: str, **fields: object) -> None:
    """Say what went wrong."""
    _say("error", event, message, fields)


def detail(event: str, message: str, level: str = "info", /, **fields: object) -> None:
    """Say in JSON what people see elsewhere: on the progress display, or on stdout."""
    if is_json():
        _say(level, event, message, fields)


def one_line(text: str) -> str:
    """The text on one line."""
    return " ".join(text.splitlines())


def _say(level: str, event: str, message: str, fields: dict[str, object]) -> None:
    message = redaction.text(_with_names(one_line(message)))
    line = _BEGINNINGS[level] + printable(message)
    if is_json():
        head = {"time": _now(), "level": level, "event": event, "message": message}
        line = json.dumps(head | redaction.document(fields))
    record(line)
    if level != "error" and quiet.hold(line + "\n"):
        return
    # A broken pipe or full disk, a closed stream, none at all, or one that a signal's handler met
    # in the middle of a write.
    with contextlib.suppress(OSError, ValueError, AttributeError, RuntimeError):
        # In one piece, so that lines of several writers do not mix.
        sys.stderr.write(line + "\n")
        sys.stderr.flush()


def _with_names(message: str) -> str:
    """The message with the names of tables behind their keys, once a command knows them."""
    if not naming.is_known():
        return message
    from bkctl.ui.terminal.keys import with_names

    return with_names(message)


def _now() -> str:
    milliseconds = time.time_ns() // 1_000_000
    moment = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(milliseconds // 1000))
    return f"{moment}.{milliseconds % 1000:03d}Z"
