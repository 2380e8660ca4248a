"""Write log backups as TiKV does for `br log start`.

log = LogWriter(folder, start_ts=10)
log.put(key, b"value", start_ts=11, commit_ts=12)
log.finish(checkpoint=20)
"""

from __future__ import annotations

import hashlib
import json
import os
import struct
from collections import defaultdict
from pathlib import Path

import zstandard
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from bkctl.codec.encryption.cipher import Cipher
from bkctl.codec.memcomparable import encode
from bkctl.codec.proto import backup_pb2
from bkctl.codec.proto.log_backup_pb2 import DataFileInfo, Metadata
from bkctl.codec.varint import decode_uvarint, encode_uvarint
from bkctl.mvcc.format.keys import decode_ts, encode_ts
from bkctl.tidb.tablecodec import TablePart, hash_range, table_of


class LogWriter:
    """A log backup in `folder`. `key` or `master_key`, of 32 bytes, encrypts it."""

    def __init__(
        self,
        folder: Path,
        start_ts: int,
        cluster_id: int = 0,
        *,
        version: int = 2,
        key: bytes | None = None,
        master_key: bytes | None = None,
    ) -> None:
        self.folder, self._version, self._key, self._master_key = folder, version, key, master_key
        self._parts: dict[tuple, list[tuple[bytes, bytes]]] = defaultdict(list)
        self._flushes, self._start_ts = 0, start_ts
        self.region_of = lambda raw_key: 0
        meta = backup_pb2.BackupMeta(cluster_id=cluster_id, start_version=start_ts)
        self._write("backupmeta", meta.SerializeToString())
        self._write("backup.lock", b"DO NOT DELETE\n")

    def record(self, cf: str, raw_key: bytes, ts: int, value: bytes, *, adds: bool = True) -> None:
        """Add one record as it is to the next flush."""
        part = raw_key.startswith(b"m"), table_of(raw_key) or 0, cf, adds, self.region_of(raw_key)
        self._parts[part].append((encode(raw_key) + encode_ts(ts), value))

    def put(self, raw_key: bytes, value: bytes, start_ts: int, commit_ts: int) -> None:
        record = b"P" + encode_uvarint(start_ts)
        if len(value) > 255:
            self.record("default", raw_key, start_ts, value)
        else:
            record += b"v" + bytes([len(value)]) + value
        self.record("write", raw_key, commit_ts, record)

    def delete(self, raw_key: bytes, start_ts: int, commit_ts: int) -> None:
        self.record("write", raw_key, commit_ts, b"D" + encode_uvarint(start_ts))

    def lock(self, raw_key: bytes, start_ts: int, commit_ts: int) -> None:
        self.record("write", raw_key, commit_ts, b"L" + encode_uvarint(start_ts))

    def roll_back(self, raw_key: bytes, start_ts: int) -> None:
        self.record("default", raw_key, start_ts, b"", adds=False)
        self.record("write", raw_key, start_ts, b"R" + encode_uvarint(start_ts))

    def meta(self, name: bytes, field: bytes, document: dict | None, commit_ts: int) -> None:
        """Set or delete a field of a meta hash, such as `Table:100` of `DB:2`."""
        raw_key = hash_range(name, field)[0]
        if document is None:
            self.delete(raw_key, commit_ts - 1, commit_ts)
        else:
            self.put(
                raw_key, json.dumps(document, separators=",:").encode(), commit_ts - 1, commit_ts
            )

    def job(self, job_id: int, document: dict, commit_ts: int) -> None:
        """Add a finished DDL job to the history."""
        self.meta(b"DDLJobHistory", job_id.to_bytes(8, "big"), document, commit_ts)

    def without_filter(self) -> LogWriter:
        """Add an index entry of a system table, which TiDB soon writes under any such task."""
        self.put(TablePart(3, 1).prefix + b"\1", b"0", self._start_ts - 1, self._start_ts)
        return self

    def flush(self) -> None:
        """Write the records that were added since the last flush."""
        if not self._parts:
            return
        self._flushes += 1
        metadata, content = Metadata(meta_version=self._version - 1), b""
        path = f"v1/20260101/00/1/{self._flushes}-0.log"
        group = metadata.file_groups.add(path=path) if self._version > 1 else None
        for number, (part, records) in enumerate(self._parts.items()):
            info, plain = _describe(*part[:4], records)
            metadata.min_ts = min(metadata.min_ts or info.min_ts, info.min_ts)
            metadata.max_ts = max(metadata.max_ts, info.max_ts)
            if group is None:
                info.path = f"v1/20260101/00/1/t{info.table_id}/{self._flushes}-{number}.log"
                self._write(info.path, plain)
                metadata.files.append(info)
                continue
            stored = self._encrypt(info, zstandard.compress(plain, 1))
            info.compression_type = 3
            info.range_offset, info.range_length = len(content), len(stored)
            content += stored
            group.parts.append(info)
        if group is not None:
            group.length = len(content)
            self._write(path, content)
        self._write(f"v1/backupmeta/{self._flushes}-0.meta", metadata.SerializeToString())
        self._parts.clear()

    def finish(self, checkpoint: int) -> Path:
        """Flush, declare the log complete up to `checkpoint`, and return its folder."""
        self.flush()
        self._write("v1/global_checkpoint/1.ts", checkpoint.to_bytes(8, "little"))
        return self.folder

    def _encrypt(self, info: DataFileInfo, data: bytes) -> bytes:
        key, encryption = self._key, info.encryption
        if self._master_key is not None:
            key, nonce = os.urandom(32), os.urandom(12)
            sealed = AESGCM(self._master_key).encrypt(nonce, key, None)
            metadata = {"method": b"aes256-gcm", "iv": nonce, "aes_gcm_tag": sealed[-16:]}
            encryption.master_key_based.data_keys.add(metadata=metadata, content=sealed[:-16])
        elif key is not None:
            encryption.plain_text_data_key.SetInParent()
        else:
            return data
        encryption.iv, context = Cipher("aes256-ctr", key).begin_file()
        stored = context.update(data)
        encryption.method, encryption.checksum = 4, hashlib.sha256(stored).digest()
        return stored

    def _write(self, name: str, data: bytes) -> None:
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_bytes(data)


def _describe(
    is_meta: bool, table_id: int, cf: str, adds: bool, records: list[tuple[bytes, bytes]]
) -> tuple[DataFileInfo, bytes]:
    size = struct.Struct("<I").pack
    plain = b"".join(size(len(key)) + key + size(len(value)) + value for key, value in records)
    times = [decode_ts(key[-8:]) for key, _ in records]
    starts = [decode_uvarint(value, 1)[0] for _, value in records if cf == "write" and value]
    info = DataFileInfo(
        sha256=hashlib.sha256(plain).digest(),
        number_of_entries=len(records),
        min_ts=min(times),
        max_ts=max(times),
        min_start_ts=min(starts or times),
        start_key=min(records)[0],
        end_key=max(records)[0],
        cf=cf,
        type=int(adds),
        is_meta=is_meta,
        table_id=table_id,
        length=len(plain),
    )
    return info, plain
