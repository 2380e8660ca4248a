"""JSON as structs: the fields of a struct say what its JSON has to hold.

A field that is a Hex has its bytes in hexadecimal, and they are bytes like any others in memory.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection
from functools import cache
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import msgspec
from msgspec import Meta, structs

from bkctl.codec.json_text import MAX_VALUES, RawList, TooMuchError, loads, read_members
from bkctl.codec.stream import ByteStream, read_bytes
from bkctl.errors import CorruptionError

_T = TypeVar("_T")
# What is wrong may be told with the value, however long that is.
_MAX_WHY = 200
# A document of so few bytes takes little memory, whatever it holds.
_SHORT_BYTES = 64 << 10


class FieldError(ValueError):
    """A field that is not what its struct says; msgspec's own was no ValueError in all versions."""


class Written(type):
    """Makes a type of values that JSON has in another form.

    Its `read` makes one of what JSON has, and its `plain` is the type that they have in memory.
    """

    plain: type
    read: Callable[[Any], object]

    def __instancecheck__(cls, value: object) -> bool:
        return isinstance(value, cls.plain)


Count = Annotated[int, Meta(ge=0)]
"""A whole number from 0 on; `json_text` gives none that does not fit 64 bits."""

if TYPE_CHECKING:
    Hex = bytes
else:

    class Hex(metaclass=Written):
        """Bytes in hexadecimal."""

        plain, read = bytes, bytes.fromhex


def decode(data: bytes, wanted: type[_T], most: int = MAX_VALUES) -> _T:
    """Read a document of at most `most` values; raises ValueError for what is not as `wanted`."""
    return convert(loads(data, most), wanted)


def convert(value: object, wanted: type[_T]) -> _T:
    """Make a struct of what was read as JSON already; raises FieldError."""
    try:
        return msgspec.convert(value, wanted, dec_hook=_read)
    except msgspec.ValidationError as e:
        raise FieldError(str(e)) from None


def encode(value: object) -> bytes:
    """Give the document; `decode` reads it."""
    plain = msgspec.to_builtins(value, builtin_types=(bytes,))
    return json.dumps(plain, default=bytes.hex).encode()


def read_struct(
    stream: ByteStream,
    wanted: type[_T],
    source: str,
    list_bytes: int,
    needed: Collection[str] = (),
    shape: Callable[[Any], object] = lambda value: value,
) -> _T:
    """Read an object that comes in pieces; lists of more than `list_bytes` are left empty.

    CorruptionError names `source`, and the field that is not as `wanted`. Those `needed` must be
    there, whatever they are by default. `shape` gives a value the form that its struct has.
    """
    size = stream.end - stream.position
    if size <= min(list_bytes, _SHORT_BYTES):
        data = stream.take(size)
        whole = _read_at_once(data, wanted, needed, shape)
        if whole is not None:
            return whole
        # What is wrong is told field by field.
        stream = ByteStream(read_bytes(data), 0, size)
    any_type: Any = wanted
    fields = _fields(any_type)
    found: dict[str, object] = {}
    name = ""
    try:
        for name, value in read_members(stream, list_bytes):
            if name not in fields:
                continue
            kind = fields[name].type
            if isinstance(value, RawList):
                # One entry at a time takes memory.
                entries = (convert([shape(each)], kind)[0] for each in value.values())
                found[fields[name].name] = (*convert([], kind), *entries)
            else:
                found[fields[name].name] = convert(shape(value), kind)
        for name in fields:
            if fields[name].name not in found and (fields[name].required or name in needed):
                raise FieldError("it is missing")
    except FieldError as e:
        why = str(e).replace("$[0]", "$[...]")[:_MAX_WHY]
        raise CorruptionError(f"{source}: field {name} is damaged ({why})") from None
    except ValueError as e:
        why = f" ({e})" if isinstance(e, TooMuchError) else ""
        raise CorruptionError(f"{source}: no readable JSON{why}; the report is damaged") from None
    return wanted(**found)


def _read_at_once(
    data: bytes, wanted: type[_T], needed: Collection[str], shape: Callable[[Any], object]
) -> _T | None:
    """Read a short document whole, in a fifth of the time; None where anything is wrong."""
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
