"""Build backups in the layout of br and TiKV, one protobuf message at a time.

TiKV sets a `cipher_iv` for each file, even if the file is not encrypted.
"""

from __future__ import annotations

import hashlib
import json
import os
from pathlib import Path

from bkctl.codec.encryption.cipher import Cipher
from bkctl.codec.proto import backup_pb2
from bkctl.codec.strings import ByteStrings
from bkctl.mvcc.entries.accounting import Accounting
from bkctl.mvcc.format.write import parse_write
from bkctl.mvcc.scan.raw_scan import account_raw
from bkctl.sst.write.writer import Compression, SstWriter
from tests.support.handmade_backups import Record
from tests.support.plain_readers import count_record

END_TS = 100
BR = "BR\nRelease Version: v8.5.4\nGit Branch: HEAD\n"


def schema(database: str, table: str = "", table_id: int = 0) -> backup_pb2.Schema:
    """Return the Schema message of a table, or of an empty database if `table` is empty."""
    about = {"id": 2, "db_name": {"O": database, "L": database.lower()}, "state": 5}
    message = backup_pb2.Schema(db=json.dumps(about).encode())
    if table:
        info = {"id": table_id, "name": {"O": table, "L": table.lower()}, "state": 5}
        message.table = json.dumps(info | {"cols": [], "index_info": None}).encode()
    return message


class BrArchive:
    """A br backup in `folder`; `meta` is its backupmeta, which may be changed until `publish`."""

    def __init__(self, folder: Path, cipher: Cipher | None = None, **fields: object) -> None:
        self.folder, self.cipher = folder, cipher
        self.objects = 0
        self.meta = backup_pb2.BackupMeta(
            cluster_id=7,
            cluster_version='"8.5.4"\n',
            br_version=BR,
            end_version=END_TS,
            ddls=b"[]",
        )
        self.meta.MergeFrom(backup_pb2.BackupMeta(**fields))  # type: ignore[arg-type]
        (folder / "1").mkdir(parents=True)

    def file(
        self, cf: str, records: list[Record], keys: tuple[bytes, bytes] = (b"", b"")
    ) -> backup_pb2.File:
        """Write an SST file of store 1, and return its File message without adding it to `meta`."""
        number = sum(1 for _ in (self.folder / "1").iterdir())
        key_hash = hashlib.sha256(keys[0]).hexdigest()
        name = f"1/{number}_3_{key_hash}_1797956176077_{cf}.sst"
        writer = SstWriter(self.folder / name, Compression(), cipher=self.cipher)
        writer.write([key for key, _ in records], [value for _, value in records])
        sst = writer.finish()
        counted = self._count(cf, records)
        return backup_pb2.File(
            name=name,
            sha256=sst.sha256,
            start_key=keys[0],
            end_key=keys[1],
            end_version=self.meta.end_version,
            crc64xor=counted.crc64xor,
            total_kvs=counted.total_kvs,
            total_bytes=counted.total_bytes,
            cf=cf,
            size=sst.size,
            cipher_iv=sst.cipher_iv or os.urandom(16),
        )

    def add(
        self, cf: str, records: list[Record], keys: tuple[bytes, bytes] = (b"", b"")
    ) -> backup_pb2.File:
        """Write an SST file, list it directly in backupmeta, and return its File message."""
        self.meta.files.append(self.file(cf, records, keys))
        return self.meta.files[-1]

    def put(self, index: str, kind: str, node: backup_pb2.MetaFile) -> str:
        """Write an index node to its own file, as in metadata version 1, and return its name."""
        data = node.SerializeToString()
        self.objects += 1
        name = f"backupmeta.{kind}.{self.objects:09d}"
        (self.folder / name).write_bytes(data)
        root: backup_pb2.MetaFile = getattr(self.meta, index)
        root.meta_files.add(name=name, sha256=hashlib.sha256(data).digest(), size=len(data))
        self.meta.version = 1
        return name

    def put_statistics(self, table_id: int, content: bytes) -> backup_pb2.StatsFileIndex:
        """Write a table's statistics to a separate file, as br does if they are large."""
        name = f"backupmeta.schema.stats.{table_id:09d}"
        (self.folder / name).write_bytes(content)
        return backup_pb2.StatsFileIndex(
            name=name,
            sha256=hashlib.sha256(content).digest(),
            size_enc=len(content),
            size_ori=len(content),
        )

    def publish(self) -> Path:
        """Write backupmeta, and return the backup's directory."""
        (self.folder / "backupmeta").write_bytes(self.meta.SerializeToString())
        return self.folder

    def _count(self, cf: str, records: list[Record]) -> Accounting:
        counted = Accounting()
        if self.meta.is_raw_kv:
            keys, values = map(ByteStrings.of, zip(*records, strict=True))
            account_raw(counted, keys, values, self.meta.api_version)
            return counted
        for key, value in records:
            if cf == "default":
                count_record(counted, key[1:-8], value)
            elif (short := parse_write(value).short_value) is not None:
                count_record(counted, key[1:-8], short)
        return counted
