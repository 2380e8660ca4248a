"""Recycle Raft log files while they are read."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from bkctl.raft.raft_log.files.log_file import PlainFile
from tests.raft.raft_log.logs import add
from tests.raft.raft_log.writer import Batch, FileWriter


def recycle(folder: Path, old: int, new: int) -> None:
    """Recycle an old log file as the newest one, and overwrite its start with a batch."""
    path = folder / f"{old:016}.raftlog"
    path.rename(folder / f"{new:016}.raftlog")
    file = FileWriter(folder, new)
    with (folder / f"{new:016}.raftlog").open("r+b") as out:
        out.write(file.add(add(Batch(), 4, 10 * new, 5)).content)


class During:
    """A file opener that calls `act` after `reads` reads of the log file `number`."""

    def __init__(self, number: int, reads: int, act: Callable[[], None]) -> None:
        self.number, self.reads, self.act = number, reads, act

    def __call__(self, path: Path) -> PlainFile:
        during = self

        class Reader(PlainFile):
            def read_at(self, offset: int, size: int) -> bytes:
                read = super().read_at(offset, size)
                if path.name == f"{during.number:016}.raftlog":
                    during.reads -= 1
                    if during.reads == 0:
                        during.act()
                return read

        return Reader(path)
