"""Reads RocksDB's write-ahead logs: is each whole, and do they run on from one to the next?

RocksDB takes a log that is cut short, or not there, for one that ends there, and goes on with the
next: a state that never was. So every record is checked here before RocksDB replays any.

Each record of a log (`bkctl.codec.log`) is a write batch:

    | sequence of its first write (8, LE) | count (4, LE) | writes |

Writes are numbered without a hole, but for numbers that ingested SST files took. Some versions of
TiKV let writes go on meanwhile, and may then give numbers out a second time. Source: RocksDB's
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
from bkctl.process.shortage import starved
from bkctl.sst.format.file_reader import FileReader

_BATCH = struct.Struct("<QI")
_ZSTD = b"\7"
_MAX_SEQUENCE = (1 << 56) - 1
# RocksDB's own bound is 4 GiB; TiKV's batches are of some MiB.
_MAX_BATCH = 1 << 30

Opener = Callable[[Path], FileReader]
"""Opens a file to read its plain bytes; raises StorageError."""


class WalSummary(Struct, frozen=True):
    """What a log holds up to `size`, where its last whole record ends.

    `first` is the sequence number of the first write, `next` the one behind the last; both are None
    for a log without writes. `highest` is the highest of any, as numbers may go back. `trouble`
    says what stands at `size` in place of a record, empty where the log simply ends; `is_torn`
    whether that is all there is behind it: a record half written.
    """

    size: int
    first: int | None
    next: int | None
    highest: int = 0
    trouble: str = ""
    is_torn: bool = False


def read_wal(path: Path, number: int, opened: Opener = FileReader) -> WalSummary:
    """Read the log with this number from beginning to end; `path` may be a copy of it.

    `opened` opens it. Memory is bounded by the largest record. Raises StorageError.
    """
    size = highest = 0
    first: int | None = None
    behind: int | None = None
    with opened(path) as file:
        try:
            for batch, end in _batches(file, number):
                if batch is not None:
                    sequence, count = _numbers(batch, size)
                    first = sequence if first is None else first
                    behind = sequence + count
                    highest = max(highest, behind - 1)
                size = end
        except BrokenLogError as e:
            trouble = f"{e} at offset {e.offset}"
            is_torn = not _has_records_behind(file, e.offset, number)
            return WalSummary(size, first, behind, highest, trouble, is_torn)
    return WalSummary(size, first, behind, highest)


def read_batches(path: Path, number: int, opened: Opener = FileReader) -> Iterator[bytes]:
    """Yield the write batches of a log that `read_wal` found whole, decompressed.

    `opened` opens it. Memory is bounded by the largest batch. Raises CorruptionError, without the
    log's name, where it is not whole after all or one decompresses to more than any could be;
    StorageError.
    """
    with opened(path) as file:
        try:
            yield from (batch for batch, _ in _batches(file, number) if batch is not None)
        except BrokenLogError as e:
            raise CorruptionError(f"{e} at offset {e.offset}") from None


def _batches(file: FileReader, number: int) -> Iterator[tuple[bytes | None, int]]:
    """Write batches, decompressed, or None for a mark, and up to where the log is whole by then."""
    is_compressed = False
    begin = 0
    for record in read_log(read_blocks(file.read_at, file.size), number):
        if record.kind == FULL:
            yield _plain(record.payload, begin) if is_compressed else record.payload, record.end
        else:
            if record.kind == SET_COMPRESSION:
                is_compressed = record.payload[:1] == _ZSTD
            yield None, record.end
        begin = record.end


def _plain(record: bytes, begin: int) -> bytes:
    import zstandard  # few logs are compressed

    try:
        plain = zstandard.ZstdDecompressor().stream_reader(record).read(_MAX_BATCH + 1)
    except zstandard.ZstdError as e:
        if starved(e):
            raise MemoryError from None
        raise BrokenLogError(begin, f"a record cannot be decompressed ({e})") from None
    if len(plain) > _MAX_BATCH:
        raise BrokenLogError(begin, "a record decompresses to more than 1 GiB")
    return plain


def _numbers(batch: bytes, begin: int) -> tuple[int, int]:
    """The number of a batch's first write, and how many there are."""
    if len(batch) < _BATCH.size:
        raise BrokenLogError(begin, "a record is too short for a write batch")
    sequence, count = _BATCH.unpack_from(batch)
    if sequence > _MAX_SEQUENCE:
        raise BrokenLogError(begin, f"a write has the number {sequence}, which is too high")
    return sequence, count


def _has_records_behind(file: FileReader, offset: int, number: int) -> bool:
    """Whether a sound record begins anywhere behind `offset`: then that is no torn end."""
    start = offset - offset % BLOCK_SIZE
    block = file.read_at(start, BLOCK_SIZE)
    if any(_is_sound(block, pos, number) for pos in _likely(block, offset - start + 1)):
        return True
    # In later blocks a record begins where the block does.
    behind = start + BLOCK_SIZE
    later = read_blocks(lambda at, size: file.read_at(behind + at, size), file.size - behind)
    return any(_is_sound(block, 0, number) for block in later)


def _is_sound(block: bytes, pos: int, number: int) -> bool:
    try:
        return read_part(block, pos, number) is not None
    except BrokenLogError:
        return False


def _likely(block: bytes, first: int) -> list[int]:
    """Positions from `first` on whose type and length could be a record's."""
    count = len(block) - HEADER_SIZE + 1
    if count <= first:
        return []
    behind = len(block) - HEADER_SIZE
    return [
        pos
        for pos in range(first, count)
        if 0 < block[pos + 6] < 12 and pos + (block[pos + 4] | block[pos + 5] << 8) <= behind
    ]
