"""Write log messages to stderr, as text or as JSON.

    text    bkctl: warning: the region map leaves 2 gaps that no region covers
    json    {"time": "2026-11-23T01:15:00.123Z", "level": "warning", "event": "gaps",
             "message": "the region map leaves 2 gaps that no region covers", "gaps": 2}

The JSON format has one object per line, with `time` (RFC 3339, UTC), `level` (info, warning or
error), `event` (a stable name to search for), `message` and the event's own fields. A closed or
full stderr is ignored. After `set_log_file`, every line is also appended to a log file, with the
time added to text lines:

    2026-11-23T01:15:00.123Z bkctl: warning: the region map leaves 2 gaps that no region covers
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import sys
import time
from enum import StrEnum
from pathlib import Path

from bkctl.errors import UsageError
from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.ownership import open_output
from bkctl.ui.terminal import quiet, redaction, secrets
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.printable import printable
from bkctl.user_data import unmarked
from bkctl.verdict.kinds import Level
from bkctl.verdict.notice import Message

_PREFIXES = {"info": "bkctl: ", "warning": "bkctl: warning: ", "error": "bkctl: "}


class LogFormat(StrEnum):
    """The format of log lines on stderr: human-readable text or JSON."""

    TEXT = "text"
    JSON = "json"


class _CurrentLog:
    """This process's log format, and the file descriptor and path of its --log-file, if any."""

    format = LogFormat.TEXT
    file: int | None = None
    path: Path | None = None
    is_redacted = False


_warnings: set[str] = set()
"""The messages of the running command's warnings."""
_told: set[str] = set()


def use(log_format: LogFormat) -> None:
    """Set the format of all later log lines."""
    _CurrentLog.format = log_format


def set_log_file(path: Path | None) -> None:
    """Append all later log lines to the file at `path`, or stop doing so if it is None.

    A new file is accessible only to its owner. Raises UsageError if it cannot be opened.
    """
    if _CurrentLog.file is not None:
        close_descriptor(_CurrentLog.file)
    _CurrentLog.file, _CurrentLog.path = None, path
    if path is None:
        return
    try:
        _CurrentLog.file = open_output(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    except (OSError, ValueError) as e:
        reason = getattr(e, "strerror", None) or e
        if getattr(e, "errno", 0) in (errno.ENOSPC, errno.EDQUOT):  # This run may be the prune.
            warning("log_file", f"--log-file {path} cannot be written: {reason}; free disk space")
            return
        raise UsageError(
            f"--log-file {path} cannot be written: {reason}; specify a file in an existing, "
            "writable directory"
        ) from None


def redact_file(wanted: bool) -> None:
    """Set whether later lines of the log file leave out user data, as they must with a key."""
    _CurrentLog.is_redacted = wanted


def record(text: str) -> None:
    """Append a line of text to the log file, if there is one, without writing it to stderr."""
    _append(redaction.shown(text, is_secret=_CurrentLog.is_redacted))


def _append(line: str) -> None:
    if _CurrentLog.file is None:
        return
    # Use a single write, because several runs may share the file.
    content = (line if is_json() else f"{_now()} {line}") + "\n"
    try:
        os.write(_CurrentLog.file, content.encode(errors="backslashreplace"))
    except OSError as e:
        path = _CurrentLog.path
        set_log_file(None)
        warning(
            "log_file",
            f"--log-file {path}: cannot be written any more ({e.strerror}); check the free space "
            "on its volume",
        )


def is_json() -> bool:
    """Return whether the log format is JSON."""
    return _CurrentLog.format is LogFormat.JSON


def info(event: str, message: str, **fields: object) -> None:
    """Log an informational message."""
    _emit("info", event, message, fields)


def warning(event: str, message: str, **fields: object) -> None:
    """Log a warning, that is, something that needs a person even if the command succeeds.

    --warnings-only prints it at once, unless it repeats an earlier one, and the metrics count it.
    """
    is_urgent = quiet.shows_warnings() and not has_warned(message)
    _warnings.add(unmarked(message))
    _emit("warning", event, message, fields, is_urgent=is_urgent)


def caveat(event: str, message: str, **fields: object) -> None:
    """Log a warning about an expected limitation, which occurs even when nothing is wrong.

    --warnings-only does not print it, and the metrics do not count it.
    """
    _emit("warning", event, message, fields)


def tell(message: Message, event: str = "notice", **fields: object) -> None:
    """Log a message at its level. A notice that is not routine has its kind's event name."""
    if isinstance(message, str):
        warning(event, message, **fields)
    elif message.level is Level.ROUTINE:
        info(event, str(message), **fields)
    else:
        warning(message.kind.value.event, str(message), **fields)


def tell_once(message: Message, event: str = "notice", **fields: object) -> None:
    """Log a message as `tell` does, unless this command has already done so."""
    if str(message) not in _told:
        _told.add(str(message))
        tell(message, event, **fields)


def has_warned(message: str) -> bool:
    """Return whether the running command has logged `message` as a warning."""
    return unmarked(message) in _warnings


def count_warnings() -> int:
    """Return the number of different warnings that the running command has logged."""
    return len(_warnings)


def forget_warnings() -> None:
    """Forget the warnings of an earlier command in this process."""
    _warnings.clear()
    _told.clear()


def error(event: str, message: str, **fields: object) -> None:
    """Log an error."""
    _emit("error", event, message, fields)


def detail(event: str, message: str, level: str = "info", /, **fields: object) -> None:
    """Log an event only when the log format is JSON.

    Use this for events that the text format already shows as progress or as a result on stdout.
    `event` is a stable name to search for, and `fields` are added to the JSON object.
    """
    if is_json():
        _emit(level, event, message, fields)


def one_line(text: str) -> str:
    """Join the lines of `text` with spaces."""
    return " ".join(text.splitlines())


def _emit(
    level: str, event: str, message: str, fields: dict[str, object], *, is_urgent: bool = False
) -> None:
    message = _with_names(one_line(message))
    line = _format(level, event, message, fields)
    if level == "error" or is_urgent or not quiet.hold(line + "\n"):
        _write_to_stderr(line)
    # This comes last, because the file may be on a hung mount.
    is_secret = _CurrentLog.is_redacted
    _append(_format(level, event, message, fields, is_secret=True) if is_secret else line)


def _format(
    level: str, event: str, message: str, fields: dict[str, object], *, is_secret: bool = False
) -> str:
    message = secrets.mask(redaction.text(message, is_secret=is_secret))
    if not is_json():
        return _PREFIXES[level] + printable(message)
    head = {"time": _now(), "level": level, "event": event, "message": message}
    return secrets.mask(json.dumps(head | redaction.document(fields, is_secret=is_secret)))


def _write_to_stderr(line: str) -> None:
    # Ignore a broken pipe, a full disk, a closed or missing stream, and a reentrant write from a
    # signal handler.
    with contextlib.suppress(OSError, ValueError, AttributeError, RuntimeError):
        # Use a single write, so that lines from several writers do not interleave.
        sys.stderr.write(line + "\n")
        sys.stderr.flush()


def _with_names(message: str) -> str:
    """Add the TiDB table's name after each marked row or index key in a log message.

    The message is returned unchanged if the command has not loaded any table names.
    """
    if not naming.is_known():
        return message
    from bkctl.ui.terminal.keys import name_keys

    return name_keys(message)


def _now() -> str:
    milliseconds = time.time_ns() // 1_000_000
    moment = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(milliseconds // 1000))
    return f"{moment}.{milliseconds % 1000:03d}Z"
