"""Record a RocksDB's state at snapshot time, so that a later backup can detect changes.

    MANIFEST    lists file changes edit by edit; ingested and dropped files matter, while flushes
                and compactions only move existing records
    sequences   each write has a higher number than earlier ones, until it reaches the last level
    files       a file that already existed contains nothing new
    newest      the last write that was only in the WAL; a database reverted to an older copy has
                a different one, even if its MANIFEST and files are the same

A reopened database has a new MANIFEST without the earlier edits, so its new files must be examined
instead.
"""

from __future__ import annotations

import zlib
from array import array
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from msgspec import Struct, field, structs

from bkctl.codec.text.json_struct import Count, Written, convert

FAMILY = "write"
VALUE_FAMILY = "default"


class Move(Struct, frozen=True, array_like=True):
    """The key range of an SST file that was ingested, or deleted whole.

    Flushes and compactions do not count. `edit` is the position in the MANIFEST of the version edit
    that records the change. Both key bounds are inclusive.
    """

    edit: int
    smallest_key: bytes
    largest_key: bytes


class Edits(Struct):
    """The history of a MANIFEST's version edits, used to find what changed between two backups.

    `checksums` holds the running checksum after each edit. `moves` lists the write CF files that
    were ingested or dropped, and `values` the default CF files that were ingested.
    """

    checksums: array[int] = field(default_factory=lambda: array("I"))
    moves: list[Move] = field(default_factory=list)
    values: list[Move] = field(default_factory=list)

    def add(self, record: bytes, moved: Iterable[Span], values: Iterable[Span] = ()) -> None:
        """Append the encoded MANIFEST version edit `record` to the history of edits.

        `moved` has the key ranges of the write CF files that the edit ingests or drops, and
        `values` has the key ranges of the default CF files that it ingests.
        """
        before = self.checksums[-1] if self.checksums else 0
        self.checksums.append(zlib.crc32(record, before))
        for span in moved:
            self.moves.append(Move(len(self.checksums), *span))
        for span in values:
            self.values.append(Move(len(self.checksums), *span))


Span = tuple[bytes, bytes]
"""The smallest and largest key of some records. Unlike in a `KeyRange`, both are inclusive."""


def _sizes(values: object) -> Mapping[int, int]:
    numbers = convert(values, tuple[Count, ...])
    # A trailing file number without a size is ignored.
    return dict(zip(numbers[::2], numbers[1::2], strict=False))


if TYPE_CHECKING:
    _Sizes = Mapping[int, int]
else:

    class _Sizes(metaclass=Written):
        """File sizes by file number, stored in JSON as a flat list of numbers and sizes."""

        plain, read = Mapping, _sizes


class Newest(Struct, frozen=True):
    """A fingerprint of the last record that the write-ahead log (WAL) holds for TiKV's write CF.

    The next incremental backup uses the fingerprint to detect a store that was reverted to older
    data. `sequence` is the record's sequence number, and `key` is a checksum of the record's key.
    Both are 0 if the WAL has no record for the write CF.
    """

    sequence: Count = 0
    key: Count = 0


_MOST_LISTED = 1000


class Lineage(Struct, frozen=True):
    """The state of a RocksDB database at backup time, from which a later backup detects changes.

    - `manifest`: the name of the MANIFEST file.
    - `edits`: the number of version edits in the MANIFEST.
    - `checksum`: the running checksum of those edits.
    - `last_sequence`: the sequence number of the last write.
    - `files`: the size of each SST file of the write CF, by file number.
    - `outline`: a checksum of the MANIFEST entries of those files.
    - `newest`: the identity of the newest WAL record, or None if that was not determined.
    """

    manifest: str
    edits: Count
    checksum: Count
    last_sequence: Count
    files: _Sizes
    outline: Count = 0
    newest: Newest | None = None

    def for_report(self) -> Lineage:
        """Return the state without a long list of files, which no later run needs."""
        return self if len(self.files) <= _MOST_LISTED else structs.replace(self, files={})

    def to_json_dict(self) -> dict[str, object]:
        """Return the state as a JSON object, with `files` as a flat list of numbers and sizes."""
        files = self.for_report().files
        return {
            "manifest": self.manifest,
            "edits": self.edits,
            "checksum": self.checksum,
            "last_sequence": self.last_sequence,
            "files": [number for file in sorted(files.items()) for number in file],
            "outline": self.outline,
            **({} if self.newest is None else {"newest": structs.asdict(self.newest)}),
        }

    def moves_since(self, earlier: Lineage, edits: Edits) -> list[Span] | None:
        """Return the key ranges of the SST files ingested or deleted whole since an earlier backup.

        `earlier` is the database state saved by that backup, and `edits` is the history of the
        current MANIFEST. Return None if the history does not reach back to that backup, for example
        because RocksDB has started a new MANIFEST.
        """
        if self.manifest != earlier.manifest or not 0 < earlier.edits <= len(edits.checksums):
            return None
        if edits.checksums[earlier.edits - 1] != earlier.checksum:
            return None  # the store was reverted to an older state
        return [
            (move.smallest_key, move.largest_key)
            for move in edits.moves
            if move.edit > earlier.edits
        ]
