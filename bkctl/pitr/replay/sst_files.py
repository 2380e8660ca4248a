"""Write key versions from a log as the SST files of an incremental backup.

The files depend only on the versions, so a resumed command finds the same hashes again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path

from bkctl.codec.memcomparable import encode
from bkctl.codec.strings import ByteStrings
from bkctl.codec.varint import encode_uvarint
from bkctl.mvcc.entries.accounting import Accounting
from bkctl.mvcc.format.keys import DATA_PREFIX, encode_ts
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.pitr.log.versions import LogVersion
from bkctl.repository.backupmeta.meta import ANY_TIME, BackupFile
from bkctl.sst.write.writer import Compression, SstWriter

_FILE_BYTES = 64 << 20
_BUFFERED_BYTES = 512 << 10
_SHORT_VALUE = 255
_PUT, _DELETE = bytes([PUT]), bytes([DELETE])


class BackupFiles:
    """Writes pairs of write CF and default CF files into `folder`, and lists them in `files`.

    `check` is called regularly, and raises to stop the work.
    """

    def __init__(self, folder: Path, end_ts: int, check: Callable[[], None]) -> None:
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
        number = len(self.files)
        writes = _FamilyFile(self._folder, number, "write", self._check)
        values = _FamilyFile(self._folder, number, "default", self._check)
        first = last = b""
        size = 0
        try:
            for version in versions:
                first, last = first or version.key, version.key
                key, value, start = encode(last), version.value, encode_uvarint(version.start_ts)
                if value is None:
                    writes.add(key, version.commit_ts, _DELETE + start, b"")
                elif len(value) <= _SHORT_VALUE:
                    record = b"%b%bv%c%b" % (_PUT, start, len(value), value)
                    writes.add(key, version.commit_ts, record, value)
                else:
                    writes.add(key, version.commit_ts, _PUT + start, None)
                    values.add(key, version.start_ts, value, value)
                size += len(key) + len(value or b"")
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

    def __init__(self, folder: Path, number: int, cf: str, check: Callable[[], None]) -> None:
        self._path, self._cf, self._check = folder / f"{number:06d}_{cf}.sst", cf, check
        self._sst: SstWriter | None = None
        self._totals = Accounting()
        self._records: list[tuple[bytes, bytes]] = []
        self._counted: list[tuple[bytes, bytes]] = []
        self._size = 0

    def add(self, key: bytes, ts: int, record: bytes, counted_value: bytes | None) -> None:
        """Add the value `record` under the encoded `key` and `ts`.

        `counted_value` is the user value for the file's checksum and totals, or None if the other
        column family's file counts it.
        """
        self._records.append((DATA_PREFIX + key + encode_ts(ts), record))
        if counted_value is not None:
            self._counted.append((key, counted_value))
        self._size += len(key) + len(record)
        if self._size >= _BUFFERED_BYTES:
            self._flush()

    def _flush(self) -> None:
        self._check()
        if self._sst is None:
            # A background thread would outlive this file, and workers are forked later.
            self._sst = SstWriter(self._path, Compression(), has_free_core=False)
        self._sst.write_columns(*_columns(self._records))
        if self._counted:
            self._totals.add_entries(*_columns(self._counted))
        self._records, self._counted, self._size = [], [], 0

    def finish(self, start_key: bytes, end_key: bytes, end_ts: int) -> list[BackupFile]:
        """Close the file, and return its entry for backupmeta if it has records."""
        if self._records:
            self._flush()
        if self._sst is None:
            return []
        done, self._sst, totals = self._sst.finish(sync=False), None, self._totals
        entry = BackupFile(
            name=self._path.name,
            sha256=done.sha256,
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


def _columns(pairs: list[tuple[bytes, bytes]]) -> tuple[ByteStrings, ByteStrings]:
    return ByteStrings.of([key for key, _ in pairs]), ByteStrings.of([value for _, value in pairs])
