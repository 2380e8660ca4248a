"""Parse protobuf messages of backup metadata field by field, with the location in errors."""

from __future__ import annotations

from collections.abc import Iterator

from google.protobuf.message import DecodeError, Message

from bkctl.codec.proto import wire
from bkctl.codec.stream import ByteStream
from bkctl.errors import CorruptionError

_MAX_ENTRY_BYTES = 1 << 20


def iter_fields(stream: ByteStream, end: int, where: str) -> Iterator[wire.Field]:
    """Yield the fields of a protobuf message in `stream`, which ends at the offset `end`.

    Raise CorruptionError if the message is invalid.
    """
    walk = wire.fields(stream, end)
    while True:
        try:
            field = next(walk, None)
        except CorruptionError:
            raise _unreadable(where, end) from None
        if field is None:
            return
        yield field


def take_entry[MessageT: Message](
    kind: type[MessageT], stream: ByteStream, field: wire.Field, where: str
) -> MessageT:
    """Read a nested protobuf message from `field` and parse it as type `kind`.

    Raise CorruptionError if the message is invalid or larger than 1 MiB.
    """
    if field.size > _MAX_ENTRY_BYTES:
        raise CorruptionError(
            f"{where}: the file is corrupt: a metadata entry has {field.size} bytes, more than "
            f"the limit of {_MAX_ENTRY_BYTES}"
        )
    return parsed(kind, stream.take(field.size), where)


def parsed[MessageT: Message](kind: type[MessageT], data: bytes, where: str) -> MessageT:
    """Parse `data` as a message of type `kind`; raise CorruptionError if it is invalid."""
    message = kind()
    try:
        message.ParseFromString(data)
    except DecodeError:
        raise _unreadable(where, len(data)) from None
    return message


def _unreadable(where: str, size: int) -> CorruptionError:
    return CorruptionError(
        f"{where}: not a valid protobuf message ({size} bytes); the file is corrupt, truncated or "
        "encrypted"
    )
