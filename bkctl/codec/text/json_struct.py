"""Convert between JSON and structs, validating the JSON against the struct's field types.

A field of type Hex is a hexadecimal string in JSON and ordinary bytes in memory.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection
from functools import cache
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec import Meta, structs

from bkctl.codec.stream import ByteStream, read_bytes
from bkctl.codec.text.json_text import MAX_VALUES, JsonLimitError, RawList, loads, read_members
from bkctl.errors import CorruptionError
from bkctl.user_data import private, unmarked_json

# An error message may quote the invalid value, which can be arbitrarily long.
_MAX_WHY = 200
# A document of at most this size needs little memory, whatever it contains.
_SHORT_BYTES = 64 << 10


class FieldError(ValueError):
    """An error raised when a JSON field is missing or does not have the type that a struct expects.

    It replaces msgspec's validation error, which is not a ValueError in every version.
    """


class Written(type):
    """The metaclass for struct field types that must be converted when they are read from JSON.

    An example is `Hex`, which is a string in JSON and bytes in memory. Each such type defines:

      read   a function that converts the JSON value to the in-memory value
      plain  the Python type of the in-memory value
    """

    plain: type
    read: Callable[[Any], object]

    def __instancecheck__(cls, value: object) -> bool:
        return isinstance(value, cls.plain)


Count = Annotated[int, Meta(ge=0)]
"""A non-negative integer. `json_text` never returns an integer that exceeds 64 bits."""

if TYPE_CHECKING:
    Hex = bytes
    Sentence = str
else:

    class Hex(metaclass=Written):
        """A struct field type for bytes that are written to JSON as a hexadecimal string."""

        plain, read = bytes, bytes.fromhex

    class Sentence(metaclass=Written):
        """A struct field type for a message that may quote user data. It is read as private."""

        plain, read = str, lambda text: private(convert(text, str), has_keys=True)


def decode[T](data: bytes, wanted: type[T], most: int = MAX_VALUES) -> T:
    """Parse the JSON document `data` into an object of the type `wanted`.

    Raises ValueError if the document is invalid or contains more than `most` values.
    """
    return convert(loads(data, most), wanted)


def convert[T](value: object, wanted: type[T]) -> T:
    """Convert already parsed JSON to the type `wanted`; raise FieldError if it does not match."""
    try:
        return msgspec.convert(value, wanted, dec_hook=_read)
    except msgspec.ValidationError as e:
        raise FieldError(str(e)) from None


def encode(value: object) -> bytes:
    """Serialize a struct or other value as JSON, writing bytes as hexadecimal strings.

    This module's `decode` function is the inverse. The marks of user data are not stored.
    """
    plain = msgspec.to_builtins(value, builtin_types=(bytes,))
    return json.dumps(unmarked_json(plain), default=bytes.hex).encode()


def read_struct[T](
    stream: ByteStream,
    wanted: type[T],
    source: str,
    list_bytes: int,
    needed: Collection[str] = (),
    shape: Callable[[Any], object] = lambda value: value,
    unread: bytes = b"",
) -> T:
    """Parse a JSON object from a stream into a msgspec struct, with bounded memory use.

      wanted      the struct type to return
      source      the name of the document, for error messages
      list_bytes  a size limit; a list whose JSON text is larger is left empty
      needed      the names of fields that must be present even if they have a default
      shape       a function that may convert each parsed value before its type is checked
      unread      as for `read_members`

    Raises CorruptionError if the JSON is invalid. The message names `source` and the invalid field.
    """
    size = stream.end - stream.position
    if size <= min(list_bytes, _SHORT_BYTES):
        data = stream.take(size)
        parsed = _read_in_one_pass(data, wanted, needed, shape)
        if parsed is not None:
            return parsed
        # Parse again field by field, to report which field is invalid.
        stream = ByteStream(read_bytes(data), 0, size)
    any_type: Any = wanted
    fields = _fields(any_type)
    found: dict[str, object] = {}
    name = ""
    try:
        for name, value in read_members(stream, list_bytes, unread):
            if name not in fields:
                continue
            kind = fields[name].type
            if isinstance(value, RawList):
                entries = (
                    e for some in value.batches() for e in convert([*map(shape, some)], kind)
                )
                found[fields[name].name] = (*convert([], kind), *entries)
            else:
                found[fields[name].name] = convert(shape(value), kind)
        for name in fields:
            if fields[name].name not in found and (fields[name].required or name in needed):
                raise FieldError("the field is missing from the JSON document")
    except FieldError as e:
        field_problem = re.sub(r"\$\[\d+]", "$[...]", str(e))[:_MAX_WHY]
        raise CorruptionError(f"{source}: field {name} is corrupt ({field_problem})") from None
    except ValueError as e:
        exceeded_limit = f" ({e})" if isinstance(e, JsonLimitError) else ""
        raise CorruptionError(
            f"{source}: not readable as JSON{exceeded_limit}; the report is corrupt"
        ) from None
    return wanted(**found)


def _read_in_one_pass[T](
    data: bytes, wanted: type[T], needed: Collection[str], shape: Callable[[Any], object]
) -> T | None:
    """Parse a short JSON document into the msgspec struct `wanted`; return None if it is invalid.

    This is the fast path of `read_struct`, which describes the arguments. It is five times faster
    than parsing field by field, but cannot say which field is invalid.
    """
    try:
        document = loads(data)
        if not isinstance(document, dict) or not document.keys() >= set(needed):
            return None
        shaped = {
            name: list(map(shape, value)) if isinstance(value, list) else shape(value)
            for name, value in document.items()
        }
        return convert(shaped, wanted)
    except ValueError:
        return None


@cache
def _fields(wanted: Any) -> dict[str, structs.FieldInfo]:
    return {each.encode_name: each for each in structs.fields(wanted)}


def _read(wanted: Any, value: object) -> object:
    return wanted.read(value)
