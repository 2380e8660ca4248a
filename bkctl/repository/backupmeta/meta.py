"""Encode and decode backupmeta, the backup metadata format of TiDB's br.

    backupmeta = protobuf BackupMeta (backup.proto)

    version 0     all is inline
    version 1     file_index, schema_index, raw_range_index, ddl_indexes: MetaFile
                    meta_files -> objects beside backupmeta, each a MetaFile again
                    data_files -> SST files
                    raw_ranges -> ranges of a raw backup

bkctl reads both versions (see `stream_parser`). It writes version 0, except for backups that
include TiDB table schemas (see `table_meta`).
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct
from msgspec.structs import asdict

from bkctl.codec.proto import backup_pb2
from bkctl.codec.text.json_struct import Count, Hex
from bkctl.errors import CorruptionError
from bkctl.keys import KeyRange
from bkctl.repository.backupmeta.br_compat import backup_start_ts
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
"""The value of `backup_result` in the metadata of a partial backup."""

_LAST_BYTE = b"\xff"
_LEAST_OPEN_END = 16
_NO_DDLS = b"[]"
_MANY = 10_000


ANY_TIME = 1
"""The start version of a file that may have versions from before its backup's time range."""
COMMIT_SUM = "bkctl.commit.sum"
"""The table property in which such a file has the sum of its commit timestamps, since 0.24.0."""


class BackupFile(Struct, frozen=True):
    """The backupmeta entry that describes one SST file of a backup.

    - `start_key`, `end_key`: the file's key range, as raw user keys.
    - `start_version`, `end_version`: the file's time range, as TSO timestamps.
    - `size`: the file size in bytes, or 0 if it was not recorded.
    - `total_kvs`, `total_bytes`, `crc64xor`: the count, size and checksum of the key-value
      pairs, computed as br computes them. Some br versions leave `crc64xor` at 0.
    - `cipher_iv`: the IV of an encrypted file. TiKV also records unused IVs, which
      `bkctl.repository.backup_dir.encryption` clears.
    - `content`: an optional digest of the file's RawKV data, excluding timestamps.
    - `chunk_tags`: what authenticates each part of an encrypted file
      (`bkctl.codec.encryption.chunk_tags`).
      It is empty in the backups of br and of earlier releases.
    - `key_check`: the fingerprint of the file's key, if that is not the first of the user's keys.
      It is not stored in backupmeta.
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
    chunk_tags: Hex = b""
    key_check: str = ""

    @property
    def keys(self) -> KeyRange:
        """The range of raw user keys that the file covers.

        backupmeta stores an unbounded end as a run of 0xFF bytes. It is returned as an empty key.
        """
        is_open = len(self.end_key) >= _LEAST_OPEN_END and not self.end_key.strip(_LAST_BYTE)
        return KeyRange(self.start_key, b"" if is_open else self.end_key)


def open_end(last_key: bytes) -> bytes:
    """Return the end key to record for an SST file whose key range has no upper bound.

    The result is a run of 0xFF bytes that sorts after `last_key`, the file's last key. An empty end
    key cannot be used, because br then refuses to restore more than one file (`docs/br.md`).
    """
    leading = len(last_key) - len(last_key.lstrip(_LAST_BYTE))
    return _LAST_BYTE * max(_LEAST_OPEN_END, leading + 1)


class RawRange(Struct, frozen=True):
    """A RawKV key range `[start_key, end_key)` that was backed up from one column family.

    The bounds are raw user keys.
    """

    start_key: bytes
    end_key: bytes
    cf: str


class BackupMeta(Struct, frozen=True):
    """The metadata of a backup, as stored in its backupmeta file.

    - `start_version`, `end_version`: TSOs; the backup has the changes in `(start, end]`.
    - `backup_size`: the size in bytes, or 0 if it was not recorded.
    - `tables`: the TiDB table schemas that br needs for a restore, or None.
    - `is_partial`: keys are missing because the store was corrupt.
    - `cluster_version`, `br_version`: free text that may have several lines, and must be
      escaped before display.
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


def encode_meta(meta: BackupMeta) -> bytes:
    """Serialize backup metadata deterministically, regardless of the order of its files."""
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
    """Convert a BackupFile to the protobuf File message used in backupmeta."""
    fields = asdict(file)
    del fields["key_check"]
    return backup_pb2.File(**fields)


def read_meta(
    stored: StoredObject,
    source: str,
    open_object: OpenObject,
    most: Callable[[], int] = lambda: MAX_FILES,
) -> BackupMeta:
    """Parse a backupmeta file and the additional metadata files that it refers to.

    - `source`: the name of the file for error messages.
    - `open_object`: a callback that opens an additional metadata file by name.
    - `most`: a callback that returns the largest plausible number of SST files, above which
      the metadata is rejected as corrupt. It is called only for very large backups.
    """
    contents = _Contents(most)
    return contents.of(walk_meta(stored, source, contents, open_object))


class _Contents:
    """Collects all entries of a backupmeta in memory.

    Once the number of SST files reaches `_MANY`, the callback `most` is asked how many files are
    plausible. This keeps corrupt metadata that lists millions of files from exhausting memory.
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
                # An empty time range marks a full backup of early br versions; see
                # `backup_start_ts`.
                start_version=0 if is_empty else file.start_version,
                end_version=file.end_version,
                crc64xor=file.crc64xor,
                total_kvs=file.total_kvs,
                total_bytes=file.total_bytes,
                cf=file.cf,
                size=file.size,
                cipher_iv=file.cipher_iv,
                content=file.content,
                chunk_tags=file.chunk_tags,
            )
        )
        if len(self._files) < _MANY:
            return
        self._limit = self._limit or self._most()
        if len(self._files) > self._limit:
            raise CorruptionError(
                f"the metadata lists at least {len(self._files)} files, of which most are "
                "missing; the backup is corrupt or was not copied completely"
            )

    def add_raw_range(self, raw_range: backup_pb2.RawRange) -> None:
        self._raw_ranges.append(RawRange(raw_range.start_key, raw_range.end_key, raw_range.cf))

    def add_object(self, entry: backup_pb2.File, index: int) -> None:
        found = IndexObject(entry.name, entry.sha256, entry.size, entry.cipher_iv)
        self._objects.setdefault(index, []).append(found)

    def add_schema(self, entry: SchemaEntry) -> None:
        """Keep a table schema in memory, unless the kept schemas already exceed the size limit."""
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
        """Combine the collected files and schemas with backupmeta's other fields, from `head`."""
        return BackupMeta(
            cluster_id=head.cluster_id,
            cluster_version=head.cluster_version,
            files=tuple(self._files),
            start_version=backup_start_ts(head),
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
