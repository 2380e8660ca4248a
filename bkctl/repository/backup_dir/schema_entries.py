"""Stream the table schemas and the DDL jobs of a backup, however many there are.

backupmeta    schemas         Schema messages
              schema_index    files with more of them, each a MetaFile
              ddls            a JSON array of DDL jobs, in br's incremental backups
              ddl_indexes     files with more of them, each a MetaFile
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from bkctl.codec.proto import backup_pb2
from bkctl.codec.stream import ByteStream
from bkctl.errors import CorruptionError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.backupmeta.proto_fields import iter_fields, take_entry
from bkctl.repository.backupmeta.schema_message import SchemaEntry, read_entry

if TYPE_CHECKING:
    from bkctl.tidb.schema.ddl_jobs import DdlJob

_MAX_OBJECTS = 65_536
_MAX_DEPTH = 8
# The fields of BackupMeta, and of MetaFile, that lead to schemas and to DDL jobs.
_META_SCHEMAS, _META_DDLS, _META_SCHEMA_INDEX, _META_DDL_INDEX = 7, 10, 14, 16
_NODE_OBJECTS, _NODE_SCHEMAS, _NODE_DDLS = 1, 3, 5


def schema_entries(backup_dir: BackupDir) -> Iterator[SchemaEntry]:
    """Yield all table schemas in a backup's metadata.

    Raise UsageError if the backup is missing or unfinished, and CorruptionError if its metadata is
    corrupt.
    """
    reader = _EntryReader(backup_dir, read_entry, _NODE_SCHEMAS)
    return reader.read(_META_SCHEMAS, _META_SCHEMA_INDEX)


def ddl_jobs(backup_dir: BackupDir) -> Iterator[DdlJob]:
    """Yield the DDL jobs that br recorded in the metadata of an incremental backup.

    Raise UsageError if the backup is missing or unfinished, and CorruptionError if its metadata is
    corrupt.
    """
    from bkctl.tidb.schema.ddl_jobs import decode_jobs

    def decode(stream: ByteStream, end: int, where: str) -> list[DdlJob]:
        return decode_jobs(stream.take(end - stream.position) or b"null", where)

    for jobs in _EntryReader(backup_dir, decode, _NODE_DDLS).read(_META_DDLS, _META_DDL_INDEX):
        yield from jobs


class _EntryReader[T]:
    """Reads the table schemas or the DDL jobs of a backup from backupmeta and its index files."""

    def __init__(
        self, backup_dir: BackupDir, decode: Callable[[ByteStream, int, str], T], node_field: int
    ) -> None:
        self._backup_dir, self._decode, self._node_field = backup_dir, decode, node_field
        self._source = f"{backup_dir.where}: {META_NAME}"
        self._seen: set[str] = set()

    def read(self, inline_field: int, index_field: int) -> Iterator[T]:
        with self._backup_dir.open_meta() as stored:
            nodes: list[tuple[int, int]] = []
            stream = stored.stream()
            for field in iter_fields(stream, stored.size, self._source):
                if field.is_bytes and field.number == inline_field:
                    yield self._decode(stream, field.start + field.size, self._source)
                elif field.is_bytes and field.number == index_field:
                    nodes.append((field.start, field.start + field.size))
            for start, end in nodes:
                yield from self._read_node(stored.part(start, end), end, self._source, 0)

    def _read_node(self, stream: ByteStream, end: int, where: str, depth: int) -> Iterator[T]:
        for field in iter_fields(stream, end, where):
            if field.is_bytes and field.number == self._node_field:
                yield self._decode(stream, field.start + field.size, where)
            elif field.is_bytes and field.number == _NODE_OBJECTS:
                yield from self._read_file(take_entry(backup_pb2.File, stream, field, where), depth)

    def _read_file(self, entry: backup_pb2.File, depth: int) -> Iterator[T]:
        metadata_file = f"{self._source}: index object {entry.name}"
        # An index that names a file twice may contain a cycle.
        if entry.name in self._seen or len(self._seen) == _MAX_OBJECTS or depth == _MAX_DEPTH:
            raise CorruptionError(
                f"{metadata_file} is listed twice, or exceeds the limit on the size or nesting "
                "depth of metadata files; the backup metadata is corrupt"
            )
        self._seen.add(entry.name)
        with self._backup_dir.open_index(entry.name, entry.cipher_iv) as stored:
            if entry.sha256 and stored.sha256() != entry.sha256:
                raise CorruptionError(
                    f"{metadata_file} does not have the SHA-256 that was recorded for it; the "
                    "backup metadata is corrupt"
                )
            stream = stored.part(0, stored.size)
            yield from self._read_node(stream, stored.size, metadata_file, depth + 1)
