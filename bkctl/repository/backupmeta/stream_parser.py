"""Goes through a backupmeta in pieces, whatever its size, and checks all that it says by itself.

What it reads may come from anywhere: every name, hash and figure is checked before it is passed on,
an index cannot lead in circles or without end, and nothing is held of what is passed on.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Protocol

from bkctl.codec.proto import backup_pb2
from bkctl.errors import CorruptionError, StorageError
from bkctl.repository.backupmeta.proto_fields import fields_of, parsed, take_entry
from bkctl.repository.backupmeta.schema_message import SchemaEntry, read_entry
from bkctl.storage.base import check_name
from bkctl.storage.stored import StoredObject
from bkctl.store.datadir.store_ident import API_NAMES

MAX_INDEX_DEPTH = 8
MAX_INDEX_OBJECTS = 65_536
# A million files with names as TiKV gives them and keys of 40 bytes make 300 MiB.
MAX_META_BYTES = 1 << 30
MAX_FILES = 1 << 22
MAX_RAW_RANGES = 1 << 16

_VERSIONS = (0, 1)
_MAX_FIGURE = 1 << 63
_MAX_CF_LENGTH = 64
_MAX_HEAD_BYTES = 1 << 20
_SHA256_SIZE = _CONTENT_SIZE = 32
# The fields of BackupMeta that are small, those that hold messages, and those that are passed over:
# DDL jobs, and what br notes of its restores. Then those of MetaFile.
_HEAD_FIELDS = frozenset({1, 2, 5, 6, 8, 11, 12, 17, 18, 19, 20, 21, 23, 25, 26})
_FILES, _SCHEMAS, _RAW_RANGES, _FILE_RANGES = 4, 7, 9, 24
FILE_INDEX, SCHEMA_INDEX, RAW_RANGE_INDEX, DDL_INDEX = 13, 14, 15, 16
_INDEXES = frozenset({FILE_INDEX, SCHEMA_INDEX, RAW_RANGE_INDEX, DDL_INDEX})
_PASSED_OVER = frozenset({3, 10, 22})
_NODE_OBJECTS, _NODE_FILES, _NODE_SCHEMAS, _NODE_RAW_RANGES, _NODE_DDLS = 1, 2, 3, 4, 5
_NODE_FILE_RANGES = 6
_UNOPENED = frozenset({SCHEMA_INDEX, DDL_INDEX})
_LATEST_SCHEMA_VERSION = 1


class Sink(Protocol):
    """Takes what a backupmeta holds; a CorruptionError of it says on what is wrong with that."""

    def is_new(self, name: str) -> bool:
        """Whether the name of a file or an index object has not come before."""

    def add_file(self, file: backup_pb2.File, index: int = 0) -> None:
        """Take a file, whose fields have been checked, and in which index it was, if in one."""

    def add_raw_range(self, raw_range: backup_pb2.RawRange) -> None:
        """Take a raw range, the same."""

    def add_object(self, entry: backup_pb2.File, index: int) -> None:
        """Take an object that an index names; those of schemas and DDL jobs are not opened."""

    def add_schema(self, entry: SchemaEntry) -> None:
        """Take the schema of a table, or of a database without any; there may be very many."""


OpenObject = Callable[[str, bytes], AbstractContextManager[StoredObject]]
"""Opens the plaintext of a metadata file by its name and its IV, which is empty if it has none."""


def walk_meta(
    stored: StoredObject, source: str, sink: Sink, open_object: OpenObject | None = None
) -> backup_pb2.BackupMeta:
    """Go through a stored backupmeta of version 0 or 1; `source` says in errors where it is from.

    Files and raw ranges go to `sink`; the message that is returned has the small fields only.
    `open_object` is for indexes. Raises CorruptionError for anything that is no sound description
    of a backup; what `open_object` raises passes through.
    """
    return _Walk(source, sink, open_object).run(stored)


class _Walk:
    """Goes through a backupmeta and the nodes of its indexes."""

    def __init__(self, source: str, sink: Sink, open_object: OpenObject | None) -> None:
        self._source, self._sink, self._open = source, sink, open_object
        self._files = self._raw_ranges = self._objects = self._bytes = 0
        self._index = 0

    def run(self, stored: StoredObject) -> backup_pb2.BackupMeta:
        stream = stored.whole()
        head = bytearray()
        indexes: list[tuple[int, int, int]] = []
        for field in fields_of(stream, stored.size, self._source):
            number = field.number
            if number in _HEAD_FIELDS:
                head += field.encoded
                if len(head) + field.size > _MAX_HEAD_BYTES:
                    raise CorruptionError(f"{self._source}: its texts are longer than any backup's")
                head += stream.take(field.size)
            elif field.is_bytes and number in _INDEXES:
                indexes.append((number, field.start, field.start + field.size))
                if len(indexes) > MAX_INDEX_DEPTH:
                    raise CorruptionError(f"{self._source}: has more than one index of a kind")
            elif field.is_bytes and number == _FILES:
                self._file(take_entry(backup_pb2.File, stream, field, self._source))
            elif field.is_bytes and number == _RAW_RANGES:
                self._raw_range(take_entry(backup_pb2.RawRange, stream, field, self._source))
            elif field.is_bytes and number == _SCHEMAS:
                end = field.start + field.size
                self._sink.add_schema(read_entry(stream, end, self._source))
            elif number == _FILE_RANGES:
                raise self._of_whole_files()
            elif number not in _PASSED_OVER:
                raise self._unknown(number)
        message = parsed(backup_pb2.BackupMeta, bytes(head), self._source)
        self._check_head(message)
        for self._index, start, end in indexes:
            self._node(stored, start, end, self._source, 0)
        return message

    def _check_head(self, message: backup_pb2.BackupMeta) -> None:
        if message.version not in _VERSIONS:
            raise CorruptionError(
                f"{self._source}: version {message.version} of the format is unknown (known are 0 "
                "and 1); the backup is damaged or from a newer program"
            )
        if message.api_version not in API_NAMES:
            raise CorruptionError(f"{self._source}: unknown API version {message.api_version}")
        if message.backup_schema_version > _LATEST_SCHEMA_VERSION:
            raise CorruptionError(
                f"{self._source}: wants readers of the schema version "
                f"{message.backup_schema_version}; bkctl knows {_LATEST_SCHEMA_VERSION}"
            )
        if message.mode != backup_pb2.SCAN:
            raise self._of_whole_files()
        _check_figure(message.backup_size, "backup size", self._source)

    def _of_whole_files(self) -> CorruptionError:
        return CorruptionError(
            f"{self._source}: is of br's mode FILE: copies of a store's own SST files, which have "
            "other keys and versions, too; bkctl reads archives of mode SCAN only"
        )

    def _unknown(self, number: int) -> CorruptionError:
        return CorruptionError(
            f"{self._source}: has a field {number}, which bkctl does not know: it is encrypted, "
            "damaged, or from a newer program, and may hold more than can be read here"
        )

    def _node(self, stored: StoredObject, start: int, end: int, where: str, depth: int) -> None:
        """Take in the node of an index at `[start, end)`, and then all below it."""
        has_objects = False
        stream = stored.part(start, end)
        for field in fields_of(stream, end, where):
            number = field.number
            if field.is_bytes and number == _NODE_FILES:
                self._file(take_entry(backup_pb2.File, stream, field, where))
            elif field.is_bytes and number == _NODE_RAW_RANGES:
                self._raw_range(take_entry(backup_pb2.RawRange, stream, field, where))
            elif field.is_bytes and number == _NODE_SCHEMAS:
                self._sink.add_schema(read_entry(stream, field.start + field.size, where))
            elif number == _NODE_FILE_RANGES:
                raise self._of_whole_files()
            elif number not in (_NODE_OBJECTS, _NODE_DDLS):
                raise self._unknown(number)
            has_objects |= field.is_bytes and number == _NODE_OBJECTS
        if not has_objects:
            return
        if depth == MAX_INDEX_DEPTH:
            raise CorruptionError(
                f"{self._source}: the index is nested more than {MAX_INDEX_DEPTH} levels deep"
            )
        stream = stored.part(start, end)
        for field in fields_of(stream, end, where):
            if field.is_bytes and field.number == _NODE_OBJECTS:
                self._object(take_entry(backup_pb2.File, stream, field, where), depth)

    def _object(self, entry: backup_pb2.File, depth: int) -> None:
        name = self._claim(entry)
        if not depth:
            self._sink.add_object(entry, self._index)
        if self._index in _UNOPENED:
            return
        where = f"{self._source}: index object {name}"
        if self._open is None:
            raise CorruptionError(f"{where} is needed and not at hand; keep the folder together")
        with self._open(name, entry.cipher_iv) as stored:
            self._objects += 1
            self._bytes += stored.size
            if self._objects > MAX_INDEX_OBJECTS or self._bytes > MAX_META_BYTES:
                raise CorruptionError(
                    f"{self._source}: the index has more than {MAX_INDEX_OBJECTS} objects or "
                    f"{MAX_META_BYTES} bytes"
                )
            if entry.sha256 and stored.sha256() != entry.sha256:
                raise CorruptionError(f"{where} does not have the SHA-256 that was recorded for it")
            self._node(stored, 0, stored.size, where, depth + 1)

    def _claim(self, entry: backup_pb2.File) -> str:
        """Check an entry's name and hash; refuses a second entry of that name, and so circles."""
        name = str(entry.name)
        try:
            check_name(name)
        except StorageError as e:
            raise CorruptionError(f"{self._source}: {e}") from None
        if not self._sink.is_new(name):
            raise CorruptionError(f"{self._source}: names {name} twice")
        if len(entry.sha256) not in (0, _SHA256_SIZE):
            raise CorruptionError(
                f"{self._source}: {name}: a SHA-256 of {len(entry.sha256)} bytes instead of 32"
            )
        return name

    def _file(self, file: backup_pb2.File) -> None:
        name = self._claim(file)
        where = f"{self._source}: {name}"
        self._files += 1
        if self._files > MAX_FILES:
            raise CorruptionError(f"{self._source}: names more than {MAX_FILES} files")
        _check_figure(file.total_kvs, "record count", where)
        _check_figure(file.total_bytes, "byte count", where)
        _check_figure(file.size, "size", where)
        _check_cf(file.cf, where)
        if len(file.content) not in (0, _CONTENT_SIZE):
            raise CorruptionError(f"{where}: a hash of {len(file.content)} bytes instead of 32")
        try:
            self._sink.add_file(file, self._index)
        except CorruptionError as e:
            raise CorruptionError(f"{self._source}: {e}") from None

    def _raw_range(self, raw_range: backup_pb2.RawRange) -> None:
        self._raw_ranges += 1
        if self._raw_ranges > MAX_RAW_RANGES:
            raise CorruptionError(f"{self._source}: names more than {MAX_RAW_RANGES} raw ranges")
        _check_cf(raw_range.cf, f"{self._source}: raw range")
        self._sink.add_raw_range(raw_range)


def _check_figure(value: int, what: str, where: str) -> None:
    if value >= _MAX_FIGURE:
        raise CorruptionError(f"{where}: an absurd {what} of {value}")


def _check_cf(cf: str, where: str) -> None:
    if len(cf) > _MAX_CF_LENGTH or not cf.isprintable():
        raise CorruptionError(f"{where}: {cf[:80]!a} cannot be a column family's name")
