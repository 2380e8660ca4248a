"""Two generated stores with many versions, and the totals that their backups must have.

    NAME                 the RocksDB directory, with ten tables in eight Regions
    NAME.regions.json    its Region map
    NAME.oracle          the totals for some time ranges; see `oracles.read_oracle`

The values of `mvcc-short` are in the write CF, and those of `mvcc-long` in the default CF. The
totals come from the list of commits, not from a scan.
"""

from __future__ import annotations

from functools import cache, reduce
from operator import xor
from pathlib import Path
from random import Random

from bkctl.codec.crc64 import crc64
from bkctl.codec.varint import encode_uvarint
from examples.make_store import region_map_of, row_key
from examples.tikv_store import SHORT_VALUE_MAX, TikvStore
from tests.support.oracles import session_folder

FIRST, END = 440000000000000000, 440000000001000000
_WINDOWS = (
    *((0, FIRST + end) for end in (0, 333_333, 500_000, 1_000_000)),
    (FIRST + 500_000, END),
    (FIRST + 333_333, FIRST + 500_000),
    (FIRST + 900_000, END),
    (END, END + 1),
)

_Commit = tuple[int, bytes, bytes]
"""A commit timestamp, a key, and its value, which is empty for a delete."""


@cache
def generated_stores() -> Path:
    """Return the directory with both stores, which tests must not change."""
    folder = session_folder("generated")
    _generate(folder / "mvcc-short", rows=20_000, value_size=100, flushes=3)
    _generate(folder / "mvcc-long", rows=4000, value_size=600, flushes=2)
    return folder


def _generate(path: Path, rows: int, value_size: int, flushes: int) -> None:
    rng = Random(rows)
    keys = [row_key(table, row) for table in range(100, 110) for row in range(rows // 10)]
    written = keys + rng.choices(keys, k=3 * rows // 2)
    rng.shuffle(written)
    cuts = [b"", *keys[rows // 8 :: rows // 8], b""]
    commits: list[_Commit] = []
    with TikvStore(path) as store, store.batched():
        store.set_regions([(2 + 4 * n, cuts[n], cuts[n + 1], 10 + n) for n in range(8)])
        store.write_region_map(region_map_of(path))
        for number, key in enumerate(written, start=1):
            ts = FIRST + number * (END - FIRST) // len(written)
            kind = rng.choice([b"P"] * 15 + [b"D", b"D", b"L", b"R"])
            start_ts = ts if kind == b"R" else ts - 5
            record = kind + encode_uvarint(start_ts)
            value = rng.randbytes(value_size // 2).hex().encode() if kind == b"P" else b""
            if len(value) > SHORT_VALUE_MAX:
                store.default_record(key, start_ts, value)
            elif value:
                record += b"v%c%s" % (len(value), value)
            if kind in (b"P", b"D"):
                commits.append((ts, key, value))
                if number % 50 == 0:
                    record += b"RF" + bytes(8)  # an overlapped rollback, with an empty GC fence
            store.write_record(key, ts, record)
            if number % (len(written) // flushes) == 0:
                store.flush()
        store.must_prewrite_put(keys[7], b"after all backups", keys[7], 1 << 60)
        store.flush()
    lines = (_oracle_line(commits, *window) for window in _WINDOWS)
    path.with_suffix(".oracle").write_text("".join(lines))


def _oracle_line(commits: list[_Commit], start_ts: int, end_ts: int) -> str:
    newest = {key: value for ts, key, value in commits if start_ts < ts <= end_ts}
    pairs = [key + value for key, value in newest.items() if value or start_ts]
    puts = sum(map(bool, newest.values()))
    long = sum(len(value) > SHORT_VALUE_MAX for value in newest.values())
    totals = len(pairs), sum(map(len, pairs)), reduce(xor, map(crc64, pairs), 0)
    fields = "inc" if start_ts else "full", start_ts, end_ts, *totals, puts, len(pairs) - puts, long
    return " ".join(map(str, fields)) + "\n"
