"""Generate benchmark stores with TiKV's layout.

    DIR/                RocksDB: LZ4 SST files of 16 MiB of uncompressed data, in two levels
      below             the versions committed in the first nineteen of twenty hours
      above             the versions committed in the last hour, spread over all keys
    DIR.regions.json    the Region map, in PD's JSON format

A cold store has all its data in one level, compressed with ZSTD, as after a full compaction. So
has the shop, whose tables look as if TiDB Lightning had imported them in one transaction.

Other stores have row keys (`t`, table ID, `_r`, row ID) of ten tables without schemas. The SST
files of the `write` column family record their timestamp range, as TiKV's do. A RawKV store has one
LZ4 level. The same parameters always produce the same store.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path

import numpy as np
from msgspec import Struct

from bkctl.bench import mixed_rows
from bkctl.bench.shop.encoding import as_bytes, concatenated, memcomparable
from bkctl.bench.shop.pairs import key_ranges
from bkctl.bench.shop.tables import row_counts
from bkctl.codec.memcomparable import encode
from bkctl.codec.proto import metapb_pb2, raft_serverpb_pb2
from bkctl.codec.strings import I64, U8, U64, ByteStrings
from bkctl.codec.tso import compose
from bkctl.codec.varint import encode_uvarint
from bkctl.mvcc.format.keys import TS_SIZE, encode_ts
from bkctl.mvcc.format.version_batch import with_timestamps
from bkctl.sst.write.writer import Compression, SstWriter
from bkctl.store.build.create import NewStore
from bkctl.store.datadir.store_ident import IDENT_KEY

_HOUR = compose(3_600_000)
END_TS = compose(1_767_225_600_000)  # 2026-01-01T00:00:00Z
INCREMENT_TS = END_TS - _HOUR
_FIRST_TS = END_TS - 20 * _HOUR
REGIONS = 16
MIN_ROWS = REGIONS

_TABLES, _FIRST_TABLE = 10, 100
_FILE_BYTES = 16 << 20
_CHUNK_ROWS = 1 << 14
_SHOP_REGION_PAIRS = 1 << 20
_SHORT_VALUE_MAX = 255
_SIGN_BIT = 1 << 63
_IDENT = b"\x08\x01\x10\x01"  # cluster 1, store 1
_REPEATED = b"benchmark-"
_TS_GAP = 4
# The proportions of puts, deletes, locks and rollbacks in stores with several versions per row.
_TYPES = np.frombuffer(b"PPPPPPPPPPPPDDLR", np.uint8)
_PUT, _ROLLBACK = b"PR"


class StoreKind(Struct, frozen=True):
    """The parameters of a store that is generated for the benchmark.

    - `value_length`: the size of each value. Values of up to 255 bytes go in the write CF.
    - `share`: scales the store down; with 4, it gets a quarter of the rows the user asked for.
    - `versions`: each row gets between one and this many MVCC versions.
    - `is_cold`: all data is in one RocksDB level, as after a full compaction.
    - `is_mixed`: keys and values vary in length; the module `mixed_rows` generates them.
    - `is_shop`: the store has the tables of the package `shop`, and its rows are counted in orders.
    - `region_rows`: the number of rows per Region, or None for a store of 16 Regions.
    """

    word: str
    name: str
    value_length: int
    share: int = 1
    versions: int = 1
    is_raw: bool = False
    is_cold: bool = False
    is_mixed: bool = False
    is_shop: bool = False
    region_rows: int | None = None

    def rows(self, rows: int) -> int:
        """Return this store's row count, scaled from the benchmark's requested row count."""
        return max(MIN_ROWS, rows // self.share)

    def total_rows(self, rows: int) -> int:
        """Return the number of rows in all tables of a store that was generated with `rows`."""
        return sum(row_counts(rows)) if self.is_shop else rows

    def regions(self, rows: int) -> int:
        """Return the number of Regions for `rows` rows; this does not apply to the shop store."""
        return REGIONS if self.region_rows is None else -(-rows // self.region_rows)


KINDS = (
    StoreKind("shop", "generated tables", 0, share=3, is_cold=True, is_shop=True),
    StoreKind("short", "short values", 100),
    StoreKind("long", "long values", 1024, share=8),
    StoreKind("cold", "cold, short values", 100, is_cold=True),
    StoreKind("cold-long", "cold, long values", 1024, share=8, is_cold=True),
    StoreKind("versions", "many versions", 100, share=3, versions=6),
    StoreKind("mixed", "mixed lengths", 150, share=2, versions=3, is_mixed=True),
    StoreKind("regions", "small regions", 100, share=10, region_rows=50),
    StoreKind("raw", "raw", 100, is_raw=True),
)


def make_store(kind: StoreKind, rows: int, path: Path) -> None:
    """Generate a store of `rows` rows at `path`, and its Region map at `region_map_of(path)`.

    Raises StorageError if the disk is full.
    """
    files = path.parent / f"{path.name}.files"
    files.mkdir(parents=True)
    compression = Compression("zstd" if kind.is_cold else "lz4")
    layers = [_StoreLayer(files, name, compression) for name in ("below", "above")]
    layers[0].add("default", ByteStrings.of([IDENT_KEY]), ByteStrings.of([_IDENT]))
    split_keys = _write_shop(layers[0], rows) if kind.is_shop else _write_rows(layers, kind, rows)
    with NewStore(path) as store:
        for layer_files in layers:
            for family, paths in layer_files.finish().items():
                store.ingest(family, paths)
        store.finish()
    files.rmdir()
    region_map_of(path).write_text(_region_map(split_keys))


def region_map_of(path: Path) -> Path:
    """Return the path of the Region map file of the generated store at `path`."""
    return path.parent / f"{path.name}.regions.json"


class _StoreLayer:
    """Writes the SST files of one RocksDB level of a generated store.

    Each column family has its own files, and a new file starts every 16 MiB.
    """

    def __init__(self, folder: Path, name: str, compression: Compression) -> None:
        self._folder, self._name, self._compression = folder, name, compression
        self._files: dict[str, list[Path]] = {}
        self._open: dict[str, _TimedFile] = {}

    def add(
        self, family: str, keys: ByteStrings, values: ByteStrings, ts: U64 | None = None
    ) -> None:
        """Append key-value pairs in key order. `ts` holds their commit timestamps."""
        if not len(keys):
            return
        file = self._open.get(family)
        if file is None:
            paths = self._files.setdefault(family, [])
            path = self._folder / f"{self._name}-{family}-{len(paths)}.sst"
            paths.append(path)
            file = self._open[family] = _TimedFile(path, self._compression)
        file.add(keys, values, ts)
        if file.plain_bytes >= _FILE_BYTES:
            self._open.pop(family).finish()

    def finish(self) -> dict[str, list[Path]]:
        """Finish the open SST files, and return the paths of all files by column family."""
        for file in self._open.values():
            file.finish()
        return self._files


class _TimedFile:
    """An SST writer that records the range of commit timestamps in the table properties."""

    def __init__(self, path: Path, compression: Compression) -> None:
        self._writer = SstWriter(path, compression)
        self._span: tuple[int, int] | None = None
        self.plain_bytes = 0

    def add(self, keys: ByteStrings, values: ByteStrings, ts: U64 | None) -> None:
        self._writer.write_columns(keys, values)
        self.plain_bytes += int(keys.lengths.sum() + values.lengths.sum())
        if ts is not None:
            low, high = self._span or (int(ts[0]), int(ts[0]))
            self._span = min(low, int(ts.min())), max(high, int(ts.max()))

    def finish(self) -> None:
        names = ("tikv.min_ts", "tikv.max_ts")
        span = zip(names, self._span or (), strict=False)
        self._writer.noted.update({name: ts.to_bytes(8, "big") for name, ts in span})
        self._writer.finish()


def _write_rows(layers: Sequence[_StoreLayer], kind: StoreKind, rows: int) -> list[bytes]:
    """Write the rows of a store without schemas, and return the split keys of its Regions."""
    per_table = -(-rows // _TABLES)
    for first in range(0, rows, _CHUNK_ROWS):
        chunk = np.arange(first, min(first + _CHUNK_ROWS, rows), dtype=np.uint64)
        rng = np.random.default_rng([kind.value_length, kind.versions, kind.is_raw, first])
        records = _mixed_records if kind.is_mixed else _records
        for layer, family, keys, values, ts in records(kind, chunk, per_table, rng):
            layers[layer].add(family, keys, values, ts)
    count = kind.regions(rows)
    cuts = np.array([rows * i // count for i in range(1, count)], np.uint64)
    raw_keys = _strings(_raw_keys(cuts, per_table)).tolist()
    return raw_keys if kind.is_raw else [encode(key) for key in raw_keys]


def _write_shop(layer: _StoreLayer, orders: int) -> list[bytes]:
    """Write the shop's tables and Region metadata, and return the split keys of its Regions.

    A Region starts with each index and each table's rows, and after about a million pairs.
    """
    first_keys = []
    for batches in key_ranges(orders):
        in_region = _SHOP_REGION_PAIRS
        for raw_keys, values in batches:
            if in_region >= _SHOP_REGION_PAIRS:
                first_keys.append(encode(raw_keys[0]))
                in_region = 0
            in_region += len(raw_keys)
            _write_imported(layer, raw_keys, values)
    split_keys = first_keys[1:]
    layer.add("raft", *_region_states(split_keys))
    return split_keys


def _write_imported(layer: _StoreLayer, raw_keys: ByteStrings, values: ByteStrings) -> None:
    """Write key-value pairs as an import does, with one timestamp for their start and commit."""
    keys = concatenated(b"z", memcomparable(raw_keys), encode_ts(_FIRST_TS))
    head, is_long = b"P" + encode_uvarint(_FIRST_TS), values.lengths > _SHORT_VALUE_MAX
    records = concatenated(head, b"v", as_bytes(values.lengths, "u1"), values)
    records = ByteStrings(
        records.data, records.starts, np.where(is_long, len(head), records.lengths)
    )
    layer.add("write", keys, records, np.array([_FIRST_TS], np.uint64))
    layer.add("default", keys.take(is_long), values.take(is_long))


_Records = tuple[int, str, ByteStrings, ByteStrings, U64 | None]


def _records(
    kind: StoreKind, rows: U64, per_table: int, rng: np.random.Generator
) -> Iterator[_Records]:
    """Generate the RocksDB records of a benchmark store for the row numbers in `rows`.

    Yield tuples of RocksDB level, column family, sorted keys, values and commit timestamps.
    """
    raw_keys = _raw_keys(rows, per_table)
    if kind.is_raw:
        keys = _joined(len(rows), b"z", raw_keys)
        yield 0, "default", _strings(keys), _strings(_values(len(rows), kind, rng)), None
        return
    row, commit_ts = _versions(kind, len(rows), rng)
    keys = _joined(len(row), b"z", memcomparable(_strings(raw_keys)).rows()[row])
    types = rng.choice(_TYPES, len(row)) if kind.versions > 1 else np.full(len(row), _PUT, np.uint8)
    # A rollback record is stored at its transaction's start timestamp.
    start_ts = commit_ts - np.where(types == _ROLLBACK, 0, 1).astype(np.uint64)
    head = _joined(len(row), types[:, None], _uvarints(start_ts))
    values = _values(len(row), kind, rng)
    is_put = types == _PUT
    is_short = kind.value_length <= _SHORT_VALUE_MAX
    with_value = (
        _joined(len(row), head, b"v" + bytes([kind.value_length]), values) if is_short else head
    )
    written = _strings(with_value)
    lengths = np.where(is_put, np.int64(with_value.shape[1]), np.int64(head.shape[1]))
    written = ByteStrings(written.data, written.starts, lengths)
    write_keys = _strings(_joined(len(row), keys, _big_endian(~commit_ts)))
    is_late = np.zeros(len(row), np.bool_) if kind.is_cold else commit_ts > INCREMENT_TS
    for layer, chosen in enumerate((~is_late, is_late)):
        yield layer, "write", write_keys.take(chosen), written.take(chosen), commit_ts[chosen]
        if not is_short:
            long = chosen & is_put
            default_keys = _strings(_joined(len(row), keys, _big_endian(~start_ts)))
            yield layer, "default", default_keys.take(long), _strings(values).take(long), None


def _mixed_records(
    kind: StoreKind, rows: U64, per_table: int, rng: np.random.Generator
) -> Iterator[_Records]:
    """Generate put records whose keys and values vary in length.

    Yield tuples of RocksDB level, column family, sorted keys, values and commit timestamps. The
    timestamps are None for the default column family.
    """
    row, commit_ts = _versions(kind, len(rows), rng)
    start_ts = commit_ts - np.uint64(1)
    user_keys = mixed_rows.data_keys(rows, per_table, _FIRST_TABLE, rng)
    keys = ByteStrings.of([key + bytes(TS_SIZE) for key in user_keys]).take(row)
    values = mixed_rows.values(rows[row], per_table, kind.value_length, rng)
    heads = _strings(_joined(len(row), b"P", _uvarints(start_ts))).tolist()
    written = ByteStrings.of(
        [
            head if len(value) > _SHORT_VALUE_MAX else head + b"v" + bytes([len(value)]) + value
            for head, value in zip(heads, values, strict=True)
        ]
    )
    long_values = ByteStrings.of(values)
    is_late = commit_ts > INCREMENT_TS
    for layer, chosen in enumerate((~is_late, is_late)):
        own = with_timestamps(keys.take(chosen), commit_ts[chosen])
        yield layer, "write", own, written.take(chosen), commit_ts[chosen]
        long = chosen & (long_values.lengths > _SHORT_VALUE_MAX)
        own = with_timestamps(keys.take(long), start_ts[long])
        yield layer, "default", own, long_values.take(long), None


def _versions(kind: StoreKind, count: int, rng: np.random.Generator) -> tuple[I64, U64]:
    """Generate MVCC versions of `count` rows, and return their row indexes and commit timestamps.

    The versions of each row are ordered newest first.
    """
    counts = rng.integers(1, kind.versions, count, endpoint=True)
    row = np.repeat(np.arange(count, dtype=np.int64), counts)
    steps = (END_TS - _FIRST_TS) // _TS_GAP
    before_end = rng.integers(0, steps, len(row), dtype=np.uint64)
    order = np.lexsort((before_end, row))
    before_end = before_end[order]
    is_distinct = np.ones(len(row), np.bool_)
    is_distinct[1:] = (row[1:] != row[:-1]) | (before_end[1:] != before_end[:-1])
    ts = np.uint64(END_TS) - before_end * np.uint64(_TS_GAP)
    return row[is_distinct], ts[is_distinct]


def _raw_keys(rows: U64, per_table: int) -> U8:
    table, row = np.divmod(rows, np.uint64(per_table))
    table_id = table + np.uint64(_SIGN_BIT | _FIRST_TABLE)
    row_id = row + np.uint64(_SIGN_BIT)
    return _joined(len(rows), b"t", _big_endian(table_id), b"_r", _big_endian(row_id))


def _uvarints(numbers: U64) -> U8:
    """Encode each timestamp (TSO) as a varint, and return a matrix with one varint per row.

    Every varint is nine bytes long, so the numbers must have 57 to 63 bits, as present-day TSOs do.
    """
    shifts = np.arange(0, 63, 7, dtype=np.uint64)
    digits: U8 = (numbers[:, None] >> shifts & np.uint64(0x7F)).astype(np.uint8)
    digits[:, :-1] |= 0x80
    return digits


def _values(count: int, kind: StoreKind, rng: np.random.Generator) -> U8:
    """Return values that are half random and half repeated text, to compress like table rows."""
    repeated = kind.value_length // 2
    noise = rng.integers(0, 256, (count, kind.value_length - repeated), np.uint8)
    text = (_REPEATED * (repeated // len(_REPEATED) + 1))[:repeated]
    return _joined(count, noise, text)


def _big_endian(numbers: U64) -> U8:
    rows: U8 = numbers.astype(">u8").view(np.uint8).reshape(len(numbers), 8)
    return rows


def _joined(count: int, *parts: U8 | bytes) -> U8:
    """Build `count` byte strings by concatenating `parts`, and return them as rows of a matrix.

    A part is either a matrix with one row per string, or `bytes` that all the strings share.
    """
    columns = [
        np.broadcast_to(np.frombuffer(part, np.uint8), (count, len(part)))
        if isinstance(part, bytes)
        else part
        for part in parts
    ]
    return np.concatenate(columns, axis=1)


def _strings(rows: U8) -> ByteStrings:
    """Return the rows of a byte matrix as ByteStrings."""
    count, width = rows.shape
    starts = np.arange(count, dtype=np.int64) * width
    return ByteStrings(rows.ravel(), starts, np.full(count, width, np.int64), width)


def _regions(split_keys: Sequence[bytes]) -> Iterator[tuple[int, tuple[bytes, bytes]]]:
    """Yield each Region's ID, with its start and end key. Its only peer has the same ID."""
    return enumerate(pairwise([b"", *split_keys, b""]), 1)


def _region_states(split_keys: Sequence[bytes]) -> tuple[ByteStrings, ByteStrings]:
    """Return the keys and values in which TiKV stores the metadata of its Regions."""
    keys, values = [], []
    for region_id, (start, end) in _regions(split_keys):
        region = metapb_pb2.Region(
            id=region_id,
            start_key=start,
            end_key=end,
            region_epoch=metapb_pb2.RegionEpoch(conf_ver=1, version=1),
            peers=[metapb_pb2.Peer(id=region_id, store_id=1)],
        )
        keys.append(b"\x01\x03" + region_id.to_bytes(8, "big") + b"\x01")
        values.append(raft_serverpb_pb2.RegionLocalState(region=region).SerializeToString())
    return ByteStrings.of(keys), ByteStrings.of(values)


def _region_map(split_keys: Sequence[bytes]) -> str:
    regions = [
        {
            "id": region_id,
            "start_key": start.hex().upper(),
            "end_key": end.hex().upper(),
            "epoch": {"conf_ver": 1, "version": 1},
            "peers": [{"id": region_id, "store_id": 1}],
            "leader": {"id": region_id, "store_id": 1},
        }
        for region_id, (start, end) in _regions(split_keys)
    ]
    return json.dumps({"count": len(regions), "regions": regions}, separators=(",", ":"))
