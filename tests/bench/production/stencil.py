"""Build byte strings once, and render them many times with other numbers in their fields.

Encoding gigabytes of small records one by one would take hours. A stencil holds the encoded
records, and the position of each number that changes. Each such field has a fixed width, and its
value is one of the caller's counters plus an offset.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from enum import Enum
from itertools import pairwise

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import I64, U8, U64
from bkctl.codec.varint import encode_uvarint

INDEXES = range(1 << 21, 1 << 28)
"""The numbers whose varint has four bytes."""


class FieldEncoding(Enum):
    """How a number is encoded in a byte template; a varint must fill its fixed width exactly."""

    INDEX = "varint of 4 bytes"
    TSO = "varint of 9 bytes"
    LITTLE = "8 bytes, little-endian"
    BIG = "8 bytes, big-endian"
    DESCENDING = "8 bytes, big-endian and inverted"


class StencilField(Struct, frozen=True, gc=False):
    """A placeholder in a byte template, for a number that is a counter's value plus an offset."""

    form: FieldEncoding
    counter: int
    offset: int

    def __len__(self) -> int:
        return 4 if self.form is FieldEncoding.INDEX else 9 if self.form is FieldEncoding.TSO else 8


Parts = list[bytes | StencilField]
"""The pieces of one byte string."""


def size_of(parts: Parts) -> int:
    """Return the total length in bytes of `parts`, which are bytes and number placeholders."""
    return sum(map(len, parts))


def sized(parts: Parts, tag: bytes = b"") -> Parts:
    """Return `parts` after a tag and their length, as protobuf and RocksDB store a string."""
    return [tag + encode_uvarint(size_of(parts)), *parts]


class Stencil:
    """A template for a sequence of byte strings, with fixed-width placeholders for numbers.

    No string can be added after the first call of `render`.
    """

    def __init__(self) -> None:
        self._data = bytearray()
        self._bounds = [0]
        # The position, counter and offset of each field.
        self._fields = {form: array("q") for form in FieldEncoding}

    @property
    def size(self) -> int:
        """The total length of the template's byte strings."""
        return len(self._data)

    def add(self, parts: Parts) -> None:
        """Append a byte string to the template; `parts` are its bytes and number placeholders."""
        data = self._data
        for part in parts:
            if isinstance(part, bytes):
                data += part
            else:
                self._fields[part.form].extend((len(data), part.counter, part.offset))
                data += bytes(len(part))
        self._bounds.append(len(data))

    def render(self, counters: I64) -> Sequence[bytes]:
        """Return the template's byte strings, with the placeholders filled in from `counters`."""
        for form, fields in self._fields.items():
            if fields:
                at, counter, offset = np.frombuffer(fields, np.int64).reshape(-1, 3).T
                encoded = _encoded(form, (counters[counter] + offset).view(np.uint64))
                width = encoded.shape[1]
                shape, kind = len(self._data) - width + 1, f"V{width}"
                windows = np.ndarray(shape, kind, self._data, strides=(1,))
                windows[at] = encoded.view(kind).ravel()
        data = bytes(self._data)
        return [data[start:end] for start, end in pairwise(self._bounds)]


def _encoded(form: FieldEncoding, numbers: U64) -> U8:
    """Return a matrix with the bytes of each number in a row."""
    if form in (FieldEncoding.INDEX, FieldEncoding.TSO):
        digits = np.empty((len(numbers), len(StencilField(form, 0, 0))), np.uint8)
        for place, column in enumerate(digits.T):
            column[:] = (numbers >> np.uint64(7 * place)).astype(np.uint8) | 0x80
        digits[:, -1] &= 0x7F
        return digits
    words = ~numbers if form is FieldEncoding.DESCENDING else numbers
    return (
        words.astype("<u8" if form is FieldEncoding.LITTLE else ">u8").view(np.uint8).reshape(-1, 8)
    )
