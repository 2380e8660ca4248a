"""Reads Raft Engine's files under the store's read policy, and ends the work if it is cancelled."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from bkctl.errors import CancelledError
from bkctl.process import heartbeat
from bkctl.process.files.page_cache import read_sparing
from bkctl.process.files.reads import retried_pread
from bkctl.store.datadir.read_policy import UNRESTRICTED, PolicyReader

# Smaller reads are counted together, because each wait for the limit costs several system calls.
_MIN_CHARGE = 64 << 10


class LogReads:
    """Reads Raft log files within the store's read rate limit, whose waits can be deferred."""

    def __init__(self, store: PolicyReader = UNRESTRICTED) -> None:
        self.store = store
        self._uncharged = self._deferred = 0
        self._is_hurrying = False

    def pread(self, descriptor: int, length: int, offset: int) -> bytes:
        """Read like `os.pread`; raise CancelledError if the work was cancelled."""
        if heartbeat.is_cancelled():
            raise CancelledError(0)
        read = read_sparing if self.store.policy.spares_cache else retried_pread
        data = read(descriptor, length, offset)
        if self._is_hurrying:
            self._deferred += len(data)
        else:
            self._uncharged += len(data)
            if self._uncharged >= _MIN_CHARGE:
                uncharged, self._uncharged = self._uncharged, 0
                self.store.charge(uncharged)
        return data

    @contextlib.contextmanager
    def hurrying(self, is_urgent: bool = True) -> Iterator[None]:
        """If `is_urgent`, read at full speed in the `with` block, ignoring the rate limit.

        A later call of `catch_up` waits for the bytes that were read.
        """
        self._is_hurrying = is_urgent
        try:
            yield
        finally:
            self._is_hurrying = False

    def catch_up(self) -> None:
        """Wait as long as the rate limit requires for the bytes that were read in `hurrying`."""
        deferred, self._deferred = self._deferred, 0
        self.store.charge(deferred)
