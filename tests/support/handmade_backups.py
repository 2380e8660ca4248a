"""Build valid or invalid backups file by file, and verify them without worker processes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.codec.varint import encode_uvarint
from bkctl.mvcc.entries.accounting import Accounting
from bkctl.mvcc.format.keys import versioned_key
from bkctl.mvcc.format.write import parse_write
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta, encode_meta
from bkctl.sst.write.writer import Compression, SstWriter
from bkctl.storage.local import LocalStorage
from bkctl.verify.files.file import Finding, PairCheck, group_files_by_range
from bkctl.verify.files.metadata import check_metadata
from tests.support.plain_readers import count_record

START_TS, END_TS = 0, 100
Record = tuple[bytes, bytes]


def write_record(kind: bytes, start_ts: int, short_value: bytes | None = None) -> bytes:
    short = b"" if short_value is None else b"v" + bytes([len(short_value)]) + short_value
    return kind + encode_uvarint(start_ts) + short


def put(raw_key: bytes, commit_ts: int, value: bytes | None = b"v", start_ts: int = 5) -> Record:
    """Return the write CF record of a put; if `value` is None, it refers to the default CF."""
    return versioned_key(raw_key, commit_ts), write_record(b"P", start_ts, value)


class MadeBackup:
    """Builds the backup `b` in the repository `path/repo`."""

    def __init__(self, path: Path, **settings: Any) -> None:
        self.repository = path / "repo"
        self.folder = self.repository / "b"
        self.storage = LocalStorage(self.repository)
        self.files: list[BackupFile] = []
        self.settings = {"start_version": START_TS, "end_version": END_TS, **settings}
        self.folder.mkdir(parents=True)

    @property
    def is_raw(self) -> bool:
        return bool(self.settings.get("is_raw_kv"))

    @property
    def backup_dir(self) -> BackupDir:
        return BackupDir(self.storage, "b")

    def add(self, cf: str, records: list[Record], **claims: Any) -> BackupFile:
        """Add an SST file with correct metadata, except for the fields that `claims` overrides."""
        name = claims.pop("name", f"1_2_3_{len(self.files)}_{cf}.sst")
        writer = SstWriter(self.folder / name, Compression())
        writer.write([key for key, _ in records], [value for _, value in records])
        sst = writer.finish()
        counted = Accounting() if "total_kvs" in claims else self._count(cf, records)
        file = BackupFile(
            name=name,
            sha256=sst.sha256,
            start_key=b"",
            end_key=b"",
            start_version=int(self.settings["start_version"]),
            end_version=int(self.settings["end_version"]),
            crc64xor=counted.crc64xor,
            total_kvs=counted.total_kvs,
            total_bytes=counted.total_bytes,
            cf=cf,
            size=sst.size,
        )
        self.files.append(replace(file, **claims))
        return self.files[-1]

    def _count(self, cf: str, records: list[Record]) -> Accounting:
        counted = Accounting()
        for key, value in records:
            if self.is_raw:
                counted.add_raw(ByteStrings.of([key]), ByteStrings.of([value]))
            elif cf == "default":
                count_record(counted, key[1:-8], value)
            elif (record := parse_write(value)).short_value is not None:
                count_record(counted, key[1:-8], record.short_value)
            elif value[:1] == b"D":
                count_record(counted, key[1:-8], b"")
        return counted

    def publish(self) -> None:
        """Write backupmeta without validating it."""
        settings: dict[str, Any] = {
            "cluster_id": 1,
            "cluster_version": "",
            "files": tuple(self.files),
        }
        self.storage.write("b/backupmeta", encode_meta(BackupMeta(**(settings | self.settings))))

    def check(self, *, deep: bool = True) -> list[Finding]:
        """Verify the added files, and return the findings."""
        return check_files(self.backup_dir, self.files, is_raw=self.is_raw, deep=deep)


def existing(repository: Path, name: str) -> BackupDir:
    return BackupDir(LocalStorage(repository), name)


def check_files(
    backup_dir: BackupDir, files: list[BackupFile], *, is_raw: bool = False, deep: bool = True
) -> list[Finding]:
    """Verify files in this process, and return the findings."""
    return [
        finding
        for pair in group_files_by_range(files, is_raw)
        for finding in PairCheck(
            backup_dir, pair, is_raw=is_raw, deep=deep, advance=lambda kvs, plain_bytes: None
        ).run()
    ]


def check_all(repository: Path, name: str, *, deep: bool = True) -> list[Finding]:
    """Verify a backup's metadata and files in this process, and return the findings."""
    backup_dir = existing(repository, name)
    description = check_metadata(backup_dir)
    found = list(description.findings)
    if (meta := description.meta) is not None:
        found += check_files(backup_dir, list(meta.files), is_raw=meta.is_raw_kv, deep=deep)
    return found
