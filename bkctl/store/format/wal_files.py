"""Finds and opens the write-ahead logs of a store; `log_checks` says whether they are whole."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from msgspec import Struct

from bkctl.errors import CorruptionError, SourceError
from bkctl.process.files.small import open_regular
from bkctl.process.shortage import unreadable


class OpenLog(Struct, frozen=True):
    """A log of the store, open; `size` is the prefix of it that the view takes."""

    number: int
    path: Path
    descriptor: int
    size: int


def open_logs(wal_dir: Path, min_number: int) -> list[OpenLog]:
    """Open the logs of a folder that count, oldest first.

    Sizes are taken from the newest to the oldest: a log is whole once a newer one exists, so what
    is taken is a prefix of what was written. Raises CorruptionError for one that goes away
    meanwhile, SourceError for one that cannot be read.
    """
    found: list[OpenLog] = []
    try:
        for number in sorted(_live_numbers(wal_dir, min_number), reverse=True):
            path = wal_dir / f"{number:06}.log"
            try:
                descriptor = open_regular(path)
            except FileNotFoundError:
                raise CorruptionError(f"{path}: the log went away; the store changed") from None
            except OSError as e:
                raise SourceError(unreadable(path, e)) from None
            found.append(OpenLog(number, path, descriptor, os.fstat(descriptor).st_size))
    except BaseException:
        close_logs(found)
        raise
    return found[::-1]


def close_logs(logs: Sequence[OpenLog]) -> None:
    """Let the logs go."""
    for log in logs:
        os.close(log.descriptor)


def choose_wal_dir(db_dir: Path, told: Path, min_number: int) -> Path:
    """Where the logs are: in the database's folder, or where its OPTIONS file says, `told`.

    Raises SourceError where both hold logs with records that would count.
    """
    here, there = (_with_records(folder, min_number) for folder in (db_dir, told))
    if here and there:
        raise SourceError(
            f"{db_dir}: write-ahead logs that count lie both there ({here[0]}) and in {told} "
            f"({there[0]}), which its OPTIONS file names; say which are its own with --wal-dir"
        )
    return told if there or (not here and _live_numbers(told, min_number)) else db_dir


def _with_records(folder: Path, min_number: int) -> list[str]:
    names = [f"{number:06}.log" for number in sorted(_live_numbers(folder, min_number))]
    return [name for name in names if (folder / name).stat().st_size]


def _live_numbers(folder: Path, min_number: int) -> list[int]:
    matches = (re.fullmatch(r"(\d+)\.log", name) for name in os.listdir(folder))
    return [int(m.group(1)) for m in matches if m and int(m.group(1)) >= min_number]
