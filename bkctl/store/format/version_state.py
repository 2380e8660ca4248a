"""What a database was when it was pinned, so that another look can tell what has come in since.

    MANIFEST    what changed the files, edit by edit: files that came from outside, or went without
                others in their place, count; flushes and compactions move what was written
    sequences   every write has a greater number than those before it, until it is at the bottom
    files       one that was there already has nothing new
    newest      the last write that was in the logs only: a database that was put back to an older
                copy has another in its place, and may have the same MANIFEST and files for all that

A database that was opened anew has a new MANIFEST, which tells of no edits before: then its new
files have to be looked at.
"""

from __future__ import annotations

import zlib
from array import array
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from msgspec import Struct, field, structs

from bkctl.codec.json_struct import Count, Written, convert

FAMILY = "write"


class Move(Struct, frozen=True):
    """A file of `write` that came or went by itself, by the number of the edit; keys inclusive."""

    edit: int
    smallest_key: bytes
    largest_key: bytes


class Edits(Struct):
    """What a MANIFEST says of how it came about: a checksum behind each edit, and the moves."""

    checksums: array[int] = field(default_factory=lambda: array("I"))
    moves: list[Move] = field(default_factory=list)

    def add(self, record: bytes, came: Iterable[Span], went: Iterable[Span]) -> None:
        """Count one edit; `came` and `went` are files that did so by themselves."""
        before = self.checksums[-1] if self.checksums else 0
        self.checksums.append(zlib.crc32(record, before))
        self.moves += (Move(len(self.checksums), *span) for span in (*came, *went))


Span = tuple[bytes, bytes]


def _sizes(values: object) -> Mapping[int, int]:
    numbers = convert(values, tuple[Count, ...])
    # An odd file has no size, and so is none.
    return dict(zip(numbers[::2], numbers[1::2], strict=False))


if TYPE_CHECKING:
    _Sizes = Mapping[int, int]
else:

    class _Sizes(metaclass=Written):
        """Sizes by numbers; JSON has both in turn."""

        plain, read = Mapping, _sizes


class Newest(Struct, frozen=True):
    """The newest record of `write` in a store's logs, by a checksum of its key; 0 for none."""

    sequence: Count = 0
    key: Count = 0


class Lineage(Struct, frozen=True):
    """A database at one moment; `files` are the sizes of the SST files of `write`, by number.

    `outline` is a checksum of what the MANIFEST says of those. `newest` is None where that was not
    found out.
    """

    manifest: str
    edits: Count
    checksum: Count
    last_sequence: Count
    files: _Sizes
    outline: Count = 0
    newest: Newest | None = None

    def to_json_dict(self) -> dict[str, object]:
        """Give it as a JSON object; files as numbers and sizes in turn."""
        return {
            "manifest": self.manifest,
            "edits": self.edits,
            "checksum": self.checksum,
            "last_sequence": self.last_sequence,
            "files": [number for file in sorted(self.files.items()) for number in file],
            "outline": self.outline,
            **({} if self.newest is None else {"newest": structs.asdict(self.newest)}),
        }

    def moves_since(self, then: Lineage, edits: Edits) -> list[Span] | None:
        """What came or went by itself since `then`; None where the MANIFEST does not go back.

        `edits` are this one's.
        """
        if self.manifest != then.manifest or not 0 < then.edits <= len(edits.checksums):
            return None
        if edits.checksums[then.edits - 1] != then.checksum:
            return None  # the store was put back to an older state
        return [
            (move.smallest_key, move.largest_key) for move in edits.moves if move.edit > then.edits
        ]
