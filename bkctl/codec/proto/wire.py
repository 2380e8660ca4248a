"""Iterate over the fields of a protobuf message that may be too large for memory.

    message    field ...
    field      varint: number << 3 | kind, then
    kind 0     varint
    kind 1     8 bytes
    kind 2     varint length, then that many bytes: bytes, a string or a nested message
    kind 5     4 bytes

`kind` is the wire type. Groups (kinds 3 and 4) do not occur in these messages, and are rejected.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from bkctl.codec.stream import ByteStream
from bkctl.codec.varint import encode_uvarint
from bkctl.errors import CorruptionError

_VARINT, _EIGHT_BYTES, _BYTES, _FOUR_BYTES = 0, 1, 2, 5
_MAX_NUMBER = (1 << 29) - 1


class Field(Struct, frozen=True):
    """One field of a protobuf message that is being read from a stream.

    key          the field's tag, which combines its number and wire type
    is_bytes     whether the field is length-delimited, such as a string or nested message
    value        the encoded content of a field that is not length-delimited
    start, size  the stream offset and length of a length-delimited field's content, which has
                 not been read yet
    """

    key: int
    is_bytes: bool
    value: bytes = b""
    start: int = 0
    size: int = 0

    @property
    def number(self) -> int:
        """The protobuf field number, such as 3 for `bytes key = 3`."""
        return self.key >> 3

    @property
    def encoded(self) -> bytes:
        """The field's bytes in protobuf wire format.

        For a length-delimited field, only the tag and the length are included.
        """
        key = encode_uvarint(self.key)
        return key + (encode_uvarint(self.size) if self.is_bytes else self.value)


def fields(stream: ByteStream, end: int) -> Iterator[Field]:
    """Read a protobuf message from the stream, and yield its fields one at a time.

    The message ends at offset `end`. The caller may read a length-delimited field's content from
    the stream. Unread content is skipped. Raises CorruptionError if the bytes are not a valid
    message.
    """
    while stream.position < end:
        key = stream.varint()
        number, kind = key >> 3, key & 7
        if not 1 <= number <= _MAX_NUMBER:
            raise CorruptionError(
                f"the metadata is corrupt: invalid protobuf field number {number}"
            )
        if kind == _BYTES:
            size = stream.varint()
            start = stream.position
            if start + size > end:
                raise CorruptionError(
                    "the metadata is corrupt: a protobuf field runs past the end of its message"
                )
            yield Field(key, True, b"", start, size)
            if (left := start + size - stream.position) > 0:
                stream.skip(left)
        elif kind == _VARINT:
            yield Field(key, False, encode_uvarint(stream.varint()))
        elif kind in (_EIGHT_BYTES, _FOUR_BYTES):
            yield Field(key, False, stream.take(8 if kind == _EIGHT_BYTES else 4))
        else:
            raise CorruptionError(f"the metadata is corrupt: unsupported protobuf wire type {kind}")
    if stream.position > end:
        raise CorruptionError(
            "the metadata is corrupt: a protobuf field runs past the end of its message"
        )
