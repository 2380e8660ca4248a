"""Parse titandb's MANIFEST, which lists a store's blob files.

The file is a log (`bkctl.codec.log`) whose records are version edits, sequences of (varint tag,
fields):

     1 next file number           10 column family id of the edit's files
    11 added file: number, size
    13 added file: number, size, entries, level, smallest str, largest str
    14 added file: number, size, entries, level, block size, smallest str, largest str
    12 deleted file: number

Numbers are varints, a str is a varint length followed by its bytes, and keys are user keys. A file
is live if any edit added it and none deleted it. File numbers are never reused. Sources: Titan's
src/version_edit.cc, src/blob_format.cc and src/edit_collector.h.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from msgspec import Struct, field

from bkctl.codec.log import read_records
from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError, SourceError

FOLDER = "titandb"
"""The subdirectory of the database directory in which Titan keeps its files."""

_NEXT_FILE, _FAMILY, _ADDED, _DELETED, _ADDED_V2, _ADDED_V3 = 1, 10, 11, 12, 13, 14
# How many numbers each kind of added file has before its keys.
_NUMBERS = {_ADDED: 2, _ADDED_V2: 4, _ADDED_V3: 5}


class BlobFileMeta(Struct, frozen=True):
    """The entry of one blob file in Titan's MANIFEST.

    `size` is in bytes. `smallest_key` and `largest_key` are user keys, and are empty if unknown.
    """

    number: int
    size: int
    family_id: int
    smallest_key: bytes = b""
    largest_key: bytes = b""

    @property
    def name(self) -> str:
        """The file's name in the titandb directory."""
        return blob_name(self.number)


def blob_name(number: int) -> str:
    """Return the file name of the blob file with this number."""
    return f"{number:06}.blob"


def read_titan_manifest(
    blocks: Iterable[bytes], path: Path, *, torn_tail_ok: bool = False
) -> tuple[BlobFileMeta, ...]:
    """Return the live blob files in titandb's MANIFEST, given as log `blocks`, sorted by number.

    `path` is shown in errors. Raise CorruptionError for a corrupt or invalid record. Raise
    TornTailError for a truncated final record, unless `torn_tail_ok` is set. Raise SourceError for
    a record that has a valid checksum but an unsupported tag.
    """
    edits = BlobFileSet()
    for record in read_records(blocks, path, torn_tail_ok=torn_tail_ok):
        try:
            edits.apply(record)
        except (CorruptionError, SourceError) as e:
            raise type(e)(f"{path}: {e}") from None
    return edits.files(path)


class BlobFileSet(Struct):
    """Accumulates the blob files that the version edits of Titan's MANIFEST add and delete."""

    added: dict[int, BlobFileMeta] = field(default_factory=dict)
    deleted: set[int] = field(default_factory=set)
    next_file: int | None = None
    changed: set[int] = field(default_factory=set)

    def apply(self, record: bytes) -> None:
        """Apply the next record of the MANIFEST; raise the errors of `read_titan_manifest`."""
        pos, family_id = 0, 0
        added: list[tuple[int, int, bytes, bytes]] = []
        while pos < len(record):
            tag, pos = decode_uvarint(record, pos)
            if tag in _NUMBERS:
                file, pos = _added_file(record, tag, pos)
                added.append(file)
                continue
            if tag not in (_NEXT_FILE, _FAMILY, _DELETED):
                raise SourceError(
                    f"unsupported version edit with tag {tag} in Titan's MANIFEST (bkctl reads "
                    "tags 1 and 10 to 14); use a newer bkctl"
                )
            number, pos = decode_uvarint(record, pos)
            if tag == _NEXT_FILE:
                if number < (self.next_file or 0):
                    raise CorruptionError(
                        "Titan's MANIFEST is corrupt: the next file number decreases from "
                        f"{self.next_file} to {number}"
                    )
                self.next_file = number
            elif tag == _FAMILY:
                family_id = number
            else:
                self.deleted.add(number)
                self.changed.add(number)
        for number, size, smallest, largest in added:
            # If a number is added twice, the first entry wins.
            meta = BlobFileMeta(number, size, family_id, smallest, largest)
            self.added.setdefault(number, meta)
            self.changed.add(number)

    def take_changes(self) -> dict[int, BlobFileMeta | None]:
        """Return the blob files added or deleted since the last call, with None if deleted."""
        changed, self.changed = sorted(self.changed), set()
        return {n: None if n in self.deleted else self.added[n] for n in changed}

    def files(self, path: Path) -> tuple[BlobFileMeta, ...]:
        """Return the live files by number; raise CorruptionError, naming the MANIFEST `path`."""
        if self.next_file is None:
            raise CorruptionError(
                f"{path}: Titan's MANIFEST is corrupt: no version edit records the next file number"
            )
        unknown = self.deleted - self.added.keys()
        if unknown:
            raise CorruptionError(
                f"{path}: Titan's MANIFEST is corrupt: blob file {min(unknown)} is deleted, but "
                "was never added"
            )
        live = self.added.keys() - self.deleted
        return tuple(self.added[number] for number in sorted(live))


def _added_file(record: bytes, tag: int, pos: int) -> tuple[tuple[int, int, bytes, bytes], int]:
    numbers = []
    for _ in range(_NUMBERS[tag]):
        number, pos = decode_uvarint(record, pos)
        numbers.append(number)
    keys = [b"", b""]
    if tag != _ADDED:
        for i in range(2):
            length, pos = decode_uvarint(record, pos)
            if pos + length > len(record):
                raise CorruptionError(
                    "the file is corrupt: a version edit in Titan's MANIFEST is truncated"
                )
            keys[i], pos = record[pos : pos + length], pos + length
    return (numbers[0], numbers[1], keys[0], keys[1]), pos
