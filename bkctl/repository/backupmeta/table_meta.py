"""What a backup says of TiDB's tables, so that `br restore full`, `db` and `table` take it.

    backupmeta, version 1
      files            files of tables: of one part of one table each
      schemas          databases and tables: Schema messages
      file_index       the same in objects of their own, where there is much of it:
      schema_index       backupmeta.{datafile,schema}.<number>, each a MetaFile
      raw_range_index  files of all other keys, which br does not read (MetaFile.data_files)

br ends at a file whose keys are of no table, and reads raw_range_index for none of these commands;
bkctl reads files wherever they are. Source: MetaReader in TiDB's br/pkg/metautil/metafile.go.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable

from msgspec import Struct

from bkctl.codec.proto import backup_pb2

MAX_INLINE_BYTES = 8 << 20
"""So much of a kind is in backupmeta; of more, all is in objects of about that size."""

MAX_SECRET_BYTES = 256 << 20
"""So much of a kind is in backupmeta where files are encrypted."""

FILES, SCHEMAS = "datafile", "schema"


class IndexObject(Struct, frozen=True):
    """An object beside backupmeta that has a part of the description; `size` is in bytes.

    If br encrypted it, it has a `cipher_iv`, and `sha256` is that of its plaintext.
    """

    name: str
    sha256: bytes
    size: int
    cipher_iv: bytes = b""


class TableNotes(Struct, frozen=True):
    """What a backup says of tables.

    `schemas` are Schema messages, encoded; those of `schema_objects` are not here, and of very many
    there are only the first. `beside` names the files that br must not see. `file_objects` and
    `beside_objects` have the files, if there are any, `ddl_objects` the DDL jobs of br's
    incremental archives. `policies` are PolicyInfos, JSON; `new_collations` is True or False, as
    mysql.tidb has it.
    """

    schemas: tuple[bytes, ...] = ()
    schema_objects: tuple[IndexObject, ...] = ()
    beside: frozenset[str] = frozenset()
    file_objects: tuple[IndexObject, ...] = ()
    beside_objects: tuple[IndexObject, ...] = ()
    ddl_objects: tuple[IndexObject, ...] = ()
    policies: tuple[bytes, ...] = ()
    new_collations: str = ""

    @property
    def unopened(self) -> tuple[IndexObject, ...]:
        """The objects that are not read with the rest."""
        return (*self.schema_objects, *self.ddl_objects)


Write = Callable[[str, bytes], None]
"""Writes an object beside backupmeta, by its name."""


class MetaWriter:
    """Puts parts of a description into objects, once they are too large for backupmeta."""

    def __init__(self, write: Write, limit: int = MAX_INLINE_BYTES) -> None:
        self._write, self._limit = write, limit
        self.names: list[str] = []

    def open(self, kind: str) -> MetaEntries:
        """Begin with one kind; kinds follow each other."""
        return MetaEntries(self, kind)

    def put(self, kind: str, node: backup_pb2.MetaFile) -> IndexObject:
        """Write a node of an index; numbers go on over all kinds, as br's do."""
        data = node.SerializeToString(deterministic=True)
        name = f"backupmeta.{kind}.{len(self.names) + 1:09d}"
        self.names.append(name)
        self._write(name, data)
        return IndexObject(name, hashlib.sha256(data).digest(), len(data))

    @property
    def limit(self) -> int:
        """The bytes of a kind that may be in backupmeta."""
        return self._limit


class MetaEntries:
    """Entries of one kind: those that are not in objects are in `left`."""

    def __init__(self, meta_writer: MetaWriter, kind: str) -> None:
        self._meta_writer, self._kind = meta_writer, kind
        self._size = 0
        self.left: list[bytes] = []
        self.objects: list[IndexObject] = []

    def add(self, entry: bytes) -> None:
        """Add an encoded message: a File or a Schema."""
        self.left.append(entry)
        self._size += len(entry)
        if self._size > self._meta_writer.limit:
            self._flush()

    def close(self) -> None:
        """Put the rest beside what is in objects, if anything is."""
        if self.objects and self.left:
            self._flush()

    def _flush(self) -> None:
        node = backup_pb2.MetaFile()
        for entry in self.left:
            if self._kind == SCHEMAS:
                node.schemas.add().ParseFromString(entry)
            else:
                node.data_files.add().ParseFromString(entry)
        self.objects.append(self._meta_writer.put(self._kind, node))
        self.left, self._size = [], 0


def fill_notes(message: backup_pb2.BackupMeta, notes: TableNotes) -> None:
    """Put all but files into a backupmeta."""
    message.version = 1
    message.new_collations_enabled = notes.new_collations
    for policy in notes.policies:
        message.policies.add(info=policy)
    for schema in notes.schemas:
        message.schemas.add().ParseFromString(schema)
    for index, objects in (
        (message.schema_index, notes.schema_objects),
        (message.file_index, notes.file_objects),
        (message.raw_range_index, notes.beside_objects),
        (message.ddl_indexes, notes.ddl_objects),
    ):
        for each in objects:
            index.meta_files.add(name=each.name, sha256=each.sha256, size=each.size)
