"""Write the TiDB table metadata that `br restore full`, `db` and `table` require.

    backupmeta, version 1
      files            data files, each within one table or partition
      schemas          databases and tables: Schema messages
      file_index       the same entries in separate index files, if there are many:
      schema_index       backupmeta.{datafile,schema}.<number>, each a MetaFile
      raw_range_index  files of all other keys, which br does not read (MetaFile.data_files)

br fails on a file whose keys belong to no table, and these commands ignore raw_range_index. bkctl
reads files from all of these fields. Source: MetaReader in TiDB's br/pkg/metautil/metafile.go.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable

from msgspec import Struct

from bkctl.codec.proto import backup_pb2

MAX_INLINE_BYTES = 8 << 20
"""The inline limit per kind of entry; above it, all go into index files of about this size."""

FILES, SCHEMAS = "datafile", "schema"


class IndexObject(Struct, frozen=True):
    """A separate file that holds part of the backup metadata; `size` is in bytes.

    If it is encrypted, it has a `cipher_iv`, and `sha256` is that of its plaintext.
    """

    name: str
    sha256: bytes
    size: int
    cipher_iv: bytes = b""


class TableNotes(Struct, frozen=True):
    """The part of a backup's metadata that br needs to restore TiDB tables.

    A list that is too large for backupmeta is stored in additional metadata files. The fields named
    `*_objects` refer to such files.

    - `schemas`: the table schemas in backupmeta itself, as encoded protobuf messages.
    - `schema_objects`: the files with table schemas.
    - `file_objects`: the files that list the SST files with table data.
    - `beside`: the names of the SST files without table data. They are listed separately,
      so that br does not see them.
    - `beside_objects`: the files that list the SST files named in `beside`.
    - `ddl_objects`: the files with the DDL jobs of an incremental backup taken by br.
    - `policies`: the placement policies, as JSON.
    - `new_collations`: whether new collations are enabled, "True" or "False" as in mysql.tidb.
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
    def objects(self) -> tuple[IndexObject, ...]:
        """All additional metadata files that backupmeta itself lists."""
        return (*self.file_objects, *self.beside_objects, *self.unopened)

    @property
    def unopened(self) -> tuple[IndexObject, ...]:
        """The additional metadata files that hold table schemas or DDL jobs.

        The backupmeta parser records their names but does not open them.
        """
        return (*self.schema_objects, *self.ddl_objects)


Write = Callable[[str, bytes], bytes | None]
"""Writes a metadata index file, given its name and contents, and returns its IV if it has one."""


class MetaWriter:
    """Writes the lists of SST files and schemas to separate files if they outgrow backupmeta."""

    def __init__(self, write: Write, limit: int = MAX_INLINE_BYTES) -> None:
        """Keep a list in backupmeta up to `limit` bytes, and pass larger ones to `write`."""
        self._write, self.limit = write, limit
        self.names: list[str] = []

    def open(self, kind: str) -> MetaEntries:
        """Return a new collector for the list of SST files or of table schemas, as `kind` says.

        Close each collector before opening the next one.
        """
        return MetaEntries(self, kind)

    def put(self, kind: str, node: backup_pb2.MetaFile) -> IndexObject:
        """Write one additional metadata file of a backup, and return its name, SHA-256 and size.

        `node` is the contents, and `kind` (`datafile` or `schema`) becomes part of the file name.
        As in br, the files of all kinds are numbered in one sequence.
        """
        data = node.SerializeToString(deterministic=True)
        name = f"backupmeta.{kind}.{len(self.names) + 1:09d}"
        self.names.append(name)
        iv = self._write(name, data) or b""
        return IndexObject(name, hashlib.sha256(data).digest(), len(data), iv)


class MetaEntries:
    """Collects the list of SST files, or the list of table schemas, for a new backupmeta file.

    If the list grows too large for backupmeta, it is written to additional metadata files, which
    `objects` refers to. `left` holds the list items that are still in memory.
    """

    def __init__(self, meta_writer: MetaWriter, kind: str) -> None:
        self._meta_writer, self._kind = meta_writer, kind
        self._size = 0
        self.left: list[bytes] = []
        self.objects: list[IndexObject] = []

    def add(self, entry: bytes) -> None:
        """Add the encoded protobuf entry of one SST file or table schema."""
        self.left.append(entry)
        self._size += len(entry)
        if self._size > self._meta_writer.limit:
            self._flush()

    def close(self) -> None:
        """Finish the list of entries, writing those still in memory to a last metadata file.

        Nothing is written if the entire list is small enough to be stored in backupmeta itself.
        """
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
    """Add the TiDB table metadata `notes` to a backupmeta protobuf message.

    This adds the schemas, the placement policies and the references to additional metadata files.
    """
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
            index.meta_files.add(
                name=each.name, sha256=each.sha256, size=each.size, cipher_iv=each.cipher_iv
            )
