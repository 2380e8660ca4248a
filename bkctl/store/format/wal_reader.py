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
from msgspec.structs import replace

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
from bkctl.process.shortage import raise_if_out_of_memory
from bkctl.sst.format.file_reader import FileReader, SstSource

_BATCH = struct.Struct("<QI")
BATCH_HEADER_SIZE = _BATCH.size
ZSTD = b"\7"
MAX_SEQUENCE = (1 << 56) - 1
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


class WalProgress:
    """Collects the summary of a WAL file while the file is read."""

    def __init__(self) -> None:
        self.summary = WalSummary(0, None, None)

    def note(self, first: int, next_sequence: int, highest: int) -> None:
        """Add the sequence numbers of consecutive write batches to the WAL file's summary."""
        seen = self.summary
        first = first if seen.first is None else seen.first
        self.summary = WalSummary(seen.size, first, next_sequence, max(seen.highest, highest))

    def reach(self, size: int) -> None:
        """Note that the file is valid up to the offset `size`."""
        self.summary = replace(self.summary, size=size)

    def stop(self, error: BrokenLogError, file: SstSource, number: int) -> None:
        """Note the corruption that ends the valid part of the WAL file `number`."""
        is_torn = not _has_records_after(file, error.offset, number)
        trouble = f"{error} at offset {error.offset}"
        self.summary = replace(self.summary, trouble=trouble, is_torn=is_torn)


def valid_prefix(file: SstSource, number: int, progress: WalProgress) -> Iterator[bytes]:
    """Yield the write batches of a WAL file up to any corruption, and summarize it in `progress`.

    `number` is the file's RocksDB file number. Memory is bounded by the largest record.
    """
    try:
        for batch, end in located_batches(file, number):
            if batch is not None:
                sequence, count = _BATCH.unpack_from(batch)
                progress.note(sequence, sequence + count, sequence + count - 1)
                yield batch
            progress.reach(end)
    except BrokenLogError as e:
        progress.stop(e, file, number)


def starts_with_batch(file: SstSource, number: int) -> bool:
    """Return whether the first write batch of the WAL file `number` is valid."""
    return next(valid_prefix(file, number, WalProgress()), None) is not None


def read_batches(path: Path, number: int, opened: Opener = FileReader) -> Iterator[bytes]:
    """Yield the decompressed write batches of a WAL file that is known to be valid.

    `opened` opens the file. Memory is bounded by the largest batch. Raise CorruptionError, without
    the file name, for an invalid or oversized record, and StorageError on I/O errors.
    """
    with opened(path) as file:
        try:
            yield from (batch for batch, _ in located_batches(file, number) if batch is not None)
        except BrokenLogError as e:
            raise CorruptionError(
                f"cannot read the write-ahead log: {e} at offset {e.offset}"
            ) from None


def located_batches(
    file: SstSource, number: int, offset: int = 0
) -> Iterator[tuple[bytes | None, int]]:
    """Yield the decompressed write batch and the end offset of each record in a WAL file.

    The batch is None for a control record, such as the one that sets the compression type. Reading
    starts at `offset`, which only uncompressed batches may precede. Raise BrokenLogError at a
    corrupt or truncated record.
    """
    is_compressed = False
    for record in read_log(read_blocks(file.read_at, file.size, offset), number, offset):
        if record.kind == FULL:
            batch = decompress(record.payload, offset) if is_compressed else record.payload
            batch_numbers(batch, offset)
            yield batch, record.end
        else:
            if record.kind == SET_COMPRESSION:
                is_compressed = record.payload[:1] == ZSTD
            yield None, record.end
        offset = record.end


def decompress(record: bytes, record_start: int) -> bytes:
    """Decompress a WAL record; raise BrokenLogError, with `record_start`, if it is invalid."""
    import zstandard  # few logs are compressed

    try:
        plain = zstandard.ZstdDecompressor().stream_reader(record).read(_MAX_BATCH + 1)
    except zstandard.ZstdError as e:
        raise_if_out_of_memory(e)
        raise BrokenLogError(record_start, f"a WAL record cannot be decompressed ({e})") from None
    if len(plain) > _MAX_BATCH:
        raise BrokenLogError(record_start, "a WAL record decompresses to more than 1 GiB")
    return plain


def batch_numbers(batch: bytes, record_start: int) -> tuple[int, int]:
    """Return the first sequence number and the write count of a write batch."""
    if len(batch) < _BATCH.size:
        raise BrokenLogError(record_start, "a WAL record is too short for a write batch")
    sequence, count = _BATCH.unpack_from(batch)
    if sequence > MAX_SEQUENCE:
        raise BrokenLogError(
            record_start, f"a write batch has the sequence number {sequence}, which is too high"
        )
    return sequence, count


def _has_records_after(file: SstSource, offset: int, number: int) -> bool:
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
