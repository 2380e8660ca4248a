"""Merge the backups of a chain into one stream with the newest record of each key.

    full        a1  b1  c1        default CF values are taken only for the newest records
    next            b2      d2
    newest              c-
    merged      a1  b2      d2    c is deleted

This deliberately duplicates the other chain readers. A verifier must not share its reader with the
incremental backup that it checks: a bug in a shared reader would affect both in the same way, and
go undetected.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import compress
from operator import itemgetter

from bkctl.maintain.compare.differences import Chunk
from bkctl.maintain.compare.feeds import BackupFeed, Feed, common_bound
from bkctl.mvcc.format.keys import TS_SIZE

Record = tuple[bytes, bytes]
_Newest = dict[bytes, tuple[int, bytes, bytes]]


class ChainFeed(BackupFeed):
    """Reads a full backup and its incremental backups as one sorted stream of records.

    If several backups have the same key, only the newest record counts.
    """

    def __init__(
        self,
        records: Sequence[Iterator[Chunk]],
        long_values: Sequence[Iterator[Chunk]],
        suffix: int,
        shows: Callable[[bytes], bool],
    ) -> None:
        """Merge the record streams of several backups into one sorted stream.

        - `records`: one stream of write CF or RawKV records per backup, oldest backup first.
        - `long_values`: one stream of default CF values per backup.
        - `suffix`: the length of the timestamp at the end of each key.
        - `shows`: returns whether a record is visible, that is, not deleted or expired.
        """
        self._layers = [Feed(chunks, suffix) for chunks in records]
        self._long_layers = [Feed(chunks, TS_SIZE) for chunks in long_values]
        self._shows = shows
        # Chunks that were read but not yet compared: each chunk's last user key, and its records.
        self._read: deque[tuple[bytes, _Newest]] = deque()
        super().__init__(self._merge(), suffix)

    def _merge(self) -> Iterator[Chunk]:
        while (bound := common_bound(self._layers)) is not None:
            newest: _Newest = {}
            for number, layer in enumerate(self._layers):
                for key, value in zip(*layer.take(bound), strict=True):
                    newest[key[: len(key) - self.suffix]] = number, key, value
            self._read.append((bound, newest))
            _, keys, values = zip(*map(newest.__getitem__, sorted(newest)), strict=True)
            yield keys, values

    def take(self, user_key: bytes) -> Chunk:
        """Remove the buffered records up to `user_key`, and return those not deleted or expired."""
        keys, values = super().take(user_key)
        visible = list(map(self._shows, values))
        if all(visible):
            return keys, values
        return list(compress(keys, visible)), list(compress(values, visible))

    def newest(self, user_key: bytes) -> Record | None:
        """Return a key's newest record in the backup chain, or None if no backup has the key.

        The record may be a delete. Only keys that are currently being compared can be looked up:
        those that `take` has already read and `forget` has not yet released.
        """
        found = self._find(user_key)
        return None if found is None else (found[1], found[2])

    def forget(self, user_key: bytes) -> None:
        """Free the cached records of keys up to `user_key`, which have been compared."""
        while self._read and self._read[0][0] <= user_key:
            self._read.popleft()

    def long_values(self, user_key: bytes) -> Iterator[Chunk]:
        layers = [
            self._read_default_cf_values(number, layer, user_key)
            for number, layer in enumerate(self._long_layers)
        ]
        for key, value in heapq.merge(*layers, key=itemgetter(0)):
            yield (key,), (value,)

    def _read_default_cf_values(
        self, number: int, layer: Feed, user_key: bytes
    ) -> Iterator[Record]:
        for chunk in layer.take_all(user_key):
            for key, value in zip(*chunk, strict=True):
                found = self._find(key[:-TS_SIZE])
                if found is None or found[0] == number:
                    yield key, value

    def _find(self, user_key: bytes) -> tuple[int, bytes, bytes] | None:
        for last, newest in self._read:
            if user_key <= last:
                return newest.get(user_key)
        return None
