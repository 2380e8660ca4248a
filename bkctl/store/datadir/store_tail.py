"""Follow what is written to a store after a snapshot, without opening the store again.

Only the bytes that RocksDB has appended to its WAL since the last look are read. No file stays open
in between, so nothing is kept from being deleted. The result is a hint about when a new snapshot is
worth its cost; no data of a backup comes from here.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path

from msgspec import Struct

from bkctl.codec.log import (
    FULL,
    HEADER_SIZE,
    SET_COMPRESSION,
    BrokenLogError,
    read_blocks,
    read_log,
)
from bkctl.errors import BkctlError
from bkctl.process.files.reads import list_names
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.datadir.layout import StoreLayout
from bkctl.store.datadir.open_and_link import is_open

_WAL_NAME = re.compile(r"\d+\.log")

_File = tuple[str, int, int]
"""A file's path, size and modification time in nanoseconds."""


class FileSetMark(Struct, frozen=True):
    """The state of a store's files at one moment, from their metadata.

    `wals` are the WAL files, oldest first. `others` are the MANIFEST and the Raft log's files.
    """

    is_running: bool = False
    wals: tuple[_File, ...] = ()
    others: frozenset[_File] = frozenset()


def mark_store(layout: StoreLayout, raft_dir: Path | None) -> FileSetMark:
    """Return the current state of a store's files; `raft_dir` is set if it is not the default."""
    wals: list[_File] = []
    others: list[_File] = []
    for folder in {layout.db_dir, layout.wal_dir, layout.configured_wal_dir or layout.wal_dir}:
        for file in _files(folder, lambda name: name.endswith(".log") or name[:9] == "MANIFEST-"):
            (wals if _WAL_NAME.fullmatch(os.path.basename(file[0])) else others).append(file)
    data_dir = layout.db_dir.parent if layout.db_dir.name == "db" else layout.db_dir
    for folder in (raft_dir,) if raft_dir else (data_dir / "raft-engine", data_dir / "raft"):
        others += _files(folder, lambda name: name.endswith((".raftlog", ".log")))
    wals.sort(key=_number)
    return FileSetMark(is_open(layout.db_dir), tuple(wals), frozenset(others))


def read_appended(
    layout: StoreLayout,
    since: FileSetMark,
    now: FileSetMark,
    most: float,
    take: Callable[[bytes], None],
) -> tuple[FileSetMark, bool]:
    """Call `take` with each write batch appended to the WAL between the states `since` and `now`.

    Return the state to pass as `since` next time, and whether all new batches were read. Batches
    are missed if the WAL was deleted, cannot be followed, or has grown by more than `most` bytes.
    """
    if since.wals == now.wals:
        return now, True
    if not since.wals or layout.recycles_wal:
        return now, False
    first_path, first_offset, _ = since.wals[-1]
    files = [file for file in now.wals if _number(file) >= _number(since.wals[-1])]
    starts = [first_offset if path == first_path else 0 for path, _, _ in files]
    if not files or sum(size for _, size, _ in files) - sum(starts) > most:
        return now, False
    end = 0
    try:
        for file, start in zip(files, starts, strict=True):
            end = _read_from(layout, file, start, take)
    except (BkctlError, BrokenLogError):
        return now, False  # A new snapshot reports the problem, if it is one.
    path, _, modified = files[-1]
    after = FileSetMark(now.is_running, (*now.wals[:-1], (path, end, modified)), now.others)
    return after, files[0][0] == first_path and files[0][1] >= first_offset


def _read_from(layout: StoreLayout, file: _File, start: int, take: Callable[[bytes], None]) -> int:
    """Pass the batches from offset `start` of a WAL file to `take`; return where they end."""
    path, size = Path(file[0]), file[1]
    if size <= start:
        return size
    with FileReader(path) if layout.at_rest is None else layout.at_rest.open(path) as reader:
        if reader.read_at(HEADER_SIZE - 1, 1) == bytes([SET_COMPRESSION]):
            raise BrokenLogError(0, "cannot follow a WAL whose records are compressed")
        try:
            for record in read_log(read_blocks(reader.read_at, size, start), _number(file), start):
                if record.kind == FULL:
                    take(record.payload)
                start = record.end
        except BrokenLogError as e:
            if not e.is_cut:  # Otherwise RocksDB is still writing the record.
                raise
    return start


def _number(file: _File) -> int:
    return int(os.path.basename(file[0]).removesuffix(".log"))


def _files(folder: Path, is_wanted: Callable[[str], bool]) -> list[_File]:
    found: list[_File] = []
    try:
        names = list_names(folder)
    except OSError:
        return found  # A new snapshot reports a directory that has become unreadable.
    for name in filter(is_wanted, names):
        try:
            status = os.stat(path := os.path.join(folder, name))
        except OSError:
            continue  # It was deleted just now.
        found.append((path, status.st_size, status.st_mtime_ns))
    return found
