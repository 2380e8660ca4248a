"""Read RocksDB WAL files, validating each record and extracting the sequence numbers.

RocksDB treats a truncated or missing WAL file as complete and continues with the next, which
produces a state that never existed. Every record is therefore checked here before replay.

Each WAL record (`bkctl.codec.log`) is a write batch:

    | sequence of its first write (8, LE) | count (4, LE) | writes |

Sequence numbers have no gaps, except for those taken by ingested SST files. Some TiKV versions
allow writes during ingestion, and may then assign a number twice. Source: RocksDB's
db/write_batch.cc.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from pathlib import Path

from msgspec import Struct

from bkctl.codec.log import (
    BLOCK_SIZE,
    FULL,
    HEADER_SIZE,
    SET_COMPRESSION,
    BrokenLogError,
    read_blocks,
    read_log,
    read_part,
)
from bkctl.errors import CorruptionError
from bkctl.process.shortage import shortage_from_error
from bkctl.sst.format.file_reader import FileReader

_BATCH = struct.Struct("<QI")
ZSTD = b"\7"
_MAX_SEQUENCE = (1 << 56) - 1
# RocksDB's own limit is 4 GiB; TiKV's batches are a few MiB.
_MAX_BATCH = 1 << 30

Opener = Callable[[Path], FileReader]
"""Opens a file to read its decrypted contents; raises StorageError on failure."""


class WalSummary(Struct, frozen=True):
    """The result of validating one write-ahead log (WAL) file.

    - `size`: the offset at which the last valid record ends.
    - `first`: the sequence number of the first write, or None if the file has no writes.
    - `next`: the sequence number after the last write, or None if the file has no writes.
    - `highest`: the highest sequence number, which is not always the last.
    - `trouble`: a description of the corruption at offset `size`, or "" if there is none.
    - `is_torn`: whether no valid record follows the corruption, as after a partly written
      record.
    """

    size: int
    first: int | None
    next: int | None
    highest: int = 0
    trouble: str = ""
    is_torn: bool = False


def read_wal(path: Path, number: int, opened: Opener = FileReader) -> WalSummary:
    """Validate a WAL file; return its valid length, its sequence numbers and any corruption.

    `number` is the file's RocksDB file number, and `path` may be a copy of the file. `opened` is
    the function that opens the file. Memory is bounded by the largest record. Raise StorageError on
    I/O errors.
    """
    size = highest = 0
    first: int | None = None
    next_sequence: int | None = None
    with opened(path) as file:
        try:
            for batch, end in _batches(file, number):
                if batch is not None:
                    sequence, count = batch_numbers(batch, size)
                    first = sequence if first is None else first
                    next_sequence = sequence + count
                    highest = max(highest, next_sequence - 1)
                size = end
        except BrokenLogError as e:
            corruption = f"{e} at offset {e.offset}"
            is_torn = not _has_records_after(file, e.offset, number)
            return WalSummary(size, first, next_sequence, highest, corruption, is_torn)
    return WalSummary(size, first, next_sequence, highest)


def read_batches(path: Path, number: int, opened: Opener = FileReader) -> Iterator[bytes]:
    """Yield the decompressed write batches of a WAL file that `read_wal` has validated.

    `opened` opens the file. Memory is bounded by the largest batch. Raise CorruptionError, without
    the file name, for an invalid or oversized record, and StorageError on I/O errors.
    """
    with opened(path) as file:
        try:
            yield from (batch for batch, _ in _batches(file, number) if batch is not None)
        except BrokenLogError as e:
            raise CorruptionError(
                f"cannot read the write-ahead log: {e} at offset {e.offset}"
            ) from None


def _batches(file: FileReader, number: int) -> Iterator[tuple[bytes | None, int]]:
    """Yield the decompressed write batch and the end offset of each record in a WAL file.

    The batch is None for a control record, such as the one that sets the compression type.
    """
    is_compressed = False
    record_start = 0
    for record in read_log(read_blocks(file.read_at, file.size), number):
        if record.kind == FULL:
            yield (
                decompress(record.payload, record_start) if is_compressed else record.payload,
                record.end,
            )
        else:
            if record.kind == SET_COMPRESSION:
                is_compressed = record.payload[:1] == ZSTD
            yield None, record.end
        record_start = record.end


def decompress(record: bytes, record_start: int) -> bytes:
    """Decompress a WAL record; raise BrokenLogError, with `record_start`, if it is invalid."""
    import zstandard  # few logs are compressed

    try:
        plain = zstandard.ZstdDecompressor().stream_reader(record).read(_MAX_BATCH + 1)
    except zstandard.ZstdError as e:
        if shortage_from_error(e):
            raise MemoryError from None
        raise BrokenLogError(record_start, f"a WAL record cannot be decompressed ({e})") from None
    if len(plain) > _MAX_BATCH:
        raise BrokenLogError(record_start, "a WAL record decompresses to more than 1 GiB")
    return plain


def batch_numbers(batch: bytes, record_start: int) -> tuple[int, int]:
    """Return the first sequence number and the write count of a write batch."""
    if len(batch) < _BATCH.size:
        raise BrokenLogError(record_start, "a WAL record is too short for a write batch")
    sequence, count = _BATCH.unpack_from(batch)
    if sequence > _MAX_SEQUENCE:
        raise BrokenLogError(
            record_start, f"a write batch has the sequence number {sequence}, which is too high"
        )
    return sequence, count


def _has_records_after(file: FileReader, offset: int, number: int) -> bool:
    """Return whether a valid record starts after `offset`, which rules out a torn write."""
    start = offset - offset % BLOCK_SIZE
    block = file.read_at(start, BLOCK_SIZE)
    if any(
        _is_valid_record(block, pos, number) for pos in candidate_offsets(block, offset - start + 1)
    ):
        return True
    # In later blocks, a record starts at the start of the block.
    next_block = start + BLOCK_SIZE
    later = read_blocks(
        lambda at, size: file.read_at(next_block + at, size), file.size - next_block
    )
    return any(_is_valid_record(block, 0, number) for block in later)


def _is_valid_record(block: bytes, pos: int, number: int) -> bool:
    try:
        return read_part(block, pos, number) is not None
    except BrokenLogError:
        return False


def candidate_offsets(block: bytes, first: int) -> list[int]:
    """Return the offsets in a WAL block, from `first` on, that might hold a record header."""
    count = len(block) - HEADER_SIZE + 1
    if count <= first:
        return []
    last_start = len(block) - HEADER_SIZE
    return [
        pos
        for pos in range(first, count)
        if 0 < block[pos + 6] < 12 and pos + (block[pos + 4] | block[pos + 5] << 8) <= last_start
    ]
