"""Write key versions from a log as the SST files of an incremental backup.

The files' contents depend only on the versions, so a resumed command finds the same hashes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.codec.varint import encode_uvarint
from bkctl.mvcc.entries.accounting import Accounting
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.format.raw_keys import encode_data_keys
from bkctl.mvcc.format.version_batch import with_timestamps
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.pitr.log.versions import LogVersion
from bkctl.repository.backup_dir.hashing_reader import HashingReader
from bkctl.repository.backupmeta.meta import ANY_TIME, BackupFile
from bkctl.sst.write.writer import Compression, SstWriter
from bkctl.storage.scratch import append_iv, open_scratch

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_FILE_BYTES = 64 << 20
_BUFFERED_BYTES, _BUFFERED_RECORDS = 1 << 20, 4096
_SHORT_VALUE = 255
_PUT, _DELETE = bytes([PUT]), bytes([DELETE])
_varint = lru_cache(maxsize=1 << 14)(encode_uvarint)


class BackupFiles:
    """Writes pairs of write CF and default CF files into `folder`, and lists them in `files`.

    `check` is called regularly, and raises to stop the work. The files' names start with `prefix`.
    `cipher` encrypts them as temporary files; their entries describe the plaintext.
    """

    def __init__(
        self,
        folder: Path,
        end_ts: int,
        check: Callable[[], None],
        prefix: str = "",
        *,
        cipher: Cipher | None = None,
    ) -> None:
        self._prefix, self._cipher = prefix, cipher
        self._folder, self._end_ts, self._check = folder, end_ts, check
        self.files: list[BackupFile] = []

    def write(self, versions: Iterable[LogVersion]) -> None:
        """Write versions of distinct keys, which are in key order, into new files."""
        remaining = iter(versions)
        while self._write_pair(remaining):
            pass

    def _write_pair(self, versions: Iterable[LogVersion]) -> bool:
        """Write one write CF file and one default CF file; return whether they are full.

        If they are, `versions` may have more items for the next files.
        """
        number = f"{self._prefix}{len(self.files):06d}"
        writes = _FamilyFile(self._folder, number, "write", self._check, self._cipher)
        values = _FamilyFile(self._folder, number, "default", self._check, self._cipher)
        first = last = b""
        size = 0
        try:
            for version in versions:
                first, last = first or version.key, version.key
                key, value, start = last, version.value, _varint(version.start_ts)
                if value is None:
                    writes.add(key, version.commit_ts, _DELETE + start, b"")
                elif len(value) <= _SHORT_VALUE:
                    record = b"%b%bv%c%b" % (_PUT, start, len(value), value)
                    writes.add(key, version.commit_ts, record, value)
                else:
                    writes.add(key, version.commit_ts, _PUT + start, None)
                    values.add(key, version.start_ts, value, value)
                size += (len(key) // 8 + 1) * 9 + len(value or b"")
                if size >= _FILE_BYTES:
                    break
            for family in (values, writes):
                self.files += family.finish(first, last + b"\0", self._end_ts)
        finally:
            values.abandon()
            writes.abandon()
        return size >= _FILE_BYTES


class _FamilyFile:
    """The SST file of one column family, which is created only if it gets records."""

    def __init__(
        self, folder: Path, number: str, cf: str, check: Callable[[], None], cipher: Cipher | None
    ) -> None:
        self._cipher = cipher
        self._path, self._cf, self._check = folder / f"{number}_{cf}.sst", cf, check
        self._sst: SstWriter | None = None
        self._totals = Accounting()
        self._records: list[tuple[bytes, int, bytes, bytes | None]] = []
        self._size = 0

    def add(self, key: bytes, ts: int, record: bytes, counted_value: bytes | None) -> None:
        """Add the value `record` under the raw user `key` and `ts`.

        `counted_value` is the user value for the file's checksum and totals, or None if the other
        column family's file counts it.
        """
        self._records.append((key, ts, record, counted_value))
        self._size += len(key) + len(record)
        if self._size >= _BUFFERED_BYTES or len(self._records) == _BUFFERED_RECORDS:
            self._flush()

    def _flush(self) -> None:
        self._check()
        if self._sst is None:
            # A background thread would outlive this file, and workers are forked later.
            self._path.unlink(missing_ok=True)  # A lost worker can have left it.
            self._sst = SstWriter(
                self._path, Compression(), cipher=self._cipher, has_free_core=False
            )
        keys, times, records, counted = zip(*self._records, strict=True)
        encoded = encode_data_keys(ByteStrings.of(keys), 0)
        self._sst.write_columns(
            with_timestamps(encoded, np.array(times, np.uint64)), ByteStrings.of(records)
        )
        if values := [each for each in counted if each is not None]:
            own = encoded.take(np.array([each is not None for each in counted]))
            self._totals.add_entries(own.trimmed(1, TS_SIZE), ByteStrings.of(values))
        self._records, self._size = [], 0

    def finish(self, start_key: bytes, end_key: bytes, end_ts: int) -> list[BackupFile]:
        """Close the file, and return its entry for backupmeta if it has records."""
        if self._records:
            self._flush()
        if self._sst is None:
            return []
        done, self._sst, totals = self._sst.finish(sync=False), None, self._totals
        sha256 = done.sha256
        if self._cipher is not None:
            append_iv(self._path, done.cipher_iv)
            with open_scratch(self._path, self._cipher) as plain:
                sha256 = HashingReader(plain).digest()
        entry = BackupFile(
            name=self._path.name,
            sha256=sha256,
            start_key=start_key,
            end_key=end_key,
            start_version=ANY_TIME,
            end_version=end_ts,
            crc64xor=totals.crc64xor,
            total_kvs=totals.total_kvs,
            total_bytes=totals.total_bytes,
            cf=self._cf,
            size=done.size,
        )
        return [entry]

    def abandon(self) -> None:
        if self._sst is not None:
            self._sst.abandon()
