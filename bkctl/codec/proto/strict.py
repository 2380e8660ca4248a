"""Parse protobuf messages strictly, so that corruption is an error and not a missing field.

Protobuf treats a known field with the wrong wire type as unknown and skips it, which would make a
corrupt record look like a valid one without that field.
"""

from __future__ import annotations

from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from bkctl.errors import CorruptionError

_SMALL = 64 << 10


def parse[MessageT: Message](kind: type[MessageT], data: bytes) -> MessageT:
    """Parse `data` as a protobuf message of the type `kind`.

    Unknown fields, such as those of a newer TiKV, are skipped. Raises CorruptionError if the bytes
    are not a valid message or a field has the wrong wire type.
    """
    message = kind()
    try:
        message.ParseFromString(data)
    except DecodeError:
        raise CorruptionError(
            f"the data is truncated or corrupt, and cannot be parsed as a {kind.DESCRIPTOR.name} "
            "message (protobuf)"
        ) from None
    if len(data) <= _SMALL:
        # Most messages have no unknown fields, which this proves at a fraction of the cost.
        size = message.ByteSize()
        message.DiscardUnknownFields()
        if message.ByteSize() == size:
            return message
        message.ParseFromString(data)
    _check_fields(message)
    return message


def has_unknown_fields(message: Message) -> bool:
    """Return whether a protobuf message has top-level fields that its type does not define."""
    return bool(len(UnknownFieldSet(message)))


def _check_fields(message: Message) -> None:
    """Raise CorruptionError if a field of a parsed protobuf message had the wrong wire type.

    The parser silently skips such fields. Nested messages are checked too.
    """
    fields: Any = message.DESCRIPTOR.fields_by_number
    unknown: Any = UnknownFieldSet(message)
    for skipped in unknown:
        known: FieldDescriptor | None = fields.get(skipped.field_number)
        if known is not None:
            is_number = known.cpp_type not in (
                FieldDescriptor.CPPTYPE_STRING,
                FieldDescriptor.CPPTYPE_MESSAGE,
            )
            mismatch = "is not a number" if is_number else "is a number"
            message_type, field_name = message.DESCRIPTOR.name.lower(), known.name
            raise CorruptionError(
                "the data is corrupt: a protobuf field has the wrong type: "
                f"{message_type} {field_name} {mismatch}"
            )
    for field, value in message.ListFields():
        if field.message_type is None or field.message_type.GetOptions().map_entry:
            continue
        for inner in value if field.is_repeated else (value,):
            _check_fields(inner)
