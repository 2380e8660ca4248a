"""Build stores with all kinds of SST blocks: unchanged, overwritten, split and hidden."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from rocksdict import (
    AccessType,
    BlockBasedOptions,
    BottommostLevelCompaction,
    ChecksumType,
    CompactOptions,
    DataBlockIndexType,
    DBCompressionType,
    IngestExternalFileOptions,
    Options,
    Rdict,
    SstFileWriter,
    WriteBatch,
)

from bkctl.codec.memcomparable import encode
from bkctl.codec.varint import encode_uvarint

MAX_TS = (1 << 64) - 1
OLD, NEW = 1000, 2000
"""Rows at the bottom are committed up to `OLD`, later changes up to `NEW`."""

_FAMILIES = ("write", "lock", "raft")
_IDENT = b"\x08\x07\x10\x01"
_CODECS = {
    "zstd": DBCompressionType.zstd,
    "lz4": DBCompressionType.lz4,
    "snappy": DBCompressionType.snappy,
    "none": DBCompressionType.none,
}

Record = tuple[str, bytes, bytes]
"""A column family, a key, a value."""


def raw_key(row: int) -> bytes:
    return b"row%07d" % row + b"x" * (row // 500 % 3 * (row % 9))


def versioned(row: int, ts: int) -> bytes:
    return b"z" + encode(raw_key(row)) + (MAX_TS - ts).to_bytes(8, "big")


@dataclass
class LayeredStore:
    """A store with up to `rows` rows. Initially, every second row exists."""

    path: Path
    codec: str
    rows: int
    rng: random.Random
    committed: dict[int, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._options = self._draw_options()
        self._db = Rdict(
            str(self.path),
            self._options,
            column_families=dict.fromkeys(_FAMILIES, self._options),
            access_type=AccessType.read_write(),
        )
        self._handles = {
            name: self._db.get_column_family_handle(name) for name in ("default", *_FAMILIES)
        }
        self._write(("default", b"\x01\x01", _IDENT))

    def _draw_options(self) -> Options:
        rng, table, options = self.rng, BlockBasedOptions(), Options(raw_mode=True)
        table.set_format_version(rng.choice([2, 4, 5, 6]))
        checksum = rng.choice([ChecksumType.crc32c, ChecksumType.crc32c, ChecksumType.xxhash64])
        table.set_checksum_type(checksum())
        table.set_block_size(rng.choice([256, 600, 1000]))
        table.set_block_restart_interval(rng.choice([1, 7, 16]))
        if rng.random() < 0.1:
            table.set_data_block_index_type(DataBlockIndexType.binary_and_hash())
        options.create_if_missing(True)
        options.create_missing_column_families(True)
        options.set_disable_auto_compactions(True)
        options.set_compression_type(_CODECS[self.codec]())
        if self.codec == "zstd" and rng.random() < 0.1:
            options.set_compression_options(-14, 3, 0, 4096)  # with a dictionary
        options.set_target_file_size_base(rng.choice([1 << 16, 1 << 20]))
        options.set_block_based_table_factory(table)
        return options

    def fill(self) -> None:
        """Write every second row with an old timestamp, and compact to the bottom level."""
        for row in range(0, self.rows, 2):
            for _ in range(1 + (self.rng.random() < 0.01)):
                self._write(*self._put(row, self.rng.randint(2, OLD)))
        self._compact(None, None)

    def change(self) -> None:
        """Apply a random operation, such as a put, delete, GC or ingestion, to a range of rows."""
        first = self.rng.randrange(self.rows)
        length = int(self.rows ** self.rng.uniform(0, 0.8))
        rows = range(first, min(first + length, self.rows), self.rng.choice([1, 1, 2, 40]))
        kind = self.rng.choice(["put", "put", "delete", "pass", "collect", "ingest", "compact"])
        if kind == "put":
            self._write(*(record for row in rows for record in self._put(row, self._next_ts())))
        elif kind == "collect":
            for row in rows:
                if row in self.committed:
                    self._delete(versioned(row, self.committed.pop(row)))
        elif kind == "ingest":
            self._ingest(rows)
        elif kind == "compact":
            self._compact(versioned(rows[0], MAX_TS), versioned(rows[-1], 0))
        else:
            mark = b"D" if kind == "delete" else self.rng.choice([b"L", b"R"])
            for row in rows:
                ts = self._next_ts()
                self._write(("write", versioned(row, ts), mark + encode_uvarint(ts - 1)))
        if self.rng.random() < 0.5:
            self._flush()

    def close(self) -> None:
        self._flush()
        self._handles.clear()
        self._db.close()
        (self.path / "rocksdict-config.json").unlink(missing_ok=True)

    def _next_ts(self) -> int:
        return self.rng.randint(OLD + 2, NEW)

    def _put(self, row: int, ts: int) -> Iterator[Record]:
        rng = self.rng
        self.committed[row] = ts
        size = rng.choice([0, 9, 30, 30, 30, 200, 255, 300, 900])
        value = rng.randbytes(size // 2) + bytes(size - size // 2)
        if rng.random() < 0.1:
            value = rng.randbytes(size)
        record = b"P" + encode_uvarint(ts - 1)
        if size > 255:
            yield "default", versioned(row, ts - 1), value
        else:
            record += b"v" + bytes([size]) + value
        yield "write", versioned(row, ts), record

    def _write(self, *records: Record) -> None:
        batch = WriteBatch(raw_mode=True)
        for family, key, value in records:
            batch.put(key, value, self._handles[family])
        self._db.write(batch)

    def _delete(self, key: bytes) -> None:
        batch = WriteBatch(raw_mode=True)
        batch.delete(key, self._handles["write"])
        self._db.write(batch)

    def _ingest(self, rows: range) -> None:
        records = sorted(record for row in rows for record in self._put(row, self._next_ts()))
        for family in ("default", "write"):
            content = [(key, value) for name, key, value in records if name == family]
            if not content:
                continue
            file = f"{self.path}.sst"
            writer = SstFileWriter(self._options)
            writer.open(file)
            for key, value in content:
                writer[key] = value
            writer.finish()
            options = IngestExternalFileOptions()
            options.set_move_files(True)
            self._family(family).ingest_external_file([file], options)

    def _family(self, name: str) -> Rdict:
        return self._db.get_column_family(name)

    def _flush(self) -> None:
        for name in self._handles:
            self._family(name).flush()

    def _compact(self, lower: bytes | None, upper: bytes | None) -> None:
        options = CompactOptions()
        options.set_bottommost_level_compaction(BottommostLevelCompaction.force())
        self._flush()
        for name in ("default", "write"):
            self._family(name).compact_range(lower, upper, options)
