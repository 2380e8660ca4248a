"""Sort more byte strings than fit in memory.

Sorted runs go to an unnamed temporary file in compressed blocks. They hold users' rows, so they are
encrypted with a key that exists only in memory.
"""

from __future__ import annotations

import contextlib
import tempfile
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate
from pathlib import Path
from typing import IO

import zstandard
from msgspec import msgpack

from bkctl.codec.encryption.cipher import new_iv, random_cipher
from bkctl.process import heartbeat
from bkctl.process.files.reads import retried_pread
from bkctl.process.folders import temp_file_errors

# This limits a sorter's memory. More data goes to its temporary file.
RUN_BYTES = 40 << 20
MAX_RUNS = 128
# A merge holds a string of each run, so runs with long strings are merged a few at a time.
_MAX_MERGED_BYTES = 128 << 20
_BLOCK_BYTES = 64 << 10
# The memory that Python needs for a string in a list, besides its content.
_OVERHEAD = 56

_Batches = Iterator[list[bytes]]
_Run = tuple[int, int]


class Sorter:
    """Collects strings, and returns them in ascending order. It must be closed.

    Methods raise StorageError if the temporary file in `work_dir` cannot be written.
    """

    def __init__(self, work_dir: Path | None) -> None:
        self._file = _RunFile(work_dir)
        self._runs: list[_Run] = []
        self._longest: list[int] = []
        self._held: list[bytes] = []
        self._size = 0

    def add(self, batch: list[bytes]) -> None:
        """Add strings to sort, and write them to the temporary file if the buffer is full."""
        self._held += batch
        self._size += sum(map(len, batch)) + _OVERHEAD * len(batch)
        if self._size >= RUN_BYTES:
            self._write_run()

    def batches(self) -> _Batches:
        """Yield all strings in batches. Call this only once."""
        if not self._runs:
            self._held.sort()
            yield self._held
            return
        self._write_run()
        runs, longest, file = self._runs, self._longest, self._file
        while len(runs) > (count := _mergeable(longest)):
            merged = file.write(_merge([file.read(run) for run in runs[:count]]))
            runs, longest = [*runs[count:], merged], [*longest[count:], max(longest[:count])]
        yield from _merge([file.read(run) for run in runs])

    def close(self) -> None:
        """Release the strings and the temporary file."""
        self._held = []
        self._file.close()

    def _write_run(self) -> None:
        self._held.sort()
        self._longest.append(max(map(len, self._held), default=0))
        self._runs.append(self._file.write([self._held]))
        self._held, self._size = [], 0


def sort_batches(batches: Iterable[list[bytes]], work_dir: Path | None) -> _Batches:
    """Yield the strings of `batches` in ascending order, in batches, after reading all of them.

    Raise StorageError if the temporary file in `work_dir` cannot be written.
    """
    with contextlib.closing(Sorter(work_dir)) as sorter:
        for batch in batches:
            sorter.add(batch)
        yield from sorter.batches()


def _mergeable(longest: list[int]) -> int:
    """Return how many of the first runs to merge at once, given each run's longest string."""
    return max(2, bisect_right(list(accumulate(longest[:MAX_RUNS])), _MAX_MERGED_BYTES))


def _merge(runs: list[_Batches]) -> _Batches:
    """Merge sorted runs, each of which is an iterator of blocks that are not empty."""
    heads = [(block, run) for run in runs if (block := next(run, None))]
    while heads:
        bound = min(block[-1] for block, _ in heads)
        merged: list[bytes] = []
        for block, run in heads:
            count = bisect_right(block, bound)
            merged += block[:count]
            del block[:count]
            if not block:
                block.extend(next(run, ()))
        heads = [head for head in heads if head[0]]
        merged.sort()
        yield merged


class _RunFile:
    """A temporary file for the sorted runs of an external sort, created by the first write."""

    def __init__(self, work_dir: Path | None) -> None:
        self._folder = Path(work_dir or tempfile.gettempdir())
        self._file: IO[bytes] | None = None
        self._zstd = zstandard.ZstdDecompressor()
        self._cipher, self._iv = random_cipher(), new_iv()
        self._size = 0

    def write(self, batches: Iterable[list[bytes]]) -> _Run:
        """Append the sorted strings of `batches`, and return their start and end in the file."""
        start, compress = self._size, zstandard.ZstdCompressor(1).compress
        context = self._cipher.at(self._iv, start)
        with temp_file_errors(self._folder):
            if self._file is None:
                self._file = tempfile.TemporaryFile(dir=self._folder)  # noqa: SIM115 - see close
            for batch in batches:
                for block in _blocks(batch):
                    data = compress(msgpack.encode(block))
                    self._size += self._file.write(
                        context.update(len(data).to_bytes(8, "big") + data)
                    )
            self._file.flush()
        return start, self._size

    def read(self, run: _Run) -> _Batches:
        """Yield the blocks of a run."""
        at, end = run
        context = self._cipher.at(self._iv, at)
        while self._file is not None and at < end:
            with temp_file_errors(self._folder):
                size = int.from_bytes(
                    context.update(retried_pread(self._file.fileno(), 8, at)), "big"
                )
                data = context.update(retried_pread(self._file.fileno(), size, at + 8))
            at += 8 + size
            heartbeat.beat()
            yield msgpack.decode(self._zstd.decompress(data))

    def close(self) -> None:
        """Remove the file."""
        if self._file is not None:
            # After a failed write, closing tries to write the same bytes again.
            with contextlib.suppress(OSError):
                self._file.close()


def _blocks(strings: list[bytes]) -> _Batches:
    step = 4096
    for first in range(0, len(strings), step):
        some = strings[first : first + step]
        ends = [0, *accumulate(map(len, some))]
        at = 0
        while at < len(some):
            end = bisect_left(ends, ends[at] + _BLOCK_BYTES)
            yield some[at:end]
            at = end
