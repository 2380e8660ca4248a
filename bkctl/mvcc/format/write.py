"""Parses write CF records, each of which describes one version of a key.

    type (1): P put, D delete, L lock, R rollback | start_ts varint | optional fields, in order:
    v len(1) bytes   short value            R          overlapped rollback
    F u64 BE         GC fence               l u64 BE, varint   last change, versions to it
    S varint         transaction source     any other byte ends the parse (a newer TiKV's field)

Source: TiKV's txn_types `Write`; vectors in the tests.
"""

from __future__ import annotations

from msgspec import Struct

from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError
from bkctl.user_data import private

PUT, DELETE, LOCK, ROLLBACK = b"PDLR"
WRITE_TYPES = frozenset(b"PDLR")


class WriteRecord(Struct, frozen=True):
    """A parsed write record; `write_type` is one of PUT, DELETE, LOCK and ROLLBACK.

    `short_value_at` is the offset of the short value in the record, or -1 if there is none.
    """

    write_type: int
    start_ts: int
    short_value: bytes | None = None
    short_value_at: int = -1
    has_overlapped_rollback: bool = False
    gc_fence: int | None = None

    def collected_at(self, end_ts: int) -> bool:
        """Return whether a GC fence hides this version from a reader at `end_ts`."""
        return bool(self.gc_fence) and (self.gc_fence or 0) <= end_ts


def parse_write(value: bytes) -> WriteRecord:
    """Parse a write record; raise CorruptionError for an unknown type or a truncated field."""
    if not value:
        raise CorruptionError("the MVCC data is corrupt: found an empty write record")
    if value[0] not in WRITE_TYPES:
        raise CorruptionError(
            f"found a write record of unknown type {private(repr(value[:1]))} (bkctl supports P, "
            "D, L and R), so it is from a newer TiKV or is corrupt"
        )
    start_ts, pos = decode_uvarint(value, 1)
    short_value: bytes | None = None
    short_at, overlapped, gc_fence = -1, False, None
    while pos < len(value):
        flag, pos = value[pos], pos + 1
        if flag == 0x76:  # v
            length = value[pos] if pos < len(value) else 0
            short_value, short_at = _bytes(value, pos + 1, length), pos + 1
            pos = short_at + length
        elif flag == 0x52:  # R
            overlapped = True
        elif flag == 0x46:  # F
            gc_fence, pos = int.from_bytes(_bytes(value, pos, 8), "big"), pos + 8
        elif flag == 0x6C:  # l
            _bytes(value, pos, 8)
            _, pos = decode_uvarint(value, pos + 8)
        elif flag == 0x53:  # S
            _, pos = decode_uvarint(value, pos)
        else:
            break
    return WriteRecord(value[0], start_ts, short_value, short_at, overlapped, gc_fence)


def _bytes(value: bytes, pos: int, length: int) -> bytes:
    if pos + length > len(value):
        raise CorruptionError("the MVCC data is corrupt: a write record is truncated")
    return value[pos : pos + length]


def without_fence(value: bytes) -> bytes:
    """Return a write record with its GC fence set to 0, which points to no later version."""
    record = parse_write(value)
    if not record.gc_fence:
        return value
    start = max(decode_uvarint(value, 1)[1], record.short_value_at + len(record.short_value or b""))
    fence = b"F" + record.gc_fence.to_bytes(8, "big")
    return value[:start] + value[start:].replace(fence, b"F" + bytes(8), 1)
