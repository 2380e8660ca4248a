"""What an archive says of databases and tables, one by one, however much there is.

backupmeta    schemas         Schema messages
              schema_index    objects with more of them, each a MetaFile
"""

from __future__ import annotations

from collections.abc import Iterator

from bkctl.codec.proto import backup_pb2
from bkctl.codec.stream import ByteStream
from bkctl.errors import CorruptionError
from bkctl.repository.archive.backup_dir import BackupDir
from bkctl.repository.archive.messages import fields_of, take_entry
from bkctl.repository.archive.names import META_NAME
from bkctl.repository.archive.schema_message import SchemaEntry, read_entry

# Deeper than that no index is, and no program's stack.
_MAX_OBJECTS = 65_536
# The fields of BackupMeta, and of MetaFile, that lead to schemas.
_META_SCHEMAS, _META_INDEX = 7, 14
_NODE_OBJECTS, _NODE_SCHEMAS = 1, 3


def schema_entries(backup_dir: BackupDir) -> Iterator[SchemaEntry]:
    """All schemas of an archive, in backupmeta and beside it.

    Raises as `BackupDir.load_meta` does, once it comes to what is damaged.
    """
    where = f"{backup_dir.where}: {META_NAME}"
    with backup_dir.open_meta() as stored:
        nodes: list[tuple[int, int]] = []
        stream = stored.whole()
        for field in fields_of(stream, stored.size, where):
            if field.is_bytes and field.number == _META_SCHEMAS:
                yield read_entry(stream, field.start + field.size, where)
            elif field.is_bytes and field.number == _META_INDEX:
                nodes.append((field.start, field.start + field.size))
        index = _Index(backup_dir, where)
        for start, end in nodes:
            yield from index.entries(stored.part(start, end), end, where)


class _Index:
    """The index of schemas; an object that it leads to twice is damage, or it might have no end."""

    def __init__(self, backup_dir: BackupDir, source: str) -> None:
        self._backup_dir, self._source = backup_dir, source
        self._seen: set[str] = set()

    def entries(self, stream: ByteStream, end: int, where: str) -> Iterator[SchemaEntry]:
        """The schemas of a node, and of all below it."""
        for field in fields_of(stream, end, where):
            if field.is_bytes and field.number == _NODE_SCHEMAS:
                yield read_entry(stream, field.start + field.size, where)
            elif field.is_bytes and field.number == _NODE_OBJECTS:
                yield from self._object(take_entry(backup_pb2.File, stream, field, where))

    def _object(self, entry: backup_pb2.File) -> Iterator[SchemaEntry]:
        where = f"{self._source}: index object {entry.name}"
        if entry.name in self._seen or len(self._seen) == _MAX_OBJECTS:
            raise CorruptionError(f"{where} is one too many")
        self._seen.add(entry.name)
        with self._backup_dir.open_index(entry.name) as stored:
            yield from self.entries(stored.whole(), stored.size, where)
            if entry.sha256 and stored.sha256() != entry.sha256:
                raise CorruptionError(f"{where} does not have the SHA-256 that was recorded for it")
