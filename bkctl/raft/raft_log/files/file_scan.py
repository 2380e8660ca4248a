"""Iterates over the log batches of one file, and distinguishes a torn tail from corruption.

All checksums are verified, but entries are not decompressed. An unreadable batch means:

    corruption   if the file is not its queue's newest, because later writes follow;
    the end      if only zeros, or nothing, follow;
    corruption   if a valid batch follows (`batch_search`), or only its checksums are valid;
    the end      otherwise: a write torn by a crash, or stale data in a recycled file.

TiKV treats anything unreadable in the newest file as the end of the log. A file or a valid batch in
an unknown format is neither corruption nor the end, and is refused (`unsupported`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import NamedTuple

from bkctl.errors import CorruptionError
from bkctl.raft.raft_log.batches.batch import (
    CHECKSUM_SIZE,
    HEADER,
    BatchHeader,
    Item,
    check_compression,
    check_sums,
    is_experimental_batch,
    read_header,
    read_items,
)
from bkctl.raft.raft_log.batches.batch_run import BatchRun, valid_batches
from bkctl.raft.raft_log.batches.batch_search import checksum, find_batch
from bkctl.raft.raft_log.batches.item_rows import ItemRows, read_rows, rows_of
from bkctl.raft.raft_log.files.log_file import (
    EXPERIMENTAL,
    MAX_HEADER_SIZE,
    FileFormat,
    LogFile,
    is_unfinished_header,
    read_format,
)
from bkctl.raft.raft_log.unsupported import UnsupportedLogError

_WINDOW = 4 << 20
_ZEROS = bytes(_WINDOW)
# Bulk reads start small, because the written part of a file may be short, and then double.
_FIRST_BULK, _MAX_BULK = 128 << 10, 4 << 20


class _MalformedBatchError(CorruptionError):
    """A log batch has valid checksums but cannot be parsed."""


class FoundBatch(NamedTuple):
    """A log batch that was found in a Raft Engine file, with its byte offset and its operations."""

    offset: int
    items: list[Item]


class Walk:
    """An iterator over the log batches of one Raft Engine file.

    The iteration sets `signature`, the value that the file's item checksums are XORed with. If the
    file ends in an incomplete write, it also sets `torn_at` to the offset of that write. If it
    fails, `failed_at` is the offset of the corruption. `end` is the offset up to which it has read.
    """

    def __init__(
        self,
        file: LogFile,
        *,
        is_newest: bool,
        until: int | None = None,
        point_in_time: bool = False,
        resumed: FileFormat | None = None,
    ) -> None:
        """Prepare to iterate over the log batches of a Raft Engine file.

        If `until` is set, the iteration stops at the first valid batch that starts at or after that
        offset. `resumed` replaces the file's header, in order to start after corruption.

        Corruption normally raises CorruptionError. If both `is_newest` (the file is the last of its
        sequence) and `point_in_time` are set, corruption ends the iteration instead.
        """
        self._file, self._is_newest, self._until = file, is_newest, until
        self._point_in_time, self._resumed = point_in_time, resumed
        self.failed_at = self.end = 0
        self._bulk_size = _FIRST_BULK
        self._window = b""
        self._window_at = 0
        self.signature = 0
        self._alignment = self._start = 0
        self.torn_at: int | None = None

    def __iter__(self) -> Iterator[FoundBatch]:
        if self._begin(0):
            while (found := self._next()) is not None:
                yield found

    def rows(self, place: int, start: int = 0) -> Iterator[ItemRows]:
        """Yield the file's log operations in NumPy batches, which is much faster than iterating.

        `place` is the `pack_place` value of the file's first byte. To continue an earlier walk of
        this file, pass that walk's `end` offset as `start`.
        """
        if not self._begin(start):
            return
        bulk_from = 0
        while True:
            rows = None
            if self.end >= bulk_from and (found := self._valid_run()) is not None:
                data, run = found
                bulk_from = self.end + int(run.ends[-1])
                # If this fails, the batches are read one by one, which locates the failure.
                with contextlib.suppress(CorruptionError, UnsupportedLogError):
                    rows = read_rows(data, run, place + self.end)
                    self.end = bulk_from
            if rows is None:
                batch = self._next()
                if batch is None:
                    return
                rows = rows_of([(place + batch.offset, batch.items)])
            yield rows

    def written_until(self, start: int = 0) -> int:
        """Return the offset at which the valid batches of the Raft Engine file end.

        `start` is an earlier result for the same file, so that only later writes are read.
        """
        try:
            if not self._begin(start):
                return 0
        except (CorruptionError, UnsupportedLogError):
            return 0  # the iteration reports it
        while self.end < self._file.size:
            if (found := self._valid_run()) is not None:
                self.end += int(found[1].ends[-1])
                continue
            try:
                self.end += self._batch(self.end)[0]
            except (CorruptionError, UnsupportedLogError):
                next_pos = self._skip_padding(self.end)
                if next_pos is None:
                    break
                self.end = next_pos
        return self.end

    def _begin(self, start: int) -> bool:
        """Read the file's header, and move to the first log batch or to the offset `start`.

        Return False if a crash left the file without a header.
        """
        format_ = self._resumed or self._read_format()
        if format_ is None:
            return False
        self.signature = format_.signature(self._file.id.number)
        self._alignment, self._start = format_.alignment, format_.start
        self.end = max(start, format_.start)
        return True

    def _next(self) -> FoundBatch | None:
        """Return the batch at the offset `end` and move past it, or None if the log ends there."""
        while (pos := self.end) < self._file.size:
            try:
                size, items = self._batch(pos)
            except UnsupportedLogError as e:
                raise self._unsupported_error(pos, e) from None
            except CorruptionError as e:
                if pos == self._start and is_experimental_batch(self._file, pos):
                    raise self._unsupported_error(0, UnsupportedLogError(EXPERIMENTAL)) from None
                next_pos = self._skip_padding(pos)
                if next_pos is not None:
                    self.end = next_pos
                elif self._is_end(pos, e):
                    break
            else:
                if self._until is not None and pos >= self._until:
                    break
                self.end += size
                return FoundBatch(pos, items)
        return None

    def _valid_run(self) -> tuple[bytes, BatchRun] | None:
        """Read ahead, and return the bytes and offsets of the next valid log batches, or None."""
        size = min(
            self._bulk_size, (self._file.size if self._until is None else self._until) - self.end
        )
        if self._alignment or size <= 0:
            return None
        self._bulk_size = min(2 * self._bulk_size, _MAX_BULK)
        data = self._file.read_at(self.end, size)
        run = valid_batches(data, self.signature)
        return (data, run) if len(run.starts) else None

    def _read_format(self) -> FileFormat | None:
        """Return the file's format, or None if a crash left the file without a header."""
        data = self._file.read_at(0, MAX_HEADER_SIZE)
        try:
            return read_format(data)
        except UnsupportedLogError as e:
            raise self._unsupported_error(0, e) from None
        except CorruptionError as e:
            if self._is_newest and (
                self._point_in_time
                or (is_unfinished_header(data) and self._is_zero(len(data), self._file.size))
            ):
                self.torn_at = 0
                return None
            raise self._corruption_error(0, e) from None

    def _batch(self, pos: int) -> tuple[int, list[Item]]:
        header = read_header(self._bytes(pos, HEADER.size))
        size = header.size
        if pos + size > self._file.size:
            raise CorruptionError("the Raft log batch is truncated")
        if size > _WINDOW:
            return size, self._large_batch(pos, header)
        stored = self._bytes(pos, size)
        check_sums(stored, header, self.signature)
        check_compression(header)
        return size, _items(bytes(stored[header.items_at : size - CHECKSUM_SIZE]))

    def _large_batch(self, pos: int, header: BatchHeader) -> list[Item]:
        file = self._file
        items_at, end = pos + header.items_at, pos + header.size
        if checksum(file, items_at, end) != self.signature:
            raise CorruptionError("the checksum of the Raft log batch's items is wrong")
        if header.items_at > HEADER.size and checksum(file, pos + HEADER.size, items_at) != 0:
            raise CorruptionError("the checksum of the Raft log batch's entries is wrong")
        check_compression(header)
        return _items(file.read_at(items_at, header.size - header.items_at - CHECKSUM_SIZE))

    def _bytes(self, pos: int, size: int) -> memoryview:
        """Return `size` bytes at the offset `pos`, or fewer at the end of the file."""
        start = pos - self._window_at
        if not 0 <= start <= start + size <= len(self._window):
            self._window = self._file.read_at(pos, max(size, _WINDOW))
            self._window_at, start = pos, 0
        return memoryview(self._window)[start : start + size]

    def _skip_padding(self, pos: int) -> int | None:
        """Skip the zero padding at `pos`, and return the next aligned offset in the log file.

        Return None if there is no padding at `pos`.
        """
        if self._alignment == 0 or pos % self._alignment == 0:
            return None
        next_pos = pos + self._alignment - pos % self._alignment
        return next_pos if next_pos <= self._file.size and self._is_zero(pos, next_pos) else None

    def _is_end(self, pos: int, error: CorruptionError) -> bool:
        """Handle a log batch at the file offset `pos` that failed to parse with `error`.

        Return True if the Raft log ends there, for example because a crash interrupted the write.
        Return False if the batch is valid now, because a running store has finished writing it.
        Otherwise, raise CorruptionError.
        """
        if not self._is_newest or (
            isinstance(error, _MalformedBatchError) and not self._point_in_time
        ):
            raise self._corruption_error(pos, error)
        if self._is_zero(pos, self._file.size):
            return True
        follower = find_batch(self._file, pos + 1)
        if follower is not None:
            # A running store may have written both since, which makes the first one valid now.
            self._window = b""
            try:
                self._batch(pos)
            except CorruptionError:
                if not self._point_in_time:
                    raise self._corruption_error(pos, error, follower) from None
            else:
                return False
        self.torn_at = pos
        return True

    def _is_zero(self, start: int, end: int) -> bool:
        while start < end:
            part = self._file.read_at(start, min(_WINDOW, end - start))
            if part != _ZEROS[: len(part)]:
                return False
            if not part:
                break
            start += len(part)
        return True

    def _unsupported_error(self, pos: int, error: UnsupportedLogError) -> UnsupportedLogError:
        self.failed_at = pos
        return error.at(f"{self._file.path}: the Raft log cannot be read at offset {pos}")

    def _corruption_error(
        self, pos: int, error: CorruptionError, next_batch_offset: int | None = None
    ) -> CorruptionError:
        self.failed_at = pos
        corruption_message = f"{self._file.path}: the Raft log is corrupt at offset {pos}: {error}"
        if next_batch_offset is None:
            return CorruptionError(corruption_message)
        return CorruptionError(
            f"{corruption_message}, and valid log batches follow (at {next_batch_offset})",
            remedy="use --recovery point-in-time to keep only the data before the corruption, as "
            "TiKV would",
        )


def _items(block: bytes) -> list[Item]:
    try:
        return read_items(block)
    except CorruptionError as e:
        raise _MalformedBatchError(
            f"a Raft log batch has valid checksums but cannot be parsed: {e}"
        ) from None
