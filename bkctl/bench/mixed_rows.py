"""Generate benchmark keys and values of varying lengths, like those of a real TiDB table.

Half of each table is an index on a text column. The other half is rows of random digits, which only
entropy coding can compress. Some values are too long to be stored in the `write` column family.
"""

from __future__ import annotations

import numpy as np

from bkctl.codec.memcomparable import encode
from bkctl.codec.strings import I64, U64, ByteStrings

_SIGN_BIT = 1 << 63
_LONGEST_TEXT = 24
_BYTES_FLAG, _INT_FLAG = b"\x01", b"\x03"


def data_keys(rows: U64, per_table: int, first_table: int, rng: np.random.Generator) -> list[bytes]:
    """Generate the TiKV data keys of benchmark rows, in key order and without timestamps.

    `rows` holds the row numbers. Each table gets `per_table` consecutive rows, and table IDs start
    at `first_table`.
    """
    texts = _digits(rng.integers(0, _LONGEST_TEXT, len(rows), endpoint=True), rng).tolist()
    return [
        b"z" + encode(_raw_key(first_table + row // per_table, row % per_table, per_table, text))
        for row, text in zip(rows.tolist(), texts, strict=True)
    ]


def _raw_key(table: int, row: int, per_table: int, text: bytes) -> bytes:
    if row >= per_table // 2:
        return b"t" + _integer(table) + b"_r" + _integer(row)
    entry = _BYTES_FLAG + encode(b"%08x" % row + text) + _INT_FLAG + _integer(row)
    return b"t" + _integer(table) + b"_i" + _integer(1) + entry


def _integer(number: int) -> bytes:
    return (number | _SIGN_BIT).to_bytes(8, "big")


def values(rows: U64, per_table: int, usual: int, rng: np.random.Generator) -> list[bytes]:
    """Generate one value of random digits for each row number in `rows`.

    Each generated table has `per_table` rows. The first half of them imitate index entries, so
    their values are one byte long. The other values have random lengths that average `usual` bytes.
    """
    lengths = rng.integers(1, 2 * usual, len(rows))
    lengths[rows % np.uint64(per_table) < per_table // 2] = 1
    return _digits(lengths, rng).tolist()


def _digits(lengths: I64, rng: np.random.Generator) -> ByteStrings:
    data = rng.integers(ord("0"), ord("9"), int(lengths.sum()), np.uint8, endpoint=True)
    return ByteStrings(data, np.cumsum(lengths) - lengths, lengths)
