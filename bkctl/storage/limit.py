"""Limit the rate at which data is sent to a storage."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING

from bkctl.process.rate_limit import RateLimit as RateLimit
from bkctl.process.rate_limit import TokenBucket as TokenBucket

if TYPE_CHECKING:
    from collections.abc import Buffer


class ThrottledBody:
    """An HTTP request body that the client reads in pieces, as fast as any rate limit allows.

    A socket's timeout then applies to each piece. For `bytes`, it applies to the entire body.
    """

    _STEP = 64 << 10

    def __init__(self, data: Buffer, take: Callable[[int], None] | None) -> None:
        self._data, self._take = memoryview(data), take
        self._at = self._granted = 0

    def __len__(self) -> int:
        return len(self._data)

    def read(self, size: int = -1) -> bytes:
        """Wait for the rate limit, then return up to `size` bytes (all the rest if negative)."""
        size = len(self._data) if size < 0 else min(size, self._STEP)
        end = min(self._at + size, len(self._data))
        if self._take is not None and end > self._granted:
            granted = min(max(end, self._at + self._STEP), len(self._data))
            self._take(granted - self._granted)
            self._granted = granted
        piece = bytes(self._data[self._at : end])
        self._at = end
        return piece

    def tell(self) -> int:
        """Return the current position, which HTTP clients need in order to resend a body."""
        return self._at

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Move the read position in the request body, so that an HTTP client can resend the body.

        Bytes that are sent again count against the rate limit again.
        """
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._at, os.SEEK_END: len(self._data)}[whence]
        self._at = self._granted = max(0, min(base + offset, len(self._data)))
        return self._at
