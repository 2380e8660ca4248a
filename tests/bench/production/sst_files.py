"""Write the SST files of the production-shaped store, and compute what a backup must hold.

    level 6   the tables' definitions, the first rows of each Region, and the raft CF
    level 5   the flushed versions of the updated rows; GC has removed all but the newest

The files are far smaller than TiKV's. All records of a file have one sequence number.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from msgspec import Struct

from bkctl.codec.memcomparable import encode
from bkctl.codec.proto import raft_serverpb_pb2
from bkctl.codec.varint import encode_uvarint
from bkctl.mvcc.format.keys import encode_ts
from bkctl.sst.write.writer import Compression, SstWriter
from bkctl.store.datadir.store_ident import IDENT_KEY
from tests.bench.production.tables import (
    SHORT_VALUE_MAX,
    STORE_ID,
    TERM,
    GeneratedRegion,
    make_note,
    meta_pairs,
    row_head,
)
from tests.bench.production.workload import GeneratedVersion, apply_state_key

BOTTOM, ABOVE = 6, 5
OLD_ROWS, LONG_ROW_EVERY = 40, 5
"""The rows that each Region had before the workload, of which every fifth is long."""

Row = tuple[bytes, int, int, bytes]
"""An unencoded key, the start and commit timestamps, and the value."""


class SstFile(Struct):
    """A written SST file. The MANIFEST's writer assigns `number`."""

    path: Path
    family: str
    level: int
    size: int
    smallest: bytes
    largest: bytes
    number: int = 0


class LevelWriter:
    """Writes the files of one column family in one level, with `per_file` records in each."""

    def __init__(self, folder: Path, family: str, level: int, per_file: float) -> None:
        self._folder, self._family, self._level = folder, family, level
        self._per_file, self._count = max(1, per_file), 0
        self._files: list[SstFile] = []
        self._records: list[tuple[bytes, bytes, int]] = []

    def add(self, key: bytes, value: bytes, commit_ts: int = 0) -> None:
        """Append a record; keys must ascend."""
        self._records.append((key, value, commit_ts))
        self._count += 1
        if self._count >= (len(self._files) + 1) * self._per_file:
            self._write()

    def add_row(self, row: Row) -> None:
        """Append the record that a version of a row has in this column family, if any."""
        key, start_ts, commit_ts, value = row
        is_long = len(value) > SHORT_VALUE_MAX
        if self._family == "write":
            short = b"" if is_long else b"v" + bytes([len(value)]) + value
            record = b"P" + encode_uvarint(start_ts) + short
            self.add(b"z" + encode(key) + encode_ts(commit_ts), record, commit_ts)
        elif is_long:
            self.add(b"z" + encode(key) + encode_ts(start_ts), value)

    def finish(self) -> list[SstFile]:
        """Write the remaining records, and return all files in key order."""
        if self._records:
            self._write()
        return self._files

    def _write(self) -> None:
        keys, values, times = zip(*self._records, strict=True)
        self._records = []
        path = self._folder / f"{self._family}-{self._level}-{len(self._files)}"
        codec = "zstd" if self._level == BOTTOM else "lz4"
        writer = SstWriter(path, Compression(codec), has_free_core=False)
        writer.write(keys, values)
        span = {"tikv.min_ts": min(times), "tikv.max_ts": max(times)} if any(times) else {}
        writer.noted.update({name: ts.to_bytes(8, "big") for name, ts in span.items()})
        done = writer.finish(sync=False)
        self._files.append(SstFile(path, self._family, self._level, done.size, keys[0], keys[-1]))


def old_rows(
    regions: Sequence[GeneratedRegion], tables: int, ts: int, rng: random.Random
) -> Iterator[Row]:
    """Yield the meta keys and the rows that were committed at `ts`, in key order."""
    for key, value in meta_pairs(tables):
        yield key, ts - 1, ts, value
    for region in regions[1:]:
        for row in range(OLD_ROWS):
            note = make_note(rng, is_long=row % LONG_ROW_EVERY == 0)
            yield _row(region.key(row), ts - 1, ts, note)


def updated_rows(
    versions: Mapping[bytes, list[GeneratedVersion]], clocks: Sequence[int]
) -> Iterator[Row]:
    """Yield the MVCC versions that repeated runs of a workload write, by key and newest first.

    `versions` are the versions of one run, with timestamps relative to its start. `clocks` are the
    start timestamps of the runs.
    """
    for key in sorted(versions):
        for clock in reversed(clocks):
            for version in reversed(versions[key]):
                yield _row(key, clock + version.start_ts, clock + version.commit_ts, version.note)


def _row(key: bytes, start_ts: int, commit_ts: int, note: bytes) -> Row:
    return key, start_ts, commit_ts, row_head(note) + start_ts.to_bytes(8, "little") + note


def ident_record() -> tuple[bytes, bytes]:
    """Return the record of the default CF that identifies the store."""
    ident = raft_serverpb_pb2.StoreIdent(cluster_id=1, store_id=STORE_ID)
    return IDENT_KEY, ident.SerializeToString()


def region_records(states: Iterable[tuple[GeneratedRegion, int, int]]) -> list[tuple[bytes, bytes]]:
    """Return each Region's RaftApplyState and RegionLocalState as sorted raft CF key-value pairs.

    Each of `states` is (Region, applied index, truncated index).
    """
    records = []
    for region, applied, truncated in states:
        state = raft_serverpb_pb2.RaftApplyState(
            applied_index=applied,
            commit_index=applied,
            commit_term=TERM,
            truncated_state=raft_serverpb_pb2.RaftTruncatedState(index=truncated, term=TERM),
        )
        local = raft_serverpb_pb2.RegionLocalState(region=region.meta)
        local_key = b"\x01\x03" + region.meta.id.to_bytes(8, "big") + b"\x01"
        records.append((apply_state_key(region), state.SerializeToString()))
        records.append((local_key, local.SerializeToString()))
    return sorted(records)
