"""Read and write RocksDB's record log format, which MANIFEST and WAL files use.

The file consists of 32 KiB blocks. A record that does not fit its block is split into fragments:

    | masked crc32c (4, LE) | length (2, LE) | type (1) | [log number (4, LE)] | payload |
        the crc covers everything after the length; a block's last < 7 bytes are zeros
    type 0 zero padding, 1 full, 2 first, 3 middle, 4 last
         5 to 8 the same with the log number, because the file may be a recycled log
         9 the payloads' compression   10, 11 (with log number) and 128 and above: not needed here

A MANIFEST uses only types 1 to 4. Source: RocksDB's db/log_format.h, log_reader.cc, log_writer.cc.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from pathlib import Path

from msgspec import Struct

from bkctl.codec.crc32c import masked_crc32c
from bkctl.errors import CorruptionError

BLOCK_SIZE = 32 * 1024
_HEADER = struct.Struct("<IHB")
HEADER_SIZE = _HEADER.size
FULL, FIRST, MIDDLE, LAST, SET_COMPRESSION = 1, 2, 3, 4, 9
_NUMBER_SIZE = 4
# The types that include the log number, mapped to the equivalent types without it.
_NUMBERED = {5: FULL, 6: FIRST, 7: MIDDLE, 8: LAST, 11: 11}
_MARKS = (SET_COMPRESSION, 10, 11)
_IGNORABLE = 0x80
_CHUNK = 32 * BLOCK_SIZE
# The record types that can start a log, and those of them that are write batches. A write batch
# starts with its 56-bit sequence number.
_FIRST_TYPES, _BATCH_TYPES = (1, 2, 5, 6, 9, 10, 11), (1, 2, 5, 6)
_SEQUENCE_SIZE, _MAX_SEQUENCE = 8, 1 << 56
# The fragment type by (is the record's first fragment, is its last fragment).
_KINDS = {(True, True): FULL, (True, False): FIRST, (False, False): MIDDLE, (False, True): LAST}


class TornTailError(CorruptionError):
    """An error raised when a RocksDB MANIFEST file ends in the middle of a record."""


class BrokenLogError(Exception):
    """An error raised when the record at `offset` of a RocksDB WAL or MANIFEST cannot be read.

    `is_cut` is true if the cause is that the file is truncated there.
    """

    def __init__(self, offset: int, what: str, *, is_cut: bool = False) -> None:
        super().__init__(what)
        self.offset, self.is_cut = offset, is_cut


class LogRecord(Struct, frozen=True):
    """A record that was read from a RocksDB WAL or MANIFEST file.

    kind     the record type: FULL for an ordinary data record. Other types hold settings of the
             file, such as its compression.
    payload  the record's complete data, joined from all of its fragments
    end      the file offset up to which all records have been read completely
    """

    kind: int
    payload: bytes
    end: int


def split_into_blocks(content: bytes) -> Iterator[bytes]:
    """Split the content of a RocksDB WAL or MANIFEST file into its 32 KiB blocks."""
    for start in range(0, len(content), BLOCK_SIZE):
        yield content[start : start + BLOCK_SIZE]


def read_blocks(
    read_at: Callable[[int, int], bytes], size: int, offset: int = 0
) -> Iterator[bytes]:
    """Read the first `size` bytes of a RocksDB WAL or MANIFEST file, and yield its 32 KiB blocks.

    `read_at(offset, length)` reads from the file. The first block is the one that holds `offset`.
    Only a few blocks are in memory at a time.
    """
    for start in range(offset - offset % BLOCK_SIZE, size, _CHUNK):
        chunk = read_at(start, min(_CHUNK, size - start))
        yield from split_into_blocks(chunk)
        if len(chunk) < min(_CHUNK, size - start):
            return


def read_log(
    blocks: Iterable[bytes], number: int | None = None, offset: int = 0
) -> Iterator[LogRecord]:
    """Yield the records of a RocksDB WAL or MANIFEST file, verifying their checksums.

    Every block except the last must have BLOCK_SIZE bytes. `number` is the file number of a WAL, or
    None for a MANIFEST. To continue after a record, pass its end as `offset`, and the blocks from
    the one that holds this offset. Raises BrokenLogError at a corrupt or truncated record.
    """
    parts: list[bytes] = []
    begin = end = offset
    for kind, payload, end in _parts(blocks, number, offset):
        if kind == FULL and not parts:
            yield LogRecord(FULL, payload, end)
        elif kind > LAST:
            yield LogRecord(kind, payload, begin if parts else end)
        elif (kind in (FULL, FIRST)) == bool(parts):
            raise BrokenLogError(
                end - len(payload),
                f"a record fragment of type {kind} is out of place",
            )
        else:
            parts.append(payload)
            if kind == LAST:
                yield LogRecord(FULL, b"".join(parts), end)
                parts = []
        begin = begin if parts else end
    if parts:
        raise BrokenLogError(end, "the end of a record is missing", is_cut=True)


def _parts(
    blocks: Iterable[bytes], number: int | None, offset: int
) -> Iterator[tuple[int, bytes, int]]:
    """Yield the type, payload and end offset of each record fragment in a WAL or MANIFEST file.

    RocksDB splits a record into fragments if it does not fit in one 32 KiB block of the file.
    `number` is the WAL's file number, or None for a MANIFEST.
    """
    pos, rest = offset % BLOCK_SIZE, iter(blocks)
    start = offset - pos
    for block in rest:
        while pos < len(block) and BLOCK_SIZE - pos >= HEADER_SIZE:
            try:
                part = read_part(block, pos, number)
            except BrokenLogError as e:
                # The file may have been preallocated for records that were never written.
                is_space = len(block) - pos >= HEADER_SIZE and not block[pos:].strip(b"\0")
                if is_space and not any(later.strip(b"\0") for later in rest):
                    return
                e.offset += start
                raise
            if part is None:
                return
            kind, payload, pos = part
            yield kind, payload, start + pos
        start, pos = start + len(block), 0


def read_part(block: bytes, pos: int, number: int | None) -> tuple[int, bytes, int] | None:
    """Read one record fragment at offset `pos` of a 32 KiB block of a WAL or MANIFEST file.

    Returns the fragment's type, its payload and the offset after it. Raises BrokenLogError if the
    fragment is corrupt or truncated.

    `number` is the WAL's file number, or None for a MANIFEST. Returns None if the fragment carries
    a different file number, which happens when RocksDB reuses an old WAL file.
    """
    begin = pos + HEADER_SIZE
    if begin > len(block):
        raise BrokenLogError(pos, "a record's header is truncated", is_cut=True)
    crc, length, kind = _HEADER.unpack_from(block, pos)
    if number is not None and kind in _NUMBERED:
        begin += _NUMBER_SIZE
        if block[begin - _NUMBER_SIZE : begin] != (number & 0xFFFFFFFF).to_bytes(4, "little"):
            return None
        kind = _NUMBERED[kind]
    end = begin + length
    if end > len(block):
        what = "a record extends past the end of its block or of the file"
        raise BrokenLogError(pos, what, is_cut=end <= BLOCK_SIZE)
    if masked_crc32c(block[pos + HEADER_SIZE - 1 : end]) != crc:
        raise BrokenLogError(pos, "checksum mismatch in a record")
    is_mark = number is not None and (kind in _MARKS or kind & _IGNORABLE)
    if not (FULL <= kind <= LAST or is_mark):
        raise BrokenLogError(pos, f"found a record of unknown type {kind}")
    return kind, block[begin:end], end


def read_records(
    blocks: Iterable[bytes], path: Path, *, torn_tail_ok: bool = False
) -> Iterator[bytes]:
    """Yield the payloads of a MANIFEST's records, verifying their checksums.

    Raises CorruptionError for an invalid record. A record that is truncated at the end of the file
    raises TornTailError, unless `torn_tail_ok` is true; RocksDB would drop it silently.
    """
    try:
        for record in read_log(blocks):
            yield record.payload
    except BrokenLogError as e:
        if not (e.is_cut and torn_tail_ok):
            raise manifest_error(path, e) from None


def manifest_error(path: Path, error: BrokenLogError) -> CorruptionError:
    """Return the error for an unreadable record of a MANIFEST; TornTailError if it is truncated."""
    if not error.is_cut:
        return CorruptionError(f"{path}: the MANIFEST is corrupt: {error} at offset {error.offset}")
    return TornTailError(
        f"{path}: ends in the middle of a record at offset {error.offset}. This MANIFEST file was "
        "truncated, or the machine lost power while writing it. To drop the incomplete "
        "record as TiKV would, use --recovery point-in-time"
    )


class Beginning(Enum):
    """The state of the first record of a RocksDB log file: absent, valid, truncated or corrupt."""

    EMPTY = "no record"
    WHOLE = "a whole record"
    CUT = "a record that may be cut off at the log's end"
    DAMAGED = "no record that a log can begin with"


def beginning(head: bytes) -> Beginning:
    """Return whether the first record of a WAL or MANIFEST is absent, valid, truncated or corrupt.

    `head` is the file's first 32 KiB, or the entire file. Callers use the result to recognize a
    file that was decrypted with the wrong encryption key. A record counts as truncated only if its
    header and sequence number are plausible.
    """
    if not any(head[:HEADER_SIZE]):
        return Beginning.EMPTY  # or preallocated space that was never written
    if len(head) < HEADER_SIZE:
        return Beginning.CUT
    length, kind = int.from_bytes(head[4:6], "little"), head[6]
    payload = HEADER_SIZE + (_NUMBER_SIZE if kind in _NUMBERED else 0)
    size = payload + length
    if kind not in _FIRST_TYPES or size > BLOCK_SIZE:
        return Beginning.DAMAGED
    if size > len(head):
        sequence = int.from_bytes(head[payload : payload + _SEQUENCE_SIZE], "little")
        is_batch = kind in _BATCH_TYPES and sequence < _MAX_SEQUENCE
        return Beginning.CUT if is_batch else Beginning.DAMAGED
    is_valid = masked_crc32c(head[6:size]) == int.from_bytes(head[:4], "little")
    return Beginning.WHOLE if is_valid else Beginning.DAMAGED


def write_records(records: Iterable[bytes]) -> Iterator[bytes]:
    """Encode records in RocksDB's log file format, and yield the file's bytes in order."""
    left = BLOCK_SIZE
    for record in records:
        pos, is_first = 0, True
        while is_first or pos < len(record):
            if left < HEADER_SIZE:
                yield bytes(left)
                left = BLOCK_SIZE
            part = record[pos : pos + left - HEADER_SIZE]
            pos += len(part)
            is_last = pos == len(record)
            kind = _KINDS[is_first, is_last]
            body = bytes([kind]) + part
            yield masked_crc32c(body).to_bytes(4, "little") + len(part).to_bytes(2, "little") + body
            left -= HEADER_SIZE + len(part)
            is_first = False
