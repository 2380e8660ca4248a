"""Writes key-value pairs as TiKV's MVCC records, in SST files that `Loader` can ingest.

    write      z key ~ts    P ts [v length value]    a put; values up to 255 bytes are inlined
                            D ts                     a delete
    default    z key ~ts    value                    a value longer than 255 bytes

One timestamp serves as both start and commit timestamp, as in files from TiDB Lightning. Source:
TiKV's TxnSstWriter (components/sst_importer/src/sst_writer.rs).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from msgspec import Struct

from bkctl.codec.varint import encode_uvarint
from bkctl.maintain.check.file import DEFAULT, WRITE
from bkctl.mvcc.format.keys import versioned_key
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.sst.write.writer import Compression, SstWriter

PIECE_BYTES = 64 << 20
"""The size of keys and values at which a batch of SST files is finished and a new one starts."""

_SHORT_VALUE = 255
_BUFFERED_BYTES = 512 << 10
_COMPRESSION = Compression("lz4")

Change = tuple[bytes, "bytes | None"]
"""A raw user key, and its value, or None for a delete."""


class RecordFile(Struct, frozen=True):
    """A temporary SST file with records of one column family, ready to be ingested into TiKV.

    The code that ingests the file must delete it afterwards.
    """

    path: Path
    family: str


def write_records(
    changes: Iterable[Change], ts: int, folder: Path, piece_bytes: int = PIECE_BYTES
) -> Iterator[tuple[RecordFile, ...]]:
    """Write sorted changes as MVCC records committed at `ts`, and yield the SST files in batches.

    In each batch the default CF file comes first. Ingest the files in that order, or a reader may
    find a write record without its value. Batches are written lazily into `folder`, which must not
    be shared. Raise StorageError if writing fails, and CorruptionError if the keys are not in
    ascending order.
    """
    piece, number = _Piece(folder, 0, ts), 0
    try:
        for raw_key, value in changes:
            piece.add(raw_key, value)
            if piece.size >= piece_bytes:
                yield piece.finish()
                number += 1
                piece = _Piece(folder, number, ts)
        if piece.size:
            yield piece.finish()
    finally:
        piece.abandon()


class _Piece:
    """One batch of SST files: a write CF file, and a default CF file if any value needs it."""

    def __init__(self, folder: Path, number: int, ts: int) -> None:
        self._ts, start_ts = ts, encode_uvarint(ts)
        self._put, self._delete = bytes([PUT]) + start_ts, bytes([DELETE]) + start_ts
        self._values = _FamilyWriter(folder / f"{number:06d}_default.sst", DEFAULT)
        self._writes = _FamilyWriter(folder / f"{number:06d}_write.sst", WRITE)
        self.size = 0

    def add(self, raw_key: bytes, value: bytes | None) -> None:
        key = versioned_key(raw_key, self._ts)
        record = self._delete
        if value is not None:
            record = self._put
            if len(value) <= _SHORT_VALUE:
                record += b"v" + bytes([len(value)]) + value
            else:
                self._values.add(key, value)
                self.size += len(key) + len(value)
        self._writes.add(key, record)
        self.size += len(key) + len(record)

    def finish(self) -> tuple[RecordFile, ...]:
        return tuple(file for file in (self._values.finish(), self._writes.finish()) if file)

    def abandon(self) -> None:
        """Delete this batch's partly written SST files; finished files are kept."""
        self._values.abandon()
        self._writes.abandon()


class _FamilyWriter:
    """Writes the SST file of one column family, creating it only if there are records."""

    def __init__(self, path: Path, family: str) -> None:
        self._file = RecordFile(path, family)
        self._sst: SstWriter | None = None
        self._keys: list[bytes] = []
        self._values: list[bytes] = []
        self._size = 0

    def add(self, key: bytes, value: bytes) -> None:
        self._keys.append(key)
        self._values.append(value)
        self._size += len(key) + len(value)
        if self._size >= _BUFFERED_BYTES:
            self._flush()

    def finish(self) -> RecordFile | None:
        if self._keys:
            self._flush()
        if self._sst is None:
            return None
        self._sst.finish(sync=False)
        self._sst = None
        return self._file

    def abandon(self) -> None:
        if self._sst is not None:
            self._sst.abandon()

    def _flush(self) -> None:
        if self._sst is None:
            self._sst = SstWriter(self._file.path, _COMPRESSION)
        self._sst.write(self._keys, self._values)
        self._keys, self._values, self._size = [], [], 0
