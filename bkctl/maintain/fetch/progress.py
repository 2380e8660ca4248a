"""How far a restore is: counted here, shown by others."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.repository.backupmeta.key_set import KeySet

if TYPE_CHECKING:
    from bkctl.maintain.fetch.download import PlannedFile
    from bkctl.repository.backupmeta.meta import BackupFile


class FetchProgress(Struct, frozen=True):
    """How many files, and stored bytes, are there of how many."""

    files: int
    total_files: int
    size: int
    total_size: int


Advance = Callable[[FetchProgress], None]
"""Called after each file; returns at once."""


class FetchCounter:
    """Counts files on their way, which are so many with so many bytes, and tells `advance`."""

    def __init__(self, total_files: int, total_size: int, advance: Advance) -> None:
        self._advance = advance
        self._files = self._size = 0
        self._total_files, self._total_size = total_files, total_size

    def add(self, planned: PlannedFile) -> None:
        """Count a file that is where it belongs."""
        self._files += 1
        self._size += planned.file.size
        self._advance(FetchProgress(self._files, self._total_files, self._size, self._total_size))


class Passage:
    """Counts the files that whoever reads keys in their order is through with."""

    def __init__(self, files: Iterable[BackupFile], keys: KeySet, advance: Advance) -> None:
        """Only files that have some of `keys` count."""
        read = [file for file in files if keys.meets(file.keys)]
        ends = sorted((file.keys.end_key or _BEHIND_ALL, file.size) for file in read)
        self._left, self._advance = deque(ends), advance
        self._files = self._size = 0
        self._total_files, self._total_size = len(ends), sum(size for _, size in ends)
        self.next_key = ends[0][0] if ends else _BEHIND_ALL
        """There is nothing to count before this key."""

    def reach(self, raw_key: bytes) -> None:
        """Count the files that end by a key, and tell of them."""
        while self._left and self._left[0][0] <= raw_key:
            self._size += self._left.popleft()[1]
            self._files += 1
        self.next_key = self._left[0][0] if self._left else _BEHIND_ALL
        self._advance(FetchProgress(self._files, self._total_files, self._size, self._total_size))


_BEHIND_ALL = b"\xff" * 32
