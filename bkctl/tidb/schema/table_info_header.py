"""Decodes only the IDs and names in a TableInfo, thirty times faster than decoding all of it."""

from __future__ import annotations

import re

import msgspec
from msgspec import Struct, field

from bkctl.errors import CorruptionError
from bkctl.user_data import private

PUBLIC = 5
"""The schema state of an object that is not being added or dropped."""
CONDITION, CONDITION_IN_8_5 = "condition_expr_string", "partial_condition_expr_string"
"""The JSON field with the condition of a partial index, which TiDB 8.5 names differently."""
MODE_FIELD = b'"mode"'
"""Text without which a table's JSON definition has the normal mode."""
_LOADERS = {1: "IMPORT INTO", 2: "br restore"}


class Name(Struct, frozen=True):
    """An identifier in its original spelling; TiDB compares identifiers case-insensitively."""

    text: str = field(name="O")

    @property
    def folded(self) -> str:
        """The name in lower case, for comparisons."""
        return self.text.lower()


class _Definition(Struct, frozen=True):
    id: int
    name: Name


class PartitionsHead(Struct, frozen=True):
    """The IDs and names of a table's partitions, and of those that DDL is still adding."""

    enable: bool = False
    definitions: list[_Definition] | None = None
    adding_definitions: list[_Definition] | None = None


class IndexHead(Struct, frozen=True):
    """The ID, name and schema state of an index."""

    id: int
    name: Name = field(name="idx_name")
    state: int = 0


class Named(Struct, frozen=True):
    """The ID and name of an index or a partition."""

    id: int
    name: str


class TableHead(Struct, frozen=True):
    """The IDs and names of a table and of its partitions and indexes."""

    id: int
    name: Name
    partition: PartitionsHead | None = None
    index_info: list[IndexHead] | None = None

    @property
    def partitions(self) -> tuple[Named, ...]:
        """The table's partitions; empty if the table is not partitioned."""
        partition = self.partition
        if partition is None or not partition.enable:
            return ()
        return tuple(Named(each.id, each.name.text) for each in partition.definitions or ())

    @property
    def indexes(self) -> tuple[Named, ...]:
        """The IDs and names of the table's indexes, except those being added or dropped."""
        return tuple(
            Named(each.id, each.name.text) for each in self.index_info or () if each.state == PUBLIC
        )


class _NameOnly(Struct, frozen=True):
    name: Name


_DECODER = msgspec.json.Decoder(TableHead)

_BEGINNING = re.compile(rb'\{"id": ?(\d{1,19}), ?"name": ?\{"O": ?"([^"\\]*)"')


def peek_name(data: bytes) -> Named | None:
    """Return the ID and name with which TiDB begins a TableInfo, without reading the rest.

    Return None if the JSON begins in another way, or if the name has an escape sequence.
    """
    found = _BEGINNING.match(data)
    try:
        return None if found is None else Named(int(found[1]), found[2].decode())
    except UnicodeDecodeError:
        return None


def read_name(data: bytes) -> str | None:
    """Extract only the name from a table's JSON definition, whose other fields may be invalid.

    Return None if the name cannot be read either.
    """
    try:
        return msgspec.json.decode(data, type=_NameOnly).name.text
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError):
        return None


def read_head(data: bytes, meta_entry_name: bytes) -> TableHead:
    """Decode only the IDs and names of a table, its partitions and its indexes from TableInfo JSON.

    Raise CorruptionError if the JSON is invalid. `meta_entry_name` names the meta entry in that
    error.
    """
    try:
        head = _DECODER.decode(data)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as e:
        raise CorruptionError(
            f"schema {private(ascii(meta_entry_name))}: the definition is not a valid TableInfo "
            f"({e}); it is corrupt or was written by a newer TiDB"
        ) from None
    if not 0 < head.id < 1 << 63:
        raise CorruptionError(
            f"schema {private(ascii(meta_entry_name))}: TiDB's metadata is corrupt: "
            "the definition has no valid ID"
        )
    return head


class _Mode(Struct, frozen=True):
    mode: int = 0
    view: object = None
    sequence: object = None


def read_loader(data: bytes) -> str:
    """Return what is still loading the table with this JSON definition, or "" if nothing is.

    TiDB refuses all statements on a table until its loader sets the mode back. Up to TiDB 8.5,
    only br sets a mode; see `import_jobs` for IMPORT INTO.
    """
    try:
        found = msgspec.json.decode(data, type=_Mode) if MODE_FIELD in data else _Mode()
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError):
        return ""  # Whatever reads the whole definition reports it.
    return "" if found.view or found.sequence else _LOADERS.get(found.mode, "")
