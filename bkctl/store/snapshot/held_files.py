"""Keep files of a store open, so that they stay readable after TiKV deletes them."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterable, Mapping
from pathlib import Path

from bkctl.errors import CorruptionError
from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.reads import retried, retried_pread
from bkctl.store.datadir.open_and_link import link_open, open_sized
from bkctl.store.datadir.released_files import held_descriptors, revoke


class HeldFiles:
    """Keeps files of a store directory open, so that they stay readable if TiKV deletes them."""

    def __init__(self, folder: Path, *, salvages: bool) -> None:
        """Create an empty set of open files for the directory `folder`.

        If `salvages` is true, a file may have any size. A missing file then causes no error, and
        is recorded in the attribute `lost` instead.
        """
        self._folder, self._salvages = folder, salvages
        self._descriptors: dict[str, int] = {}
        # The space guard's thread must not revoke a number that was closed and then reused.
        self._closing = threading.Lock()
        self.lost: dict[str, str] = {}
        """The reason for each file that could not be opened, by file name."""

    @property
    def count(self) -> int:
        """The number of store files in this set, including those that `release` has closed."""
        return len(self._descriptors)

    def add(self, wanted: Mapping[str, tuple[int, str]]) -> None:
        """Open the `wanted` files.

        `wanted` maps each name to its expected size and a description of its MANIFEST entry. Raise
        CorruptionError if a file is missing or has another size, SourceError if it is unreadable.
        """
        for name, (size, named) in wanted.items():
            if name not in self._descriptors:
                try:
                    required = None if self._salvages else size
                    self._descriptors[name] = open_sized(self._folder / name, required, named)
                    held_descriptors.add(self._descriptors[name])
                except CorruptionError as e:
                    if not self._salvages:
                        raise
                    self.lost[name] = str(e)

    def drop(self, name: str) -> None:
        """Forget a file that the store no longer lists; no link to it may exist."""
        self.lost.pop(name, None)
        if name in self._descriptors:
            self._close(name)

    def give_up(self, name: str, why: str) -> None:
        """Close an open file that turned out to be unreadable, and record it in `lost`."""
        self._close(name)
        self.lost[name] = why

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Return `length` raw, undecrypted bytes at `offset` of an open file."""
        return retried_pread(self._descriptors[name], length, offset)

    def _close(self, name: str) -> None:
        with self._closing:
            descriptor = self._descriptors.pop(name)
        held_descriptors.discard(descriptor)
        close_descriptor(descriptor)

    def release(self, names: Iterable[str]) -> None:
        """Close the named store files to free disk space; the snapshot's links to them then fail.

        The descriptors stay in use until `close`, so that no link can lead to another file.
        """
        with self._closing:
            revoke(self._descriptors[name] for name in names if name in self._descriptors)

    def release_all(self) -> None:
        """Close all store files to free disk space; the snapshot's links to them then fail."""
        self.release(list(self._descriptors))

    def deleted(self) -> dict[str, os.stat_result]:
        """Return the status of each open file that has been deleted from the store, by name."""
        found = {}
        for name in list(self._descriptors):
            # Another thread can give up a file meanwhile.
            with contextlib.suppress(KeyError):
                if (status := retried(os.fstat, self._descriptors[name])).st_nlink == 0:
                    found[name] = status
        return found

    def deleted_bytes(self) -> int:
        """Return the size of the open files that have been deleted from the store."""
        return sum(status.st_size for status in self.deleted().values())

    def link_into(self, folder: Path) -> None:
        """Create a link in `folder` to each open file; raise OSError or SourceError on failure."""
        for name, descriptor in self._descriptors.items():
            link_open(folder / name, descriptor, self._folder / name)

    def close(self) -> None:
        """Close all files; safe to call twice."""
        for name in list(self._descriptors):
            self._close(name)
