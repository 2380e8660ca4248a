"""Read WAL files without their flushed writes, in this process or in several subprocesses.

Each subprocess filters one file at a time, while the caller takes the results in file order.
The key and the plaintext of an encrypted file pass only through the subprocess's connection.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import BkctlError, CancelledError
from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.reads import exists
from bkctl.process.host import priority
from bkctl.process.host.heap import keep_memory
from bkctl.process.workers.helper import Helper, HelperDiedError
from bkctl.store.datadir.open_and_link import descriptor_path, reading
from bkctl.store.datadir.read_policy import PolicyReader
from bkctl.store.format.wal_reader import WalProgress, WalSummary
from bkctl.store.snapshot.open_file import OpenFile
from bkctl.store.titan.log_entries import with_marked_indexes

if TYPE_CHECKING:
    from bkctl.store.encryption.decrypted import FileKey

# A subprocess waits for the caller once it holds this many bytes of results.
_HELD_BYTES = 16 << 20


class LogFilter(Struct, frozen=True):
    """The writes to remove from the WAL file `number`: those of the column families `flushed`.

    With `is_exact`, the other writes keep their sequence numbers.
    """

    number: int
    flushed: tuple[int, ...]
    is_exact: bool
    has_titan: bool

    def batches(self, file: OpenFile, progress: WalProgress) -> Iterator[bytes]:
        """Yield a WAL file's write batches without the flushed writes, up to any corruption.

        The file's sequence numbers and any corruption are recorded in `progress`.
        """
        # Imported late because they load NumPy.
        from bkctl.store.format.wal_chunks import summarized_chunks
        from bkctl.store.format.wal_filter import unflushed_batches

        for chunk in summarized_chunks(file, self.number, progress):
            yield from unflushed_batches(
                chunk, self.flushed, self._marked, keeps_sequences=self.is_exact
            )

    def _marked(self, batch: bytes) -> bytes:
        return (with_marked_indexes(batch) if self.has_titan else None) or batch


class SharedFile(Struct, frozen=True):
    """The first `size` bytes of the file `path`, which a subprocess can open as `link`."""

    path: Path
    link: Path
    size: int
    key: FileKey | None

    @classmethod
    def of(cls, file: OpenFile) -> SharedFile:
        """Describe a file that this process keeps open."""
        return cls(file.path, descriptor_path(file.descriptor), file.size, file.key)

    @contextmanager
    def opened(self, reads: PolicyReader) -> Iterator[OpenFile]:
        """Open the file, to read it within the restrictions of `reads`."""
        with reading(self.path):
            descriptor = os.open(self.link, os.O_RDONLY | os.O_CLOEXEC)
        try:
            yield OpenFile(self.path, descriptor, self.size, self.key, reads.pread)
        finally:
            close_descriptor(descriptor)


def can_share(files: Sequence[OpenFile]) -> bool:
    """Return whether subprocesses can open the `files`, which they cannot without /proc."""
    return all(exists(descriptor_path(file.descriptor)) for file in files)


def reader_lost(folder: Path, death: HelperDiedError) -> BkctlError:
    """Return the error for the death of a subprocess that reads the WAL in `folder`."""
    return death.reader_error(
        f"{folder}: a process that reads the write-ahead log ended unexpectedly: {death}"
    )


class _FilterRequest(Struct, frozen=True):
    log_filter: LogFilter
    file: SharedFile
    reads: PolicyReader


_Answer = list[bytes] | WalSummary


class ParallelFilters:
    """Reads WAL files in `jobs` subprocesses, and drops the writes that are already flushed."""

    def __init__(
        self,
        logs: Sequence[tuple[LogFilter, OpenFile]],
        jobs: int,
        reads: PolicyReader,
        is_cancelled: Callable[[], bool],
    ) -> None:
        """Prepare to filter `logs`. Call `next_batches` once for each, and then `close`."""
        self._reads, self._is_cancelled = reads, is_cancelled
        self._waiting = deque(logs)
        self._helpers = [Helper(_make, "wal", is_cancelled) for _ in range(min(jobs, len(logs)))]
        self._idle = list(self._helpers)
        self._running: deque[tuple[Helper, Iterator[_Answer]]] = deque()

    def next_batches(self, file: OpenFile, progress: WalProgress) -> Iterator[bytes]:
        """Yield the next WAL file's filtered batches; exhaust them before calling this again."""
        try:
            self._start_idle()
            helper, answers = self._running.popleft()
            for answer in answers:
                if self._is_cancelled():
                    raise CancelledError(0)
                if isinstance(answer, WalSummary):
                    progress.summary = answer
                else:
                    yield from answer
            self._idle.append(helper)
        except HelperDiedError as e:
            raise reader_lost(file.path.parent, e) from None

    def close(self) -> None:
        """Stop the subprocesses."""
        for helper in self._helpers:
            helper.close()

    def _start_idle(self) -> None:
        while self._idle and self._waiting:
            helper, (log_filter, file) = self._idle.pop(), self._waiting.popleft()
            answers = helper.ask(_FilterRequest(log_filter, SharedFile.of(file), self._reads))
            next(answers)  # This sends the request; the first answer is empty.
            self._running.append((helper, answers))


def _make() -> Callable[[_FilterRequest], Iterator[_Answer]]:
    keep_memory()
    return _filter_file


def _filter_file(request: _FilterRequest) -> Iterator[_Answer]:
    held: list[bytes] = []
    size, progress = 0, WalProgress()
    yield []
    if request.reads.policy.is_low_priority:
        priority.lower()
    with request.file.opened(request.reads) as file:
        for batch in request.log_filter.batches(file, progress):
            held.append(batch)
            size += len(batch)
            # A slow read must not keep the caller from noticing that disk space has run short.
            if size >= _HELD_BYTES or request.reads.policy.is_low_priority:
                yield held
                held, size = [], 0
    yield held
    yield progress.summary
