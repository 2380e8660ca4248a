"""backupmeta: what a backup consists of, as TiDB's br writes and reads it.

    backupmeta = protobuf BackupMeta (backup.proto)

    version 0     all is inline
    version 1     file_index, schema_index, raw_range_index, ddl_indexes: MetaFile
                    meta_files -> objects beside backupmeta, each a MetaFile again
                    data_files -> SST files
                    raw_ranges -> ranges of a raw backup

bkctl reads both (`meta_walk`), and writes version 0, but for archives that say what TiDB's tables
are (`tables`).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

from msgspec import Struct

from bkctl.codec.json_struct import Count, Hex
from bkctl.codec.proto import backup_pb2
from bkctl.errors import CorruptionError
from bkctl.repository.backupmeta.br_compat import start_of
from bkctl.repository.backupmeta.key_set import KeyRange
from bkctl.repository.backupmeta.schema_message import SchemaEntry
from bkctl.repository.backupmeta.stream_parser import (
    DDL_INDEX,
    FILE_INDEX,
    MAX_FILES,
    RAW_RANGE_INDEX,
    SCHEMA_INDEX,
    OpenObject,
    walk_meta,
)
from bkctl.repository.backupmeta.table_meta import (
    MAX_INLINE_BYTES,
    IndexObject,
    TableNotes,
    fill_notes,
)
from bkctl.storage.stored import StoredObject
from bkctl.store.datadir.store_ident import API_NAMES, API_V1

PARTIAL_RESULT = "partial: keys are missing, as the store was damaged; see report.json"
"""What `backup_result` says in the description of a partial backup."""

_LAST_BYTE = b"\xff"
_LEAST_OPEN_END = 16
_NO_DDLS = b"[]"
_MANY = 10_000


ANY_TIME = 1
"""Where the versions of a file begin that has what its base does not show: be they ever so old."""


class BackupFile(Struct, frozen=True):
    """One SST file; keys are raw user keys `[start_key, end_key)`, versions TSOs, sizes bytes.

    `total_kvs`, `total_bytes` and `crc64xor` count the entries as the format's accounting rule
    says; some versions of br leave `crc64xor` 0. `size` is the file's own, 0 if not recorded. A
    `cipher_iv` means that the file is encrypted, once `bkctl.repository.backup_dir.encryption` has
    looked at those of TiKV. `content` (`bkctl.mvcc.entries.raw_digest`) tells raw pairs that have
    no timestamps from others; it may be missing.
    """

    name: str
    sha256: Hex
    start_key: Hex
    end_key: Hex
    start_version: Count
    end_version: Count
    crc64xor: Count
    total_kvs: Count
    total_bytes: Count
    cf: str
    size: Count
    cipher_iv: Hex = b""
    content: Hex = b""

    @property
    def keys(self) -> KeyRange:
        """The raw user keys that it covers; an empty end is infinity, as is one of `open_end`."""
        is_open = len(self.end_key) >= _LEAST_OPEN_END and not self.end_key.strip(_LAST_BYTE)
        return KeyRange(self.start_key, b"" if is_open else self.end_key)


def open_end(last_key: bytes) -> bytes:
    """The end key of a file that reaches over all keys behind `last_key`, the last that it has.

    br refuses to restore several files of which one has an empty end key (`docs/br.md`).
    """
    leading = len(last_key) - len(last_key.lstrip(_LAST_BYTE))
    return _LAST_BYTE * max(_LEAST_OPEN_END, leading + 1)


class RawRange(Struct, frozen=True):
    """A range of raw user keys `[start_key, end_key)` of a column family that a backup covers."""

    start_key: bytes
    end_key: bytes
    cf: str


class BackupMeta(Struct, frozen=True):
    """A whole backup: every version in `(start_version, end_version]`, both TSOs.

    `cluster_version` and `br_version` are free text of whoever wrote the backup, and may have
    several lines: escape them before showing them. `backup_size` is in bytes, 0 if not recorded.
    `tables` say what tables of TiDB there are, for br; None where nobody wrote that down. One that
    `is_partial` lacks keys, as the store was damaged.
    """

    cluster_id: int
    cluster_version: str
    files: tuple[BackupFile, ...]
    start_version: int
    end_version: int
    is_raw_kv: bool = False
    raw_ranges: tuple[RawRange, ...] = ()
    api_version: int = API_V1
    backup_size: int = 0
    br_version: str = ""
    is_txn_kv: bool = False
    tables: TableNotes | None = None
    is_partial: bool = False


ObjectReader = Callable[[str], bytes]


def encode_meta(meta: BackupMeta) -> bytes:
    """Serialize as version 0; equal backups give equal bytes, in whatever order their files are."""
    message = backup_pb2.BackupMeta(
        cluster_id=meta.cluster_id,
        cluster_version=meta.cluster_version,
        start_version=meta.start_version,
        end_version=meta.end_version,
        is_raw_kv=meta.is_raw_kv,
        ddls=_NO_DDLS,
        br_version=meta.br_version,
        version=0,
        api_version=API_NAMES[meta.api_version],
        is_txn_kv=meta.is_txn_kv,
        backup_size=meta.backup_size,
        backup_result=PARTIAL_RESULT if meta.is_partial else "",
    )
    notes = meta.tables
    if notes is not None:
        fill_notes(message, notes)
    for file in sorted(meta.files, key=lambda file: (file.cf, file.start_key, file.name)):
        if notes is None or (file.name not in notes.beside and not notes.file_objects):
            message.files.append(file_message(file))
        elif file.name in notes.beside and not notes.beside_objects:
            message.raw_range_index.data_files.append(file_message(file))
    for raw_range in meta.raw_ranges:
        message.raw_ranges.add(
            start_key=raw_range.start_key, end_key=raw_range.end_key, cf=raw_range.cf
        )
    return bytes(message.SerializeToString(deterministic=True))


def file_message(file: BackupFile) -> backup_pb2.File:
    """A file as descriptions have it."""
    return backup_pb2.File(
        name=file.name,
        sha256=file.sha256,
        start_key=file.start_key,
        end_key=file.end_key,
        start_version=file.start_version,
        end_version=file.end_version,
        crc64xor=file.crc64xor,
        total_kvs=file.total_kvs,
        total_bytes=file.total_bytes,
        cf=file.cf,
        size=file.size,
        cipher_iv=file.cipher_iv,
        content=file.content,
    )


def decode_meta(data: bytes, source: str, read_object: ObjectReader | None = None) -> BackupMeta:
    """Read a backupmeta of version 0 or 1; `source` says in errors where it comes from.

    `read_object` gets an object beside backupmeta by its name, for version 1. Raises
    CorruptionError for anything that is no sound description of a backup; what `read_object`
    raises passes through.
    """

    def open_object(name: str, iv: bytes) -> AbstractContextManager[StoredObject]:
        assert read_object is not None
        if iv:
            raise CorruptionError(f"{source}: index object {name} is encrypted")
        return nullcontext(StoredObject.of_bytes(read_object(name)))

    contents = _Contents(lambda: MAX_FILES)
    opener = None if read_object is None else open_object
    return contents.of(walk_meta(StoredObject.of_bytes(data), source, contents, opener))


def read_meta(
    stored: StoredObject,
    source: str,
    open_object: OpenObject,
    most: Callable[[], int] = lambda: MAX_FILES,
) -> BackupMeta:
    """Read a stored backupmeta, and the objects that `open_object` opens by their names.

    `most` is asked, where there are very many files, how many there can be at most.
    """
    contents = _Contents(most)
    return contents.of(walk_meta(stored, source, contents, open_object))


class _Contents:
    """Keeps everything.

    `most` is asked once there are `_MANY` files: a few bytes of each of millions of files that are
    not there must not fill the memory.
    """

    def __init__(self, most: Callable[[], int]) -> None:
        self._files: list[BackupFile] = []
        self._raw_ranges: list[RawRange] = []
        self._names: set[str] = set()
        self._most, self._limit = most, 0
        self._beside: set[str] = set()
        self._schemas: list[bytes] = []
        self._schema_bytes = 0
        self._objects: dict[int, list[IndexObject]] = {}

    def is_new(self, name: str) -> bool:
        known = len(self._names)
        self._names.add(name)
        return len(self._names) > known

    def add_file(self, file: backup_pb2.File, index: int = 0) -> None:
        if index == RAW_RANGE_INDEX:
            self._beside.add(file.name)
        is_empty = file.start_version == file.end_version
        self._files.append(
            BackupFile(
                name=file.name,
                sha256=file.sha256,
                start_key=file.start_key,
                end_key=file.end_key,
                # Nothing is in an empty window, so it is a full one of br's; see `start_of`.
                start_version=0 if is_empty else file.start_version,
                end_version=file.end_version,
                crc64xor=file.crc64xor,
                total_kvs=file.total_kvs,
                total_bytes=file.total_bytes,
                cf=file.cf,
                size=file.size,
                cipher_iv=file.cipher_iv,
                content=file.content,
            )
        )
        if len(self._files) < _MANY:
            return
        self._limit = self._limit or self._most()
        if len(self._files) > self._limit:
            raise CorruptionError(
                f"names {len(self._files)} files and more, of which most are missing"
            )

    def add_raw_range(self, raw_range: backup_pb2.RawRange) -> None:
        self._raw_ranges.append(RawRange(raw_range.start_key, raw_range.end_key, raw_range.cf))

    def add_object(self, entry: backup_pb2.File, index: int) -> None:
        found = IndexObject(entry.name, entry.sha256, entry.size, entry.cipher_iv)
        self._objects.setdefault(index, []).append(found)

    def add_schema(self, entry: SchemaEntry) -> None:
        """Not all are kept: br may have written more than is worth it."""
        if self._schema_bytes <= MAX_INLINE_BYTES:
            self._schema_bytes += len(entry.encoded)
            self._schemas.append(entry.encoded)

    def _notes(self, head: backup_pb2.BackupMeta) -> TableNotes | None:
        notes = TableNotes(
            schemas=tuple(self._schemas),
            schema_objects=tuple(self._objects.get(SCHEMA_INDEX, ())),
            beside=frozenset(self._beside),
            file_objects=tuple(self._objects.get(FILE_INDEX, ())),
            beside_objects=tuple(self._objects.get(RAW_RANGE_INDEX, ())),
            ddl_objects=tuple(self._objects.get(DDL_INDEX, ())),
            policies=tuple(policy.info for policy in head.policies),
            new_collations=head.new_collations_enabled,
        )
        return None if head.is_raw_kv or notes == TableNotes() else notes

    def of(self, head: backup_pb2.BackupMeta) -> BackupMeta:
        """The whole of it."""
        return BackupMeta(
            cluster_id=head.cluster_id,
            cluster_version=head.cluster_version,
            files=tuple(self._files),
            start_version=start_of(head),
            end_version=head.end_version,
            is_raw_kv=head.is_raw_kv,
            raw_ranges=tuple(self._raw_ranges),
            api_version=head.api_version,
            backup_size=head.backup_size,
            br_version=head.br_version,
            is_txn_kv=head.is_txn_kv,
            tables=self._notes(head),
            is_partial=head.backup_result == PARTIAL_RESULT,
        )
