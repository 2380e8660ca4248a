"""Check a backup against the requirements of `br restore full`, `db` and `table`.

The checks read the backup as br does, using only protobuf and JSON. The rules come from TiDB's
packages metautil, snap_client, restore/utils and checksum; README.md locates each rule.
"""

from __future__ import annotations

import functools
import hashlib
import json
import struct
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from operator import xor
from pathlib import Path
from typing import Any

from bkctl.codec.proto import backup_pb2

PUBLIC = 5


def decode_table_id(key: bytes) -> int:
    """Return a key's table ID, or 0 if it is not a table key, like tablecodec.DecodeTableID."""
    if not key.startswith(b"t") or len(key) < 9:
        return 0
    return int(struct.unpack(">Q", key[1:9])[0]) - (1 << 63)


def encoded_id(number: int) -> bytes:
    return struct.pack(">Q", number + (1 << 63))


class TablesArchive:
    """A backup with table schemas; `read` and `sizes` return a file's content and size by name.

    For an encrypted index file, `read` also gets the IV.
    """

    def __init__(self, read: Callable[..., bytes], sizes: Mapping[str, int]) -> None:
        self._read, self._sizes = read, sizes
        self.meta = backup_pb2.BackupMeta.FromString(read("backupmeta"))
        self.index_problems: list[str] = []
        self.files = [*self.meta.files]
        for node in self._leaves(self.meta.file_index):
            self.files += node.data_files
        self.schemas = [*self.meta.schemas]
        for node in self._leaves(self.meta.schema_index):
            self.schemas += node.schemas

    @classmethod
    def in_folder(cls, folder: Path) -> TablesArchive:
        """Open the backup in a local directory."""
        sizes = {path.name: path.stat().st_size for path in folder.iterdir()}
        return cls(lambda name: (folder / name).read_bytes(), sizes)

    def _leaves(self, root: backup_pb2.MetaFile) -> Iterator[backup_pb2.MetaFile]:
        """Yield the leaves of a metadata index, like br's walkLeafMetaFile."""
        if not root.meta_files:
            yield root
        for entry in root.meta_files:
            data = self._read(entry.name, *filter(None, [entry.cipher_iv]))
            if hashlib.sha256(data).digest() != entry.sha256 or len(data) != entry.size:
                self.index_problems.append(f"{entry.name}: another hash or size")
            node = backup_pb2.MetaFile.FromString(data)
            if node.meta_files:
                self.index_problems.append(f"{entry.name}: the index is deeper than br goes")
            yield node

    def tables(self) -> dict[tuple[str, str], tuple[dict[str, Any], backup_pb2.Schema]]:
        """Return each table's TableInfo and Schema message, by database and table name."""
        return {
            (json.loads(each.db)["db_name"]["O"], (info := json.loads(each.table))["name"]["O"]): (
                info,
                each,
            )
            for each in self.schemas
            if each.table
        }

    def problems(self) -> list[str]:
        """Return the reasons why br would fail to restore the backup."""
        return [
            *self.index_problems,
            *self._head(),
            *self._schemas(),
            *self._files(),
            *self._pairs(),
        ]

    def _head(self) -> Iterator[str]:
        meta = self.meta
        if meta.is_raw_kv or meta.is_txn_kv:
            yield "is marked as raw or transactional: br would not read its schemas"
        if meta.start_version not in (0, meta.end_version):
            yield "counts as incremental"
        if meta.new_collations_enabled not in ("True", "False"):
            yield "new_collations_enabled is not said: br refuses that"
        if meta.backup_schema_version > 1:
            yield "backup_schema_version is beyond what br knows"
        if meta.version not in (0, 1):
            yield "an unknown version"

    def _schemas(self) -> Iterator[str]:
        databases = set()
        ids: set[int] = set()
        for schema in self.schemas:
            database = json.loads(schema.db)
            name = database["db_name"]["L"]
            if name in ("mysql", "sys", "workload_schema"):
                yield f"{name}: a system database must have another name"
            if not schema.table:
                if name in databases:
                    yield f"{name}: is told to be empty and is not"
                continue
            databases.add(name)
            table = json.loads(schema.table)
            if any(each["state"] != PUBLIC for each in table["index_info"] or ()):
                yield f"{name}: an index that is not finished"
            own = {table["id"], *(part["id"] for part in _partitions(table))}
            if own & ids:
                yield f"{name}: a table's id is there twice"
            ids |= own

    def _prefixes(self) -> Iterator[tuple[int, bytes]]:
        """Yield the table or partition ID and the key prefix of each rule of GetRewriteRules."""
        for table, _ in self.tables().values():
            for physical in (table["id"], *(part["id"] for part in _partitions(table))):
                start = b"t" + encoded_id(physical)
                yield physical, start + b"_r"
                for index in table["index_info"] or ():
                    yield physical, start + b"_i" + encoded_id(index["id"])

    def _files(self) -> Iterator[str]:
        """Yield the violations of br's rules for data files.

        They come from ReadSchemasFiles, mapTableToFiles, ValidateFileRewriteRule and the importer.
        """
        rules: defaultdict[int, list[bytes]] = defaultdict(list)
        for physical, prefix in self._prefixes():
            rules[physical].append(prefix)
        sums: defaultdict[int, list[backup_pb2.File]] = defaultdict(list)
        for file in self.files:
            table_id = decode_table_id(file.start_key)
            sums[table_id].append(file)
            if table_id == 0 or table_id != decode_table_id(file.end_key):
                yield f"{file.name}: not of one table; br panics"
            both = [
                prefix
                for prefix in rules[table_id]
                if file.start_key.startswith(prefix) and file.end_key.startswith(prefix)
            ]
            if len(both) != 1:
                yield f"{file.name}: not of one rewrite prefix"
            if self._sizes.get(file.name) != file.size:
                yield f"{file.name}: not as long as it says"
            family = "default" if "default" in file.name else "write"
            if "_" not in file.name or family != file.cf or family not in file.name:
                yield f"{file.name}: br takes it for another family's"
        for (database, name), (table, schema) in self.tables().items():
            own = [
                file
                for physical in {table["id"], *(part["id"] for part in _partitions(table))}
                for file in sums[physical]
            ]
            found = (
                functools.reduce(xor, (file.crc64xor for file in own), 0),
                sum(file.total_kvs for file in own),
                sum(file.total_bytes for file in own),
            )
            if found != (schema.crc64xor, schema.total_kvs, schema.total_bytes):
                yield f"{database}.{name}: its checksum is not that of its files"

    def _pairs(self) -> Iterator[str]:
        """Yield the violations of MergeAndRewriteFileRanges."""
        ends: defaultdict[bytes, set[bytes]] = defaultdict(set)
        for file in self.files:
            ends[file.start_key].add(file.end_key)
        reached = b""
        for start in sorted(ends):
            if len(ends[start]) > 1:
                yield f"{start.hex()}: the files of a range end at different keys; br panics"
            if start < reached:
                yield f"{start.hex()}: ranges overlap"
            reached = max(ends[start])
            if reached <= start:
                yield f"{start.hex()}: an empty range"


def _partitions(table: dict[str, Any]) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = (table["partition"] or {}).get("definitions") or []
    return found
