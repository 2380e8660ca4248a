"""What the backups of a chain come to: of each key the newest record, as a stream like any other.

full        a1  b1  c1        long values: those that belong to the records that count
next            b2      d2
newest              c-
together    a1  b2      d2    c is deleted
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import compress
from operator import itemgetter

from bkctl.maintain.compare.differences import Chunk
from bkctl.maintain.compare.feeds import BackupFeed, Feed, bound_of
from bkctl.mvcc.format.keys import TS_SIZE

Record = tuple[bytes, bytes]
_Newest = dict[bytes, tuple[int, bytes, bytes]]


class ChainFeed(BackupFeed):
    """The records of some backups, oldest first, put together; `suffix` as for Feed."""

    def __init__(
        self,
        records: Sequence[Iterator[Chunk]],
        long_values: Sequence[Iterator[Chunk]],
        suffix: int,
        shows: Callable[[bytes], bool],
    ) -> None:
        """`shows` tells whether the value of a record that counts is there for a reader."""
        self._layers = [Feed(chunks, suffix) for chunks in records]
        self._long_layers = [Feed(chunks, TS_SIZE) for chunks in long_values]
        self._shows = shows
        # What was read of the chain and not yet compared: the last user key of each piece, and it.
        self._read: deque[tuple[bytes, _Newest]] = deque()
        super().__init__(self._merge(), suffix)

    def _merge(self) -> Iterator[Chunk]:
        while (bound := bound_of(self._layers)) is not None:
            newest: _Newest = {}
            for number, layer in enumerate(self._layers):
                for key, value in zip(*layer.take(bound), strict=True):
                    newest[key[: len(key) - self.suffix]] = number, key, value
            self._read.append((bound, newest))
            _, keys, values = zip(*map(newest.__getitem__, sorted(newest)), strict=True)
            yield keys, values

    def take(self, user_key: bytes) -> Chunk:
        """What a reader sees of the keys up to `user_key` that are at hand."""
        keys, values = super().take(user_key)
        shown = list(map(self._shows, values))
        if all(shown):
            return keys, values
        return list(compress(keys, shown)), list(compress(values, shown))

    def newest(self, user_key: bytes) -> Record | None:
        """The record that counts of a key, be it a delete; None if no backup has the key.

        Only of keys that were taken, and not forgotten.
        """
        found = self._find(user_key)
        return None if found is None else (found[1], found[2])

    def forget(self, user_key: bytes) -> None:
        """Let go of the keys up to `user_key`, as far as pieces end there."""
        while self._read and self._read[0][0] <= user_key:
            self._read.popleft()

    def long_values(self, user_key: bytes) -> Iterator[Chunk]:
        layers = [
            self._long_values_of(number, layer, user_key)
            for number, layer in enumerate(self._long_layers)
        ]
        for key, value in heapq.merge(*layers, key=itemgetter(0)):
            yield (key,), (value,)

    def _long_values_of(self, number: int, layer: Feed, user_key: bytes) -> Iterator[Record]:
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
