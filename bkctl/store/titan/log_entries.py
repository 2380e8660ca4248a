"""Rewrite Titan's blob indexes in WAL records so that standard RocksDB flushes them unchanged.

When Titan moves a value to another blob file, it writes the key's new blob index as a separate
write. In a WAL write batch (`bkctl.store.format.wal_reader`), that is an ordinary entry:

    | tag (1) | [family varint: tags marked *] | varint length, key | [varint length, value] |
    0, 4* deletion       1, 5* value         2, 6* merge           7, 8* single deletion
    3 log data (a key alone)   13 no-op (nothing)   15, 14* range deletion (two keys)
    17, 16* blob index

Standard RocksDB uses these tags for its own blob files, parses each index when it writes an SST
file, and rejects Titan's as corrupt. Its own indexes also start with a type: 1 points to a file,
and 0 holds the value inline after a varint. RocksDB copies type 0 unchanged, so this module sets
the type to 0, and bkctl's blob index parser treats 0 as 1. Sources: RocksDB's db/write_batch.cc,
db/version_edit.cc, db/blob/blob_index.h.
"""

from __future__ import annotations

from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError

IN_LOGS, IN_FILES = 0, 1
"""The blob index types: the one that this module sets, and Titan's original."""

_HEADER_SIZE = 12
# By tag: whether the entry has a column family ID, and its number of strings.
_SHAPES = {
    0: (False, 1),
    1: (False, 2),
    2: (False, 2),
    3: (False, 1),
    4: (True, 1),
    5: (True, 2),
    6: (True, 2),
    7: (False, 1),
    8: (True, 1),
    13: (False, 0),
    14: (True, 2),
    15: (False, 2),
    16: (True, 2),
    17: (False, 2),
}
_BLOB_INDEXES = 16, 17


def with_marked_indexes(batch: bytes) -> bytes | None:
    """Return a copy of a Titan WAL write batch, changed so that standard RocksDB can replay it.

    Titan writes blob indexes (references to values in blob files), which standard RocksDB accepts
    only if their first byte is 0. The copy has that byte set to 0 in every blob index.

    Return None if the batch has no blob index and so needs no change. Raise CorruptionError for a
    blob index of unknown type. Malformed entries are left for RocksDB to report.
    """
    if not any(tag in batch for tag in _BLOB_INDEXES):
        return None
    places = _places(batch)
    if not places:
        return None
    marked = bytearray(batch)
    for place in places:
        if marked[place] != IN_FILES:
            raise CorruptionError(
                "the WAL file is corrupt or from a newer Titan: a blob index in the write-ahead "
                f"log has the unknown type {marked[place]}"
            )
        marked[place] = IN_LOGS
    return bytes(marked)


def _places(batch: bytes) -> list[int]:
    """Return the offsets at which the blob index values in a write batch start."""
    places: list[int] = []
    pos, end = _HEADER_SIZE, len(batch)
    try:
        while pos < end:
            tag = batch[pos]
            has_family, strings = _SHAPES[tag]
            pos += 1
            if has_family:
                _, pos = decode_uvarint(batch, pos)
            start = pos
            for _ in range(strings):
                length, start = decode_uvarint(batch, pos)
                pos = start + length
            if tag in _BLOB_INDEXES and start < pos <= end:
                places.append(start)
    except (KeyError, CorruptionError):
        return places
    return places
