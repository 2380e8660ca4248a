"""Open a Raft Engine log."""

from __future__ import annotations

from pathlib import Path

from bkctl.raft.raft_log.files.log_file import LogFile, PlainFile, parse_name


def open_log(path: Path) -> LogFile:
    file_id = parse_name(path.name)
    assert file_id is not None
    return LogFile(file_id, path, PlainFile(path), path.stat().st_size)
