"""Parse the writes in a WAL write batch; `bkctl.store.titan.log_entries` shows the format."""

from __future__ import annotations

from collections.abc import Iterator

from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError

_HEADER_SIZE = 12
_DELETIONS, _PUT, _RANGE_DELETION, _NO_OP = (4, 8), 5, 14, 13
_DEFAULT_PUT = 1
_WITH_FAMILY = (4, 5, 6, 8, 14, 16)
_ONE_STRING, _TWO_STRINGS = (0, 3, 4, 7, 8), (1, 2, 5, 6, 14, 15, 16, 17)


def apply_batch(batch: bytes, family_id: int, records: dict[bytes, bytes]) -> None:
    """Update the mapping `records` with a WAL batch's writes to the column family `family_id`.

    The column family must not be `default`.

    Raise CorruptionError if the batch is malformed.
    """
    for tag, family, strings in _writes(batch):
        if family != family_id:
            continue
        if tag == _PUT:
            records[strings[0]] = strings[1]
        elif tag in _DELETIONS:
            records.pop(strings[0], None)
        elif tag == _RANGE_DELETION:
            for key in [key for key in records if strings[0] <= key < strings[1]]:
                del records[key]


def puts(batch: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield the column family ID, key and value of each put; raise CorruptionError if malformed."""
    for tag, family, strings in _writes(batch):
        if tag in (_DEFAULT_PUT, _PUT):
            yield family, strings[0], strings[1]


def key_writes(batch: bytes) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield the key and value of each put, and the key and None of each deletion of one key.

    Raise CorruptionError if the batch is malformed.
    """
    for tag, _, strings in _writes(batch):
        if tag in (_DEFAULT_PUT, _PUT):
            yield strings[0], strings[1]
        elif tag in _DELETIONS:
            yield strings[0], None


def _writes(batch: bytes) -> Iterator[tuple[int, int, list[bytes]]]:
    """Yield (type tag, column family ID, operands) for each write in a WAL write batch.

    The operands are one or two byte strings, such as a key and its value.
    """
    pos = _HEADER_SIZE
    while pos < len(batch):
        tag, family, pos = batch[pos], 0, pos + 1
        if tag == _NO_OP:
            continue
        if tag not in _ONE_STRING and tag not in _TWO_STRINGS:
            raise CorruptionError(f"a write batch in the WAL has a write of unknown type {tag}")
        if tag in _WITH_FAMILY:
            family, pos = decode_uvarint(batch, pos)
        strings = []
        for _ in range(1 if tag in _ONE_STRING else 2):
            length, start = decode_uvarint(batch, pos)
            pos = start + length
            strings.append(batch[start:pos])
        if pos > len(batch):
            raise CorruptionError("a write batch in the WAL ends in the middle of a write")
        yield tag, family, strings
