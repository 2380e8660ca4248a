"""Carry an unexpected exception from a subprocess to the main process, which reports it as a bug.

WorkerBugError is not a BkctlError. Like a bug in the main process, it therefore passes every
handler that retries work, reads another replica or records damage, and it ends the command.
"""

from __future__ import annotations

import contextlib
import traceback
from collections.abc import Iterator
from pathlib import Path

from bkctl.user_data import private, private_key

_SUBJECT = "bkctl_subject"
_MAX_SUMMARY = 300


class WorkerBugError(Exception):
    """An unexpected exception in another process, with the text of its `traceback`."""

    def __init__(self, message: str, traceback: str) -> None:
        super().__init__(message, traceback)
        self.message, self.traceback = message, traceback

    def __str__(self) -> str:
        return self.message

    @classmethod
    def of(cls, error: Exception) -> WorkerBugError:
        """Return `error` in a form that can be sent to another process or machine."""
        if isinstance(error, WorkerBugError):
            return error
        return cls(_headline(error), "".join(traceback.format_exception(error)))

    def on_host(self, prefix: str) -> WorkerBugError:
        """Return this error with `prefix`, which names its host, before the message."""
        return WorkerBugError(f"{prefix}{self.message}", self.traceback)


def _headline(error: Exception) -> str:
    summary = f"{type(error).__name__}: {private(str(error)[:_MAX_SUMMARY])}".removesuffix(": ")
    subject = getattr(error, _SUBJECT, "")
    return f"a worker process hit a bug in bkctl{subject and f' at {subject}'} ({summary})"


def describe_bug(error: Exception) -> str:
    """Return the report of a worker's bug with its traceback, as one line."""
    frames = traceback.extract_tb(error.__traceback__)
    calls = " > ".join(f"{Path(e.filename).name}:{e.lineno} {e.name}" for e in frames)
    return f"{_headline(error)}; report it with this traceback: {calls}"


@contextlib.contextmanager
def working_on(subject: str) -> Iterator[None]:
    """Have the report of a bug in the `with` block name `subject`, unless an inner block does."""
    try:
        yield
    except Exception as e:
        vars(e).setdefault(_SUBJECT, subject)
        raise


def in_range(start_key: bytes, end_key: bytes) -> contextlib.AbstractContextManager[None]:
    """Have the report of a bug in the `with` block name a range of raw user keys."""
    return working_on(f"the key range [{private_key(start_key)}, {private_key(end_key)})")
