"""Keep the bytes that are read from a storage, so that a second reader need not download them."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from functools import partial
from operator import itemgetter

from msgspec import Struct

from bkctl.storage.base import RandomReader, Storage
from bkctl.storage.wrapping import WrappedStorage


class _Kept(Struct):
    """An object's size, and some of its bytes by their offset."""

    size: int
    parts: dict[int, bytes] = {}


class KeepingStorage(WrappedStorage):
    """A storage whose readers keep their first `most_bytes`. Its objects must never change."""

    def __init__(self, inner: Storage, most_bytes: int) -> None:
        super().__init__(inner)
        self._most_bytes = self._room = most_bytes
        self._kept: dict[str, _Kept] = {}

    def open(self, name: str) -> RandomReader:
        return _KeepingReader(self._inner.open(name), partial(self._keep, name))

    def open_end(self, name: str, length: int, size: int = 0) -> RandomReader:
        return _KeepingReader(self._inner.open_end(name, length, size), partial(self._keep, name))

    def take(self) -> Storage:
        """Return a storage that reads the kept bytes from memory, and start to keep others."""
        kept, self._kept, self._room = self._kept, {}, self._most_bytes
        return _ReplayingStorage(self._inner, kept)

    def _keep(self, name: str, size: int, offset: int, data: bytes) -> None:
        if len(data) <= self._room:
            parts = self._kept.setdefault(name, _Kept(size)).parts
            if (added := len(data) - len(parts.get(offset, b""))) > 0:
                parts[offset], self._room = data, self._room - added


class _KeepingReader(RandomReader):
    def __init__(self, inner: RandomReader, keep: Callable[[int, int, bytes], None]) -> None:
        self._inner, self._keep = inner, keep

    @property
    def size(self) -> int:
        return self._inner.size

    def read_at(self, offset: int, length: int) -> bytes:
        self._keep(self.size, offset, data := self._inner.read_at(offset, length))
        return data

    def expect(self, start: int, stop: int) -> None:
        self._inner.expect(start, stop)

    def release(self) -> None:
        self._inner.release()

    def close(self) -> None:
        self._inner.close()


class _ReplayingStorage(WrappedStorage):
    def __init__(self, inner: Storage, kept: dict[str, _Kept]) -> None:
        super().__init__(inner)
        self._kept = kept

    def open(self, name: str) -> RandomReader:
        return self.open_end(name, 0)

    def open_end(self, name: str, length: int, size: int = 0) -> RandomReader:
        if name in self._kept:
            return _ReplayingReader(self._kept[name], partial(self._inner.open, name))
        return self._inner.open_end(name, length, size) if length else self._inner.open(name)


class _ReplayingReader(RandomReader):
    """A reader that opens its object only for bytes that were not kept."""

    def __init__(self, kept: _Kept, open_object: Callable[[], RandomReader]) -> None:
        self._size, self._open_object = kept.size, open_object
        self._inner: RandomReader | None = None
        # No part lies within an earlier one, so their ends ascend too.
        self._parts: list[tuple[int, bytes]] = []
        reached = 0
        for offset, data in sorted(kept.parts.items()):
            if offset + len(data) > reached:
                self._parts.append((offset, data))
                reached = offset + len(data)

    @property
    def size(self) -> int:
        return self._size

    def read_at(self, offset: int, length: int) -> bytes:
        stop = offset + self._available(offset, length)
        views, reached = self._known(offset, stop)
        rest = self._opened().read_at(reached, stop - reached) if reached < stop else b""
        return b"".join((*views, rest))

    def expect(self, start: int, stop: int) -> None:
        if (reached := self._known(start, stop)[1]) < min(stop, self._size):
            self._opened().expect(reached, stop)

    def close(self) -> None:
        if self._inner is not None:
            self._inner.close()

    def _known(self, start: int, stop: int) -> tuple[list[memoryview], int]:
        """Return the kept bytes of `[start, stop)` up to the first gap, and where they end."""
        views = []
        while start < stop and (after := bisect_right(self._parts, start, key=itemgetter(0))):
            offset, data = self._parts[after - 1]
            if not (view := memoryview(data)[start - offset : stop - offset]):
                break
            views.append(view)
            start += len(view)
        return views, start

    def _opened(self) -> RandomReader:
        if self._inner is None:
            self._inner = self._open_object()
        return self._inner
