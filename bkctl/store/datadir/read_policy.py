"""Limit the load that reading a store snapshot puts on the store's machine.

    bkctl-view-…/
      READ_POLICY   the `ReadPolicy` as JSON; absent if reading is not restricted
      READ_BUCKET   the state of the read limit (`bkctl.process.rate_limit`)
      db/  narrow/

Every process that opens the snapshot's files finds the policy there. It is written only after the
store's files have been opened, so it never slows down that race with TiKV.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path

from msgspec import Struct, json

from bkctl.errors import StorageError
from bkctl.process import heartbeat
from bkctl.process.files import page_cache
from bkctl.process.files.reads import retried_pread
from bkctl.process.host import priority
from bkctl.process.host.host_errors import read_failure
from bkctl.process.rate_limit import RateLimit, TokenBucket

SNAPSHOT_PREFIX = "bkctl-view-"
_POLICY, _BUCKET = "READ_POLICY", "READ_BUCKET"
_THREAD_IO = Path("/proc/thread-self/io")

_cancellations: dict[Path, Callable[[], bool]] = {}
"""The cancellation check of each snapshot directory that this process has created."""


class ReadPolicy(Struct, frozen=True):
    """The restrictions on reading one store.

    - `bytes_per_second`: the limit that all readers of the snapshot share, or None.
    - `is_low_priority`: whether the readers lower their CPU and I/O priority.
    - `spares_cache`: whether the readers leave the page cache as it is.
    - `is_direct`: whether RocksDB reads with O_DIRECT, which is its only way to spare the cache.
    """

    bytes_per_second: int | None = None
    is_low_priority: bool = False
    spares_cache: bool = False
    is_direct: bool = False


class PolicyReader(Struct, frozen=True):
    """Reads a store's files as `policy` requires; `folder` is the snapshot's private directory."""

    policy: ReadPolicy = ReadPolicy()
    folder: Path = Path()

    def pread(self, descriptor: int, length: int, offset: int) -> bytes:
        """Read like `os.pread`, then wait for the read limit."""
        read = page_cache.read_sparing if self.policy.spares_cache else retried_pread
        data = read(descriptor, length, offset)
        self.charge(len(data))
        return data

    def charge(self, nbytes: int) -> None:
        """Wait until the read limit allows `nbytes` more bytes, or the work is cancelled."""
        if self.policy.bytes_per_second is None or nbytes <= 0:
            return
        limit = RateLimit(self.policy.bytes_per_second, self.folder / _BUCKET)
        # A bucket is not kept, because a forked process would share its file lock.
        with contextlib.closing(TokenBucket(limit)) as bucket:
            bucket.take(nbytes, _cancellations.get(self.folder, heartbeat.is_cancelled))

    @contextlib.contextmanager
    def metered(self) -> Iterator[list[tuple[bytes, bytes]]]:
        """Count the bytes that RocksDB reads in the `with` block against the read rate limit.

        The caller adds the records that it gets to the yielded list. Their size is counted instead
        if the kernel does not report how much a thread has read.
        """
        records: list[tuple[bytes, bytes]] = []
        if self.policy.bytes_per_second is None:
            yield records
            return
        before = _thread_reads()
        yield records
        after = _thread_reads()
        if before is None or after is None:
            self.charge(sum(len(key) + len(value) for key, value in records))
        else:
            self.charge(after[0] - sum(before))

    def publish(self) -> None:
        """Make the policy known to all processes that open the snapshot; may raise OSError."""
        if self.policy != ReadPolicy():
            (self.folder / _POLICY).write_bytes(json.encode(self.policy))


UNRESTRICTED = PolicyReader()


def watch_cancellation(folder: Path, is_cancelled: Callable[[], bool]) -> None:
    """Make waits for the read rate limit end early once `is_cancelled` returns true.

    This applies to this process's reads of the store snapshot in `folder`.
    """
    _cancellations[folder] = is_cancelled


def forget_cancellation(folder: Path) -> None:
    """Undo `watch_cancellation`; safe to call twice."""
    _cancellations.pop(folder, None)


os.register_at_fork(after_in_child=_cancellations.clear)


def begin_reading(directory: Path) -> PolicyReader:
    """Apply the read policy of the snapshot that contains `directory`, and return its reader.

    This may lower the priority of the process. A directory outside a snapshot has no restrictions.
    Raise StorageError if the policy cannot be read.
    """
    # The directory is db/, narrow/, or titandb/ inside one of them.
    folders = (directory.parent, directory.parent.parent)
    folder = next((each for each in folders if each.name.startswith(SNAPSHOT_PREFIX)), None)
    if folder is None:
        return UNRESTRICTED
    try:
        policy = json.decode((folder / _POLICY).read_bytes(), type=ReadPolicy)
    except FileNotFoundError:
        return UNRESTRICTED
    except OSError as e:
        raise read_failure(f"{folder / _POLICY}:", e, StorageError) from None
    if policy.is_low_priority:
        priority.lower()
    if policy.spares_cache:
        page_cache.drop_written_files()
    return PolicyReader(policy, folder)


def _thread_reads() -> tuple[int, int] | None:
    """Return the bytes that this thread has read so far, and the bytes that this call has read.

    The first number comes from a file in /proc, and reading that file adds to the next count.

    Return None if the kernel does not count them.
    """
    try:
        text = _THREAD_IO.read_bytes()
    except OSError:
        return None
    return int(text.split()[1]), len(text)
