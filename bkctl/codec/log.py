"""RocksDB's log of records: how MANIFESTs and write-ahead logs lie in their files.

The file is made of blocks of 32 KiB; a record never passes the end of a block, but may be split:

    | masked crc32c (4, LE) | length (2, LE) | type (1) | [log number (4, LE)] | payload |
        crc over all behind the length; a block's last < 7 bytes are zeros
    type 0 zero padding, 1 full, 2 first, 3 middle, 4 last
         5 to 8 the same with the log's number: the file may have been another log before
         9 how payloads are compressed   10, 11 (with number) and from 128 on: of no account here

A MANIFEST has types 1 to 4 alone. Source: RocksDB's db/log_format.h, log_reader.cc, log_writer.cc.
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
# The types that have the log's number, and what they are without it.
_NUMBERED = {5: FULL, 6: FIRST, 7: MIDDLE, 8: LAST, 11: 11}
_MARKS = (SET_COMPRESSION, 10, 11)
_IGNORABLE = 0x80
_CHUNK = 32 * BLOCK_SIZE
# What a log can begin with, and which of that are write batches: those begin with their sequence
# number, of 56 bits.
_FIRST_TYPES, _BATCH_TYPES = (1, 2, 5, 6, 9, 10, 11), (1, 2, 5, 6)
_SEQUENCE_SIZE, _MAX_SEQUENCE = 8, 1 << 56
# By whether a part is its record's first, and its last.
_KINDS = {(True, True): FULL, (True, False): FIRST, (False, False): MIDDLE, (False, True): LAST}


class TornTailError(CorruptionError):
    """The log ends in the middle of a record."""


class BrokenLogError(Exception):
    """No record can be read at `offset`; with `is_cut`, as the log ends there."""

    def __init__(self, offset: int, what: str, *, is_cut: bool = False) -> None:
        super().__init__(what)
        self.offset, self.is_cut = offset, is_cut


class LogRecord(Struct, frozen=True):
    """What a log holds: a whole record if `kind` is FULL, else a mark.

    All records up to `end` are whole.
    """

    kind: int
    payload: bytes
    end: int


def blocks_of(content: bytes) -> Iterator[bytes]:
    """A log's content as blocks."""
    for start in range(0, len(content), BLOCK_SIZE):
        yield content[start : start + BLOCK_SIZE]


def read_blocks(read_at: Callable[[int, int], bytes], size: int) -> Iterator[bytes]:
    """The first `size` bytes of a log as blocks, few of which are in memory at a time.

    `read_at` reads so many bytes from an offset on.
    """
    for start in range(0, size, _CHUNK):
        chunk = read_at(start, min(_CHUNK, size - start))
        yield from blocks_of(chunk)
        if len(chunk) < min(_CHUNK, size - start):
            return


def read_log(blocks: Iterable[bytes], number: int | None = None) -> Iterator[LogRecord]:
    """Yield what a log holds, every part of a record checked against its checksum.

    All `blocks` but the last have BLOCK_SIZE bytes. `number` is that of a write-ahead log. Raises
    BrokenLogError.
    """
    parts: list[bytes] = []
    begin = end = 0
    for kind, payload, end in _parts(blocks, number):
        if kind > LAST:
            yield LogRecord(kind, payload, begin if parts else end)
        elif (kind in (FULL, FIRST)) == bool(parts):
            raise BrokenLogError(end - len(payload), f"a record of type {kind} is out of place")
        else:
            parts.append(payload)
            if kind in (FULL, LAST):
                yield LogRecord(FULL, b"".join(parts), end)
                parts = []
        begin = begin if parts else end
    if parts:
        raise BrokenLogError(end, "the end of a record is missing", is_cut=True)


def _parts(blocks: Iterable[bytes], number: int | None) -> Iterator[tuple[int, bytes, int]]:
    """(type, payload, offset behind it) of each part of a record, up to where the log ends."""
    start, rest = 0, iter(blocks)
    for block in rest:
        pos = 0
        while pos < len(block) and BLOCK_SIZE - pos >= HEADER_SIZE:
            try:
                part = read_part(block, pos, number)
            except BrokenLogError as e:
                # Space may be set aside for records that were never written.
                is_space = len(block) - pos >= HEADER_SIZE and not block[pos:].strip(b"\0")
                if is_space and not any(later.strip(b"\0") for later in rest):
                    return
                e.offset += start
                raise
            if part is None:
                return
            kind, payload, pos = part
            yield kind, payload, start + pos
        start += len(block)


def read_part(block: bytes, pos: int, number: int | None) -> tuple[int, bytes, int] | None:
    """(type, payload, position behind it) of the part of a record at `pos` of a block.

    None for one of another log, whose file this was. Raises BrokenLogError.
    """
    begin = pos + HEADER_SIZE
    if begin > len(block):
        raise BrokenLogError(pos, "a record's header is cut short", is_cut=True)
    crc, length, kind = _HEADER.unpack_from(block, pos)
    if number is not None and kind in _NUMBERED:
        begin += _NUMBER_SIZE
        if block[begin - _NUMBER_SIZE : begin] != (number & 0xFFFFFFFF).to_bytes(4, "little"):
            return None
        kind = _NUMBERED[kind]
    end = begin + length
    if end > len(block):
        what = "a record passes the end of its block, or the log's"
        raise BrokenLogError(pos, what, is_cut=end <= BLOCK_SIZE)
    if masked_crc32c(block[pos + HEADER_SIZE - 1 : end]) != crc:
        raise BrokenLogError(pos, "checksum mismatch in a record")
    is_mark = number is not None and (kind in _MARKS or kind & _IGNORABLE)
    if not (FULL <= kind <= LAST or is_mark):
        raise BrokenLogError(pos, f"a record of unknown type {kind}")
    return kind, block[begin:end], end


def read_records(
    blocks: Iterable[bytes], path: Path, *, torn_tail_ok: bool = False
) -> Iterator[bytes]:
    """Yield the records of a MANIFEST, as `read_log`.

    Raises CorruptionError, TornTailError for a record that is cut off at the end of the file unless
    `torn_tail_ok` (RocksDB would drop such a record silently).
    """
    try:
        for record in read_log(blocks):
            yield record.payload
    except BrokenLogError as e:
        if not e.is_cut:
            raise CorruptionError(f"{path}: {e} at offset {e.offset}") from None
        if torn_tail_ok:
            return
        raise TornTailError(
            f"{path}: ends in the middle of a record at offset {e.offset}: the file was cut short, "
            "or the machine lost power while it was written; --recovery point-in-time drops what "
            "is cut, as TiKV would"
        ) from None


class Beginning(Enum):
    """What a log's first bytes show."""

    EMPTY = "no record"
    WHOLE = "a whole record"
    CUT = "a record that may be cut off at the log's end"
    DAMAGED = "no record that a log can begin with"


def beginning(head: bytes) -> Beginning:
    """What a log of these bytes, or of whose first block these are, begins with.

    What was decrypted with another key may be no log at all; and of a record that is cut off, no
    checksum tells.
    """
    if not any(head[:HEADER_SIZE]):
        return Beginning.EMPTY  # or space set aside for records that were never written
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
    is_whole = masked_crc32c(head[6:size]) == int.from_bytes(head[:4], "little")
    return Beginning.WHOLE if is_whole else Beginning.DAMAGED


def write_records(records: Iterable[bytes]) -> Iterator[bytes]:
    """The records as a log of blocks, split where they pass the end of one."""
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
