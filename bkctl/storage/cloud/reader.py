"""Read byte ranges of a cloud object, and download ahead of sequential reads.

    |-- dropped --|-- kept --|-- being downloaded --|-- not requested --|-- tail --|
                          position

A range that the caller has announced is downloaded ahead at once, and up to its end. Beyond that,
the reader guesses: it runs ahead by a quarter of what was read in sequence before, so that at most
a fifth of the traffic can be wasted. All readers of a storage share one budget of memory.

A download is tried once, and its error is raised by the read that needs its bytes.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from weakref import WeakKeyDictionary

from msgspec import Struct

from bkctl.storage.base import REQUEST_BYTES, RandomReader

_MOST_AHEAD = 3 * REQUEST_BYTES
_BUDGET = 8 * REQUEST_BYTES
_LEAST_REQUEST = 256 << 10
# A decoder reads blocks again if they did not fit into its batch, and skips small gaps.
_KEPT, _NEAR = 1 << 20, 32 << 10


class Budget:
    """Divides the memory for downloads ahead among the readers of a storage."""

    def __init__(self) -> None:
        self._held: WeakKeyDictionary[CloudReader, int] = WeakKeyDictionary()
        self._lock = threading.Lock()

    def share_of(self, reader: CloudReader) -> int:
        """Return how far a reader may run ahead: by half of what the others leave."""
        with self._lock:
            others = sum(self._held.values()) - self._held.get(reader, 0)
        return max(0, min(_MOST_AHEAD, (_BUDGET - others) // 2))

    def record(self, reader: CloudReader, size: int) -> None:
        """Record how many bytes a reader holds or is downloading."""
        with self._lock:
            self._held.pop(reader, None)
            if size:
                self._held[reader] = size


class _Piece(Struct, frozen=True):
    start: int
    stop: int
    data: Future[bytes]

    @property
    def has_failed(self) -> bool:
        return self.data.done() and self.data.exception() is not None


class CloudReader(RandomReader):
    """A reader of one version of an object, whose last bytes, `tail`, may be known already.

    `get` downloads a range, given its offset and length. Only a download of the entire object is
    verified against the service's checksum. Others rely on the checksums of the file format.
    """

    def __init__(
        self,
        get: Callable[[int, int], bytes],
        size: int,
        crc32c: int | None,
        tail: bytes,
        budget: Budget,
    ) -> None:
        self._get, self._size, self._crc32c = get, size, crc32c
        self._tail, self._budget = tail, budget
        self._lock = threading.Lock()
        self._pieces: list[_Piece] = []
        # The sequential reads cover [_origin, _position). No download starts at or after `_limit`.
        self._origin = self._position = self._limit = 0
        self._is_announced = False

    @property
    def size(self) -> int:
        """The object's length in bytes."""
        return self._size

    @property
    def crc32c(self) -> int | None:
        return self._crc32c

    def expect(self, start: int, stop: int) -> None:
        with self._lock:
            if not self._position - _KEPT <= start <= self._position + _NEAR:
                self._origin = start
                self._hold(self._pieces if start > self._position else [])
            self._position, self._is_announced = start, True
            self._limit = stop + max(0, start - self._origin) // 4 if start < stop else 0
            self._download_ahead(start)

    def read_at(self, offset: int, length: int) -> bytes:
        stop = offset + self._available(offset, length)
        if stop == offset:
            return b""
        if stop - offset == self._size > len(self._tail) and not self._pieces:
            return self._get(0, stop)  # One request, so that it is verified.
        with self._lock:
            self._follow(offset, stop)
            pieces, tail = list(self._pieces), self._tail
        parts: list[bytes | memoryview] = []
        tail_at = self._size - len(tail)
        for piece in pieces:
            if piece.start < stop and offset < min(piece.stop, stop):
                if offset < piece.start:
                    parts.append(self._get(offset, piece.start - offset))
                first = max(0, offset - piece.start)
                parts.append(_cut(self._wait_for(piece), first, stop - piece.start))
                offset = piece.stop
        if offset < min(stop, tail_at):
            parts.append(self._get(offset, min(stop, tail_at) - offset))
        if stop > tail_at:
            parts.append(_cut(tail, max(0, offset - tail_at), stop - tail_at))
        return b"".join(parts)

    def _follow(self, offset: int, stop: int) -> None:
        """Move the position to the end of a read, unless that read is only a detour."""
        if not self._position - _KEPT <= offset <= self._position + _NEAR:
            if self._is_announced:
                return
            self._origin = self._position = offset
        self._position = max(self._position, stop)
        if not self._is_announced:
            guess = (offset - self._origin) // 4
            self._limit = self._position + guess if guess >= _LEAST_REQUEST else 0
        self._download_ahead(offset)

    def _download_ahead(self, offset: int) -> None:
        """Drop the pieces that are far from `offset`, and request those that the budget allows."""
        share = self._budget.share_of(self)
        low, high = offset - min(_KEPT, share), self._position + _MOST_AHEAD
        pieces = [each for each in self._pieces if each.stop > low and each.start < high]
        start = max(offset, pieces[-1].stop) if pieces else offset
        end = self._size - len(self._tail)
        limit, step = min(self._limit, end), min(REQUEST_BYTES, max(_LEAST_REQUEST, share // 2))
        while start < limit:
            stop = min(max(start + step, self._position), limit)
            # A guess grows with each read, which must not cause a tiny request each time.
            least = min(step, max(self._position - offset, (limit - self._position) // 2))
            is_early = not self._is_announced and self._position <= start and stop - start < least
            if stop > self._position + share or (is_early and stop == limit < end):
                break
            if (piece := self._start(start, stop)) is None:
                break
            pieces.append(piece)
            start = stop
        self._hold(pieces)

    def _start(self, start: int, stop: int) -> _Piece | None:
        """Start a download in a thread that never delays the exit; None if there is no thread."""
        data, get = Future[bytes](), self._get

        def download() -> None:
            try:
                data.set_result(get(start, stop - start))
            except BaseException as e:  # noqa: BLE001 - the waiting read raises it
                data.set_exception(e)

        try:
            threading.Thread(target=download, name="read-ahead", daemon=True).start()
        except RuntimeError:
            return None
        return _Piece(start, stop, data)

    def _wait_for(self, piece: _Piece) -> bytes:
        if piece.data.exception() is not None:
            with self._lock:  # A retry must not meet the same failures.
                self._hold([each for each in self._pieces if not each.has_failed])
        return piece.data.result()

    def _hold(self, pieces: list[_Piece]) -> None:
        self._pieces = pieces
        self._budget.record(self, sum(each.stop - each.start for each in pieces))

    def release(self) -> None:
        with self._lock:
            self._tail, self._limit = b"", 0
            self._hold([])

    def close(self) -> None:
        self.release()


def _cut(data: bytes, start: int, stop: int) -> bytes | memoryview:
    """Return a part of `data` without copying it."""
    return data if start == 0 and stop >= len(data) else memoryview(data)[start:stop]
