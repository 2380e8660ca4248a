"""Keeps the portions of a history that workers have written, while they may be read again."""

from __future__ import annotations

import contextlib
import weakref
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING

from bkctl.errors import BkctlError, StorageError
from bkctl.history.model import KeyHistory
from bkctl.history.sources.history_files import read_histories
from bkctl.keys import KeyRange, KeySet

if TYPE_CHECKING:
    from bkctl.repository.backupmeta.meta import BackupFile
    from bkctl.source.model.output import ScanOutput

_KEPT_BYTES, _KEPT_PORTIONS = 256 << 20, 64


class Portion:
    """The result of one scan of `keys`. Its files are removed once nothing refers to it.

    `errors` are the key ranges that could not be read. They are raised only if these keys are
    requested, because a scan reads ahead.
    """

    def __init__(
        self,
        keys: KeySet,
        output: ScanOutput,
        files: Iterable[BackupFile],
        errors: Iterable[tuple[KeyRange, BkctlError]],
        *,
        takes_all: bool,
    ) -> None:
        self.keys, self.takes_all, self._output = keys, takes_all, output
        self._files = sorted(files, key=attrgetter("start_key"))
        self._errors = sorted(errors, key=lambda each: each[0].start_key)
        self.size = sum(file.size for file in self._files)
        weakref.finalize(self, _remove, output, self._files).atexit = False

    def error_in(self, keys: KeyRange) -> BkctlError | None:
        """Return the first error that affects `keys`, if any."""
        wanted = KeySet((keys,))
        return next((error for failed, error in self._errors if wanted.meets(failed)), None)

    def read(self, keys: KeyRange) -> Iterator[Iterable[KeyHistory]]:
        """Yield the histories of `keys`, which must be free of errors, in batches."""
        output, files = self._output, self._files
        first = max(0, bisect_right(files, keys.start_key, key=attrgetter("start_key")) - 1)
        for file in map(files.__getitem__, range(first, len(files))):
            if keys.end_key and file.start_key >= keys.end_key:
                return
            if not file.end_key or file.end_key > keys.start_key:
                with output.storage.open(f"{output.name}/{file.name}") as stored:
                    yield from read_histories(stored, file, output.cipher, keys)


def _remove(output: ScanOutput, files: Sequence[BackupFile]) -> None:
    with contextlib.suppress(StorageError):  # The whole directory is removed at the end.
        output.storage.delete_all(f"{output.name}/{file.name}" for file in files)


class RecentPortions:
    """The portions that were used last, up to a total size."""

    def __init__(self) -> None:
        self._kept: list[Portion] = []

    def find(self, raw_key: bytes, *, takes_all: bool) -> Portion | None:
        """Return a portion that has `raw_key`, if one is kept."""
        for each in reversed(self._kept):
            if each.takes_all == takes_all and raw_key in each.keys:
                self._kept.remove(each)
                self._kept.append(each)
                return each
        return None

    def add(self, portion: Portion) -> None:
        """Keep `portion`, and release the others that exceed the limits."""
        kept = self._kept
        while len(kept) >= _KEPT_PORTIONS or sum(each.size for each in kept) > _KEPT_BYTES:
            del kept[0]
        kept.append(portion)

    def clear(self) -> None:
        """Release all portions."""
        self._kept.clear()
