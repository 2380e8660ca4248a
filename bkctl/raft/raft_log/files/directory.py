"""Opens a consistent set of Raft Engine files while the store keeps running.

A running store adds files, deletes old ones, and renames old ones to overwrite them (`log_file`).
The files are therefore listed, opened and listed again: if every name still refers to the opened
file, they all existed at the same time. Newer files do not matter; the log is then read as of a
slightly earlier time. An open file survives deletion. A recycled file cannot be mistaken for its
old content, because checksums include the file number (`batch`): a valid batch is correct, and an
invalid one justifies a retry only if its file was renamed (`LogFiles.is_recycled`).

File numbers in a queue are consecutive. Files before a missing number are leftovers kept for
recycling, which Raft Engine ignores. Source: raft-engine's src/file_pipe_log/pipe_builder.rs.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from bkctl.errors import CorruptionError, SourceError
from bkctl.process.files.reads import list_names, retried
from bkctl.process.host.host_errors import read_failure
from bkctl.raft.raft_log.files.log_file import (
    FileId,
    LogFile,
    LogFileReader,
    OpenFile,
    Queue,
    parse_name,
)
from bkctl.store.datadir.open_and_link import allow_descriptors

_ATTEMPTS = 200


class LogFiles:
    """The open files of a Raft Engine log in replay order: rewrite queue, then append queue."""

    def __init__(self, folders: Sequence[Path], open_file: OpenFile) -> None:
        """Open the files in `folders`: the log's directory and its spill directory, if any.

        Raise SourceError if they are unreadable, and CorruptionError if there are none.
        """
        self._folders, self._open_file = folders, open_file
        self.files: tuple[LogFile, ...] = ()
        self.ignored: tuple[Path, ...] = ()
        for _ in range(_ATTEMPTS):
            if self._try_open():
                return
        raise SourceError(
            f"{folders[0]}: the store changed the Raft log's files {_ATTEMPTS} times while bkctl "
            "opened them",
            remedy="try again when the store is less busy",
        )

    def __enter__(self) -> LogFiles:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the files; may be called twice."""
        for file in self.files:
            file.reader.close()
        self.files = ()

    @property
    def newest(self) -> list[LogFile]:
        """The newest file of the rewrite queue, if there is one, and that of the append queue."""
        return list({file.id.queue: file for file in self.files}.values())

    def is_newest(self, file: LogFile) -> bool:
        """Return whether a Raft Engine file is the newest of its queue (append or rewrite)."""
        return any(other is file for other in self.newest)

    def is_recycled(self, file: LogFile) -> bool:
        """Return whether a file may have been recycled and overwritten since it was opened."""
        return file.id.queue is Queue.APPEND and not _is_same_file(file.path, file.reader)

    def _try_open(self) -> bool:
        listed = _list(self._folders)
        names, ignored = _without_leftovers(listed)
        if not any(file_id.queue is Queue.APPEND for file_id in names):
            raise CorruptionError(
                f"{self._folders[0]}: the directory has no *.raftlog file, so the store's Raft "
                "log is missing",
                remedy="specify its directory with --raft-dir",
            )
        allow_descriptors(len(names), self._folders[0], "Raft log files")
        opened: list[LogFile] = []
        try:
            for file_id in sorted(names):
                opened.append(self._open(file_id, names[file_id]))
            again = _list(self._folders)
            has_changed = (
                any(again.get(file.id) != file.path for file in opened)
                or not all(_is_same_file(file.path, file.reader) for file in opened)
                # A file created during the listing can look as if it followed a gap.
                or (ignored and again != listed)
            )
        except FileNotFoundError:
            has_changed = True
        except BaseException:
            _close(opened)
            raise
        if has_changed:
            _close(opened)
            return False
        self.files, self.ignored = tuple(opened), tuple(ignored)
        return True

    def _open(self, file_id: FileId, path: Path) -> LogFile:
        try:
            reader = self._open_file(path)
        except FileNotFoundError:
            raise
        except OSError as e:
            raise read_failure(f"{path}: the Raft log file", e) from None
        return LogFile(file_id, path, reader, retried(os.fstat, reader.fileno()).st_size)


def _list(folders: Sequence[Path]) -> dict[FileId, Path]:
    found: dict[FileId, Path] = {}
    for folder in folders:
        try:
            names = list_names(folder)
        except OSError as e:
            raise read_failure(f"{folder}: the Raft log directory", e) from None
        for name in names:
            file_id = parse_name(name)
            if file_id is not None:
                other = found.setdefault(file_id, folder / name)
                if other != folder / name:
                    raise CorruptionError(
                        f"{folder / name}: duplicate Raft log file; {other} has the same number"
                    )
    return found


def _without_leftovers(listed: dict[FileId, Path]) -> tuple[dict[FileId, Path], list[Path]]:
    """Separate the Raft Engine files that are in use from leftover files kept for recycling.

    A file is in use if no file number is missing between it and the newest file of its queue.
    """
    kept: dict[FileId, Path] = {}
    ignored: list[Path] = []
    wanted: FileId | None = None
    for file_id in sorted(listed, reverse=True):
        follows = wanted is None or wanted.queue is not file_id.queue or wanted == file_id
        if follows:
            kept[file_id] = listed[file_id]
            wanted = FileId(file_id.queue, file_id.number - 1)
        else:
            ignored.append(listed[file_id])
    return kept, ignored


def _is_same_file(path: Path, reader: LogFileReader) -> bool:
    """Return whether `path` still refers to the open file."""
    try:
        return os.path.samestat(os.stat(path), retried(os.fstat, reader.fileno()))
    except FileNotFoundError:
        return False


def _close(files: Sequence[LogFile]) -> None:
    for file in files:
        file.reader.close()
