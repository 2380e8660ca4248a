"""Parse and validate a backupmeta of any size as a stream.

The input is untrusted: every name, hash and number is checked before it is passed on, indexes
cannot be cyclic or unbounded, and entries are not kept in memory.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import Protocol

from bkctl.codec.proto import backup_pb2
from bkctl.errors import CorruptionError, StorageError, UnknownFormatError
from bkctl.repository.backupmeta.br_compat import backup_start_ts
from bkctl.repository.backupmeta.proto_fields import iter_fields, parsed, take_entry
from bkctl.repository.backupmeta.schema_message import SchemaEntry, read_entry
from bkctl.storage.base import check_name
from bkctl.storage.stored import StoredObject
from bkctl.store.datadir.store_ident import API_NAMES

MAX_INDEX_DEPTH = 8
MAX_INDEX_OBJECTS = 65_536
# A million files with TiKV's file names and 40-byte keys take 300 MiB.
MAX_META_BYTES = 1 << 30
MAX_FILES = 1 << 22
MAX_RAW_RANGES = 1 << 16

_VERSIONS = (0, 1)
_MAX_NUMBER = 1 << 63
_MAX_CF_LENGTH = 64
_MAX_HEAD_BYTES = 1 << 20
_SHA256_SIZE = _CONTENT_SIZE = 32
# Field numbers of BackupMeta: header fields, nested messages, and skipped fields (DDL jobs and the
# ID map of `br restore point`). Then the field numbers of MetaFile.
_HEAD_FIELDS = frozenset({1, 2, 5, 6, 8, 11, 12, 17, 18, 19, 20, 21, 23, 25, 26})
_FILES, _SCHEMAS, _RAW_RANGES, _FILE_RANGES = 4, 7, 9, 24
FILE_INDEX, SCHEMA_INDEX, RAW_RANGE_INDEX, DDL_INDEX = 13, 14, 15, 16
_INDEXES = frozenset({FILE_INDEX, SCHEMA_INDEX, RAW_RANGE_INDEX, DDL_INDEX})
_SKIPPED_FIELDS = frozenset({3, 10, 22, 27})
_LAST_FIELD = 27
_NODE_OBJECTS, _NODE_FILES, _NODE_SCHEMAS, _NODE_RAW_RANGES, _NODE_DDLS = 1, 2, 3, 4, 5
_NODE_FILE_RANGES = 6
_UNOPENED = frozenset({SCHEMA_INDEX, DDL_INDEX})
_LATEST_SCHEMA_VERSION = 2
_NEEDS_NEWER = "use a newer bkctl, or restore it with br"
_FILE_MODE = (
    "this backup was taken in br's mode FILE, which copies a store's SST files as they are. bkctl "
    "reads only backups in the mode SCAN, which contain scanned key-value pairs. Restore it with "
    "the br that took it"
)
# The backupmeta of a backup that consists of volume snapshots is JSON.
_VOLUME_SNAPSHOT_HEAD = b'{"cluster_info":'


class Sink(Protocol):
    """The interface to which the backupmeta parser passes each entry as it reads the file.

    A method may reject an entry by raising CorruptionError.
    """

    def is_new(self, name: str) -> bool:
        """Remember a file name that the metadata lists; return False if it was listed before."""

    def add_file(self, file: backup_pb2.File, index: int = 0) -> None:
        """Receive the validated backupmeta entry of one SST file.

        `index` is the protobuf field number of the index that lists the file, or 0 if backupmeta
        lists it directly.
        """

    def add_raw_range(self, raw_range: backup_pb2.RawRange) -> None:
        """Receive a key range that backupmeta records for a RawKV backup, after validation."""

    def add_object(self, entry: backup_pb2.File, index: int) -> None:
        """Receive the backupmeta entry of an additional file that holds part of the metadata.

        `index` is the protobuf field number of the backupmeta index that lists the file. The parser
        does not open the files that hold schemas or DDL jobs.
        """

    def add_schema(self, entry: SchemaEntry) -> None:
        """Receive the schema of a table or of an empty database."""


OpenObject = Callable[[str, bytes], AbstractContextManager[StoredObject]]
"""Opens the plaintext of a metadata file by its name and its IV, which is empty if it has none."""


def walk_meta(
    stored: StoredObject, source: str, sink: Sink, open_object: OpenObject
) -> backup_pb2.BackupMeta:
    """Parse a backupmeta file, pass each of its entries to `sink`, and return its header fields.

    Format versions 0 and 1 are supported. `source` names the file in error messages. `open_object`
    opens the additional metadata files that backupmeta refers to, and its errors propagate. Raise
    CorruptionError if the metadata is invalid, and UnknownFormatError if it is of a newer program.
    """
    try:
        return _Walk(source, sink, open_object).run(stored)
    except CorruptionError as e:
        if stored.read_at(0, len(_VOLUME_SNAPSHOT_HEAD)) == _VOLUME_SNAPSHOT_HEAD:
            raise UnknownFormatError(
                f"{source}: br took this backup as volume snapshots (--type aws-ebs), and bkctl "
                "reads only backups that consist of SST files. Restore it with br and TiDB Operator"
            ) from None
        # The versions follow the entries, which a newer format may fill in other ways.
        head = _read_head(stored, source)
        if not (head.br_version or head.cluster_version or head.backup_schema_version):
            raise
        if problem := _format_problem(head):
            error = UnknownFormatError(f"{source}: {problem}")
        elif isinstance(e, _ForeignError):
            error = UnknownFormatError(str(e))
        else:
            raise
        error.cluster_id, error.end_ts = head.cluster_id, head.end_version
        error.start_ts = backup_start_ts(head)
        raise error from None


class _ForeignError(CorruptionError):
    """Metadata has something unknown, which is corruption unless the header names a writer."""


def _read_head(stored: StoredObject, source: str) -> backup_pb2.BackupMeta:
    """Return the header fields of a backupmeta; they are empty unless it is a valid message."""
    stream, head = stored.part(0, stored.size), bytearray()
    with suppress(CorruptionError):
        for field in iter_fields(stream, stored.size, source):
            if field.number in _HEAD_FIELDS and len(head) + field.size <= _MAX_HEAD_BYTES:
                head += field.encoded
                head += stream.take(field.size)
        return parsed(backup_pb2.BackupMeta, bytes(head), source)
    return backup_pb2.BackupMeta()


def _format_problem(head: backup_pb2.BackupMeta) -> str:
    """Return why this release cannot read a backup with this header, or ""."""
    if head.backup_schema_version > _LATEST_SCHEMA_VERSION:
        return (
            f"the backup needs br's schema version {head.backup_schema_version}, but this bkctl "
            f"knows only the versions up to {_LATEST_SCHEMA_VERSION}; {_NEEDS_NEWER}"
        )
    if head.version not in _VERSIONS:
        return f"version {head.version} of the format is unknown; {_NEEDS_NEWER}"
    if head.api_version not in API_NAMES:
        return f"unknown API version {head.api_version}; {_NEEDS_NEWER}"
    return "" if head.mode == backup_pb2.SCAN else _FILE_MODE


class _Walk:
    """Parses a backupmeta file and the tree of metadata index files that it refers to."""

    def __init__(self, source: str, sink: Sink, open_object: OpenObject) -> None:
        self._source, self._sink, self._open = source, sink, open_object
        self._files = self._raw_ranges = self._objects = self._bytes = 0
        self._index = 0

    def run(self, stored: StoredObject) -> backup_pb2.BackupMeta:
        stream = stored.stream()
        head = bytearray()
        indexes: list[tuple[int, int, int]] = []
        for field in iter_fields(stream, stored.size, self._source):
            number = field.number
            if number in _HEAD_FIELDS:
                head += field.encoded
                if len(head) + field.size > _MAX_HEAD_BYTES:
                    raise CorruptionError(
                        f"{self._source}: the file is corrupt: the header fields exceed the limit "
                        f"of {_MAX_HEAD_BYTES} bytes"
                    )
                head += stream.take(field.size)
            elif field.is_bytes and number in _INDEXES:
                indexes.append((number, field.start, field.start + field.size))
                if len(indexes) > MAX_INDEX_DEPTH:
                    raise CorruptionError(
                        f"{self._source}: the metadata has more than one index of the same kind, "
                        "so it is corrupt"
                    )
            elif field.is_bytes and number == _FILES:
                self._file(take_entry(backup_pb2.File, stream, field, self._source))
            elif field.is_bytes and number == _RAW_RANGES:
                self._raw_range(take_entry(backup_pb2.RawRange, stream, field, self._source))
            elif field.is_bytes and number == _SCHEMAS:
                end = field.start + field.size
                self._sink.add_schema(read_entry(stream, end, self._source))
            elif number == _FILE_RANGES:
                raise _ForeignError(f"{self._source}: {_FILE_MODE}")
            elif number not in _SKIPPED_FIELDS:
                raise self._unknown(number, _LAST_FIELD)
        message = parsed(backup_pb2.BackupMeta, bytes(head), self._source)
        if problem := _format_problem(message):
            raise _ForeignError(f"{self._source}: {problem}")
        _check_number(message.backup_size, "backup size", self._source)
        for self._index, start, end in indexes:
            self._node(stored, start, end, self._source, 0)
        return message

    def _unknown(self, number: int, last_known: int) -> CorruptionError:
        if number > last_known:  # br concludes the same.
            return _ForeignError(
                f"{self._source}: unknown protobuf field {number}, which may describe data that "
                f"this bkctl cannot read; {_NEEDS_NEWER}"
            )
        return CorruptionError(
            f"{self._source}: protobuf field {number} has the wrong type, so the metadata is "
            "corrupt or encrypted",
            remedy="specify its key if it is encrypted, or use another copy",
        )

    def _node(self, stored: StoredObject, start: int, end: int, where: str, depth: int) -> None:
        """Parse the metadata index node in bytes `[start, end)`, and then its children."""
        has_objects = False
        stream = stored.part(start, end)
        for field in iter_fields(stream, end, where):
            number = field.number
            if field.is_bytes and number == _NODE_FILES:
                self._file(take_entry(backup_pb2.File, stream, field, where))
            elif field.is_bytes and number == _NODE_RAW_RANGES:
                self._raw_range(take_entry(backup_pb2.RawRange, stream, field, where))
            elif field.is_bytes and number == _NODE_SCHEMAS:
                self._sink.add_schema(read_entry(stream, field.start + field.size, where))
            elif number == _NODE_FILE_RANGES:
                raise _ForeignError(f"{self._source}: {_FILE_MODE}")
            elif number not in (_NODE_OBJECTS, _NODE_DDLS):
                raise self._unknown(number, _NODE_FILE_RANGES)
            has_objects |= field.is_bytes and number == _NODE_OBJECTS
        if not has_objects:
            return
        if depth == MAX_INDEX_DEPTH:
            raise CorruptionError(
                f"{self._source}: the file is corrupt: the index is nested more than "
                f"{MAX_INDEX_DEPTH} levels deep"
            )
        stream = stored.part(start, end)
        for field in iter_fields(stream, end, where):
            if field.is_bytes and field.number == _NODE_OBJECTS:
                self._object(take_entry(backup_pb2.File, stream, field, where), depth)

    def _object(self, entry: backup_pb2.File, depth: int) -> None:
        name = self._register_entry(entry)
        if not depth:
            self._sink.add_object(entry, self._index)
        if self._index in _UNOPENED:
            return
        where = f"{self._source}: index object {name}"
        with self._open(name, entry.cipher_iv) as stored:
            self._objects += 1
            self._bytes += stored.size
            if self._objects > MAX_INDEX_OBJECTS or self._bytes > MAX_META_BYTES:
                raise CorruptionError(
                    f"{self._source}: cannot read the backup metadata: the index has more than "
                    f"{MAX_INDEX_OBJECTS} objects or {MAX_META_BYTES} bytes"
                )
            if entry.sha256 and stored.sha256() != entry.sha256:
                raise CorruptionError(
                    f"{where} does not have the SHA-256 that was recorded for it; the backup "
                    "metadata is corrupt"
                )
            self._node(stored, 0, stored.size, where, depth + 1)

    def _register_entry(self, entry: backup_pb2.File) -> str:
        """Validate the name and hash of a file that the metadata lists, and return the name.

        Raise CorruptionError if either is invalid or if the file was already listed, which also
        rules out cycles among the metadata files.
        """
        name = str(entry.name)
        try:
            check_name(name)
        except StorageError as invalid_file_name:
            raise CorruptionError(f"{self._source}: {invalid_file_name}") from None
        if not self._sink.is_new(name):
            raise CorruptionError(
                f"{self._source}: the metadata lists {name} twice, so it is corrupt"
            )
        if len(entry.sha256) not in (0, _SHA256_SIZE):
            raise CorruptionError(
                f"{self._source}: {name}: the recorded SHA-256 has {len(entry.sha256)} bytes "
                "instead of 32; the backup metadata is corrupt"
            )
        return name

    def _file(self, file: backup_pb2.File) -> None:
        name = self._register_entry(file)
        where = f"{self._source}: {name}"
        self._files += 1
        if self._files > MAX_FILES:
            raise CorruptionError(
                f"{self._source}: cannot read the backup: the metadata lists more than "
                f"{MAX_FILES} files, which is the most that bkctl supports"
            )
        _check_number(file.total_kvs, "record count", where)
        _check_number(file.total_bytes, "byte count", where)
        _check_number(file.size, "size", where)
        _check_cf(file.cf, where)
        if len(file.content) not in (0, _CONTENT_SIZE):
            raise CorruptionError(
                f"{where}: the recorded content hash has {len(file.content)} bytes instead of 32; "
                "the backup metadata is corrupt"
            )
        try:
            self._sink.add_file(file, self._index)
        except CorruptionError as file_entry_error:
            raise CorruptionError(f"{self._source}: {file_entry_error}") from None

    def _raw_range(self, raw_range: backup_pb2.RawRange) -> None:
        self._raw_ranges += 1
        if self._raw_ranges > MAX_RAW_RANGES:
            raise CorruptionError(
                f"{self._source}: cannot read the backup: the metadata lists more than "
                f"{MAX_RAW_RANGES} raw ranges (RawKV key ranges), which is the most that bkctl "
                "supports"
            )
        _check_cf(raw_range.cf, f"{self._source}: raw range")
        self._sink.add_raw_range(raw_range)


def _check_number(value: int, what: str, where: str) -> None:
    if value >= _MAX_NUMBER:
        raise CorruptionError(
            f"{where}: the recorded {what} of {value} is implausibly large; the backup "
            "metadata is corrupt"
        )


def _check_cf(cf: str, where: str) -> None:
    if len(cf) > _MAX_CF_LENGTH or not cf.isprintable():
        raise CorruptionError(
            f"{where}: {cf[:80]!a} is not a valid column family name; the backup metadata is "
            "corrupt"
        )
