"""Protobuf messages of a description, taken field by field; errors say where they are."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeVar

from google.protobuf.message import DecodeError, Message

from bkctl.codec.proto import wire
from bkctl.codec.stream import ByteStream
from bkctl.errors import CorruptionError

_MAX_ENTRY_BYTES = 1 << 20

_Message = TypeVar("_Message", bound=Message)


def fields_of(stream: ByteStream, end: int, where: str) -> Iterator[wire.Field]:
    """The fields of a message up to the offset `end`, as `wire.fields` gives them."""
    walk = wire.fields(stream, end)
    while True:
        try:
            field = next(walk, None)
        except CorruptionError:
            raise _unreadable(where, end) from None
        if field is None:
            return
        yield field


def take_entry(kind: type[_Message], stream: ByteStream, field: wire.Field, where: str) -> _Message:
    """A message that is a field of another one, and small."""
    if field.size > _MAX_ENTRY_BYTES:
        raise CorruptionError(f"{where}: an entry of {field.size} bytes, longer than any is")
    return parsed(kind, stream.take(field.size), where)


def parsed(kind: type[_Message], data: bytes, where: str) -> _Message:
    """Read a message whole."""
    message = kind()
    try:
        message.ParseFromString(data)
    except DecodeError:
        raise _unreadable(where, len(data)) from None
    return message


def _unreadable(where: str, size: int) -> CorruptionError:
    return CorruptionError(
        f"{where}: no readable protobuf ({size} bytes); it is damaged, cut or encrypted"
    )
