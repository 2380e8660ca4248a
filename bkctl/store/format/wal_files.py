"""Find and open a store's write-ahead log (WAL) files; `wal_checks` validates them."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from msgspec import Struct

from bkctl.errors import CorruptionError, SourceError
from bkctl.process.files.small import open_regular
from bkctl.process.host_errors import read_failure


class OpenLog(Struct, frozen=True):
    """An open WAL file of the store; the snapshot uses its first `size` bytes."""

    number: int
    path: Path
    descriptor: int
    size: int


def open_logs(wal_dir: Path, min_number: int) -> list[OpenLog]:
    """Open the WAL files in `wal_dir` numbered `min_number` or higher; return them oldest first.

    Sizes are read from newest to oldest: a WAL file is complete once a newer one exists, so the
    result is a prefix of all writes. Raise CorruptionError if a file disappears during the call,
    and SourceError if one cannot be read.
    """
    found: list[OpenLog] = []
    try:
        for number in sorted(_live_numbers(wal_dir, min_number), reverse=True):
            path = wal_dir / f"{number:06}.log"
            try:
                descriptor = open_regular(path)
            except FileNotFoundError:
                raise CorruptionError(
                    f"{path}: the WAL file disappeared while the store was being opened"
                ) from None
            except OSError as e:
                raise read_failure(f"{path}:", e) from None
            found.append(OpenLog(number, path, descriptor, os.fstat(descriptor).st_size))
    except BaseException:
        close_logs(found)
        raise
    return found[::-1]


def close_logs(logs: Sequence[OpenLog]) -> None:
    """Close the file descriptors of the WAL files."""
    for log in logs:
        os.close(log.descriptor)


def choose_wal_dir(db_dir: Path, configured: Path, min_number: int) -> Path:
    """Return the directory with the live WAL files: `db_dir`, or `configured` from OPTIONS.

    Raise SourceError if both contain non-empty live WAL files.
    """
    in_db_dir, in_configured = (
        _with_records(folder, min_number) for folder in (db_dir, configured)
    )
    if in_db_dir and in_configured:
        raise SourceError(
            f"{db_dir}: found live write-ahead logs both in this directory ({in_db_dir[0]}) and "
            f"in {configured} ({in_configured[0]}), which the OPTIONS file names; specify the "
            "correct directory with --wal-dir"
        )
    return (
        configured
        if in_configured or (not in_db_dir and _live_numbers(configured, min_number))
        else db_dir
    )


def _with_records(folder: Path, min_number: int) -> list[str]:
    names = [f"{number:06}.log" for number in sorted(_live_numbers(folder, min_number))]
    return [name for name in names if (folder / name).stat().st_size]


def _live_numbers(folder: Path, min_number: int) -> list[int]:
    matches = (re.fullmatch(r"(\d+)\.log", name) for name in os.listdir(folder))
    return [int(m.group(1)) for m in matches if m and int(m.group(1)) >= min_number]
