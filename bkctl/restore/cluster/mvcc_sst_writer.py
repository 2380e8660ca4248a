"""Writes key-value pairs as TiKV's MVCC records, in SST files that `Loader` can ingest.

    write      z key ~ts    P ts [v length value]    a put; values up to 255 bytes are inlined
                            D ts                     a delete
    default    z key ~ts    value                    a value longer than 255 bytes

One timestamp serves as both start and commit timestamp, as in files from TiDB Lightning. Source:
TiKV's TxnSstWriter (components/sst_importer/src/sst_writer.rs).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.sorted_strings import common_with_previous
from bkctl.codec.string_assembly import concatenated
from bkctl.codec.strings import ByteStrings, Mask
from bkctl.codec.varint import encode_uvarint
from bkctl.mvcc.entries.accounting import Accounting
from bkctl.mvcc.entries.sst_properties import MvccPropertiesCollector, RangePropertiesCollector
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.format.raw_keys import encode_data_keys
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.sst.write.writer import Compression, SstWriter
from bkctl.storage.scratch import ScratchReader, append_iv, open_scratch
from bkctl.verify.files.file import DEFAULT, WRITE

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

PIECE_BYTES = 64 << 20
"""The size of keys and values at which a batch of SST files is finished and a new one starts."""

_SHORT_VALUE = 255
_COMPRESSION = Compression("lz4")

Change = tuple[bytes, "bytes | None"]
"""A raw user key, and its value, or None for a delete."""


class RecordFile(Struct, frozen=True):
    """A temporary SST file with records of one column family, ready to be ingested into TiKV.

    The code that ingests the file must delete it afterwards. `properties` are TiKV's table
    properties, if they must be added in the upload. `cipher` is its key as a temporary file.
    `summary`, on request, is its first and last data key, and its totals as in backupmeta.
    """

    path: Path
    family: str
    properties: Mapping[str, bytes] | None = None
    cipher: Cipher | None = None
    summary: tuple[bytes, bytes, Accounting] | None = None

    def open(self) -> ScratchReader:
        """Open the file for reading its plaintext."""
        return open_scratch(self.path, self.cipher)


class TikvProperties:
    """Collects the table properties that TiKV needs to estimate a Region's size and to run GC."""

    def __init__(self, *, has_versions: bool) -> None:
        """`has_versions` says whether the file has write records of transactional data."""
        self._collectors: list[RangePropertiesCollector | MvccPropertiesCollector]
        self._collectors = [RangePropertiesCollector()]
        if has_versions:
            self._collectors.append(MvccPropertiesCollector())

    def add(self, keys: ByteStrings, values: ByteStrings) -> None:
        """Count the file's next records; pass at least one."""
        for each in self._collectors:
            each.add(keys, values)

    def finish(self) -> dict[str, bytes]:
        """Return the properties by name."""
        return {
            name: value for each in self._collectors for name, value in each.properties().items()
        }


def write_records(
    batches: Iterable[PairBatch],
    ts: int,
    folder: Path,
    piece_bytes: int = PIECE_BYTES,
    *,
    cipher: Cipher | None = None,
    sums: bool = False,
) -> Iterator[tuple[RecordFile, ...]]:
    """Write sorted pairs as MVCC records committed at `ts`, and yield the SST files in batches.

    The files have TiKV's table properties. Those of one batch must be ingested together, and its
    default CF file comes first. Batches are written lazily into `folder`, which must not
    be shared, and encrypted with `cipher`. Raise StorageError if writing fails, and CorruptionError
    if the keys are not in ascending order. With `sums`, each file has its `summary`.
    """
    piece, number = _SstBatch(folder, 0, ts, cipher, sums), 0
    try:
        for batch in batches:
            rest = batch
            while len(rest):
                sizes = np.cumsum(rest.keys.lengths + rest.values.lengths)
                count = int(np.searchsorted(sizes, piece_bytes - piece.size)) + 1
                piece.add(rest.slice(0, count))
                rest = rest.slice(count, len(rest))
                if piece.size >= piece_bytes:
                    yield piece.finish()
                    number += 1
                    piece = _SstBatch(folder, number, ts, cipher, sums)
        if piece.size:
            yield piece.finish()
    finally:
        piece.abandon()


class _SstBatch:
    """One batch of SST files: a write CF file, and a default CF file if any value needs it."""

    def __init__(
        self, folder: Path, number: int, ts: int, cipher: Cipher | None, sums: bool
    ) -> None:
        self._ts, self._sums = ts, sums
        self._values = _FamilyWriter(folder / f"{number:06d}_default.sst", DEFAULT, cipher)
        self._writes = _FamilyWriter(folder / f"{number:06d}_write.sst", WRITE, cipher)
        self.size = 0

    def add(self, batch: PairBatch) -> None:
        keys = encode_data_keys(batch.keys, self._ts)
        is_long = ~batch.is_deleted & (batch.values.lengths > _SHORT_VALUE)
        if is_long.any():
            # The SST writer buffers records, which must not keep their entire batches alive.
            long_keys, long_values = keys.take(is_long), batch.values.take(is_long)
            self.size += self._values.add(concatenated(long_keys), concatenated(long_values))
        records = _write_records(batch, ~(batch.is_deleted | is_long), self._ts)
        self.size += self._writes.add(_without_padding(keys), records)
        if self._sums:
            self._values.count(keys, batch.values, is_long)
            self._writes.count(keys, batch.values, ~(batch.is_deleted | is_long))

    def finish(self) -> tuple[RecordFile, ...]:
        return tuple(file for file in (self._values.finish(), self._writes.finish()) if file)

    def abandon(self) -> None:
        """Delete this batch's partly written SST files; finished files are kept."""
        self._values.abandon()
        self._writes.abandon()


def _without_padding(keys: ByteStrings) -> ByteStrings:
    """Pack keys of different lengths into one buffer, and precompute their shared prefix lengths.

    This saves the SST writer the memory for padding every key to the length of the longest.
    """
    if keys.width is not None:
        return keys
    packed = concatenated(keys)
    packed.common = common_with_previous(keys)
    return packed


def _write_records(batch: PairBatch, is_short: Mask, ts: int) -> ByteStrings:
    """Encode the write record of each pair; the values that `is_short` marks are inlined."""
    head = np.frombuffer(bytes([PUT]) + encode_uvarint(ts) + b"v\0", np.uint8)
    heads = np.tile(head, (len(batch), 1))
    lengths = batch.values.lengths * is_short
    heads[batch.is_deleted, 0] = DELETE
    heads[:, -1] = lengths
    return concatenated(
        ByteStrings.of_rows(heads, np.where(is_short, len(head), len(head) - 2)),
        ByteStrings(batch.values.data, batch.values.starts, lengths),
    )


class _FamilyWriter:
    """Writes the SST file of one column family, creating it only if there are records."""

    def __init__(self, path: Path, family: str, cipher: Cipher | None) -> None:
        self._file = RecordFile(path, family, cipher=cipher)
        self._sst: SstWriter | None = None
        self._properties = TikvProperties(has_versions=family == WRITE)
        self._first = self._last = b""
        self._totals: Accounting | None = None

    def add(self, keys: ByteStrings, values: ByteStrings) -> int:
        """Append at least one record, and return the size of the keys and values."""
        if self._sst is None:
            self._sst = SstWriter(self._file.path, _COMPRESSION, cipher=self._file.cipher)
        self._sst.write_columns(keys, values)
        self._properties.add(keys, values)
        self._first, self._last = self._first or keys[0], keys[len(keys) - 1]
        return int(keys.lengths.sum() + values.lengths.sum())

    def count(self, data_keys: ByteStrings, values: ByteStrings, is_own: Mask) -> None:
        """Add the pairs that `is_own` marks to the totals. A pair counts where its value is."""
        self._totals = self._totals or Accounting()
        if not is_own.all():
            data_keys, values = data_keys.take(is_own), values.take(is_own)
        if len(data_keys):
            self._totals.add_entries(data_keys.trimmed(1, TS_SIZE), values)

    def finish(self) -> RecordFile | None:
        if self._sst is None:
            return None
        self._sst.noted.update(self._properties.finish())
        done = self._sst.finish(sync=False)
        append_iv(done.path, done.cipher_iv)
        self._sst = None
        summary = (self._first, self._last, self._totals) if self._totals else None
        return replace(self._file, summary=summary)

    def abandon(self) -> None:
        if self._sst is not None:
            self._sst.abandon()
