"""What names need of a TableInfo: to read all of it takes thirty times as long."""

from __future__ import annotations

import msgspec
from msgspec import Struct, field

from bkctl.errors import CorruptionError

PUBLIC = 5
"""The state of what is complete."""


class _Name(Struct, frozen=True):
    text: str = field(name="O")


class _Definition(Struct, frozen=True):
    id: int
    name: _Name


class _Partition(Struct, frozen=True):
    enable: bool = False
    definitions: list[_Definition] | None = None


class _Index(Struct, frozen=True):
    id: int
    name: _Name = field(name="idx_name")
    state: int = 0


class Named(Struct, frozen=True):
    """The id and the name of an index, or of a partition."""

    id: int
    name: str


class TableHead(Struct, frozen=True):
    """The beginning of a TableInfo."""

    id: int
    name: _Name
    partition: _Partition | None = None
    index_info: list[_Index] | None = None

    @property
    def partitions(self) -> tuple[Named, ...]:
        """Those that have the rows; none where the table itself has them."""
        partition = self.partition
        if partition is None or not partition.enable:
            return ()
        return tuple(Named(each.id, each.name.text) for each in partition.definitions or ())

    @property
    def indexes(self) -> tuple[Named, ...]:
        """The complete ones."""
        return tuple(
            Named(each.id, each.name.text) for each in self.index_info or () if each.state == PUBLIC
        )


class _NameOnly(Struct, frozen=True):
    name: _Name


_DECODER = msgspec.json.Decoder(TableHead)


def read_name(data: bytes) -> str | None:
    """Return the name in a TableInfo that may otherwise be unreadable, or None if it has none."""
    try:
        return msgspec.json.decode(data, type=_NameOnly).name.text
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError):
        return None


def read_head(data: bytes, field: bytes) -> TableHead:
    """Read a TableInfo; `field` names it in the CorruptionError for what is none."""
    try:
        head = _DECODER.decode(data)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as e:
        raise CorruptionError(f"schema {field!a}: is no TableInfo ({e})") from None
    if not 0 < head.id < 1 << 63:
        raise CorruptionError(f"schema {field!a}: has no id")
    return head
