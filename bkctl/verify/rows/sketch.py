"""Find some of the fingerprints that rows and entries do not share, in memory of a fixed size.

Rows are added to the sketch and entries are subtracted, so that matching ones cancel out. By its
hash, half of all fingerprints go into level 0, a quarter into level 1, and so on. Each level is an
invertible Bloom lookup table, from which a few dozen remaining fingerprints can be read. However
many remain, some level has few enough, and the first such level gives an estimate of their number.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import I64, U64
from bkctl.verify.rows.value_hashes import mixed

_LEVELS, _TABLES, _CELL_BITS = 40, 4, 5
_CELLS = 1 << _CELL_BITS
_COUNT, _TARGET, _PRINT, _CHECK = range(4)
_SHAPE = (4, _LEVELS, _TABLES * _CELLS)
# The spare bits let a sum of equal numbers be divided by their count.
_SPARE_BITS = np.uint64(16)


def shortened(hashes: U64) -> I64:
    """Truncate 64-bit hashes to the high bits that a `Sketch` stores."""
    kept: I64 = (hashes >> _SPARE_BITS).view(np.int64)
    return kept


class Remainder(Struct, frozen=True):
    """The numbers of rows without an index entry, and of index entries without a row.

    They are estimates unless `is_exact`. `targets` has truncated hashes of some affected row keys.
    """

    rows: int
    entries: int
    is_exact: bool
    targets: tuple[int, ...]


class Sketch:
    """A fixed-size summary of row and index entry hashes, in which matching pairs cancel out.

    It consists of invertible Bloom lookup tables, and does not depend on the order of the hashes.
    """

    def __init__(self) -> None:
        self._cells = np.zeros(_SHAPE, np.int64)

    def add(self, targets: U64, fingerprints: U64, count: int) -> None:
        """Add the hashes `fingerprints` of rows (`count` is 1) or index entries (`count` is -1).

        `targets` has the hash of the row key to which each fingerprint belongs.
        """
        _add(self._cells, shortened(targets), shortened(fingerprints), count)

    def encode(self) -> bytes:
        """Serialize the sketch, so that another process can pass it to `merge`."""
        return zlib.compress(self._cells.astype("<i8").tobytes(), 1)

    def merge(self, encoded: bytes) -> None:
        """Add the contents of another sketch, as serialized by `encode`."""
        self._cells += np.frombuffer(zlib.decompress(encoded), "<i8").reshape(_SHAPE)

    def remainder(self) -> Remainder:
        """Return how many rows and index entries have no match, with some of their row key hashes.

        The sketch's lookup tables sample 1/2, 1/4, ... of the hashes, and are decoded sparsest
        first. If a table is too full to decode, the counts are extrapolated from the sparser
        tables.
        """
        cells, counts, targets = self._cells.copy(), list[int](), list[int]()
        scale = 1
        for level in reversed(range(_LEVELS)):
            found = list(_peel(cells, level))
            targets += (target for target, _ in found)
            if cells[:, level].any():
                scale = 2 << level
                break
            counts += (count for _, count in found)
        rows, entries = (sum(max(sign * each, 0) for each in counts) for sign in (1, -1))
        return Remainder(rows * scale, entries * scale, scale == 1, tuple(dict.fromkeys(targets)))


def _checks(targets: I64, prints: I64) -> U64:
    return mixed(mixed(targets.view(np.uint64) + np.uint64(1)) ^ prints.view(np.uint64))


def _add(cells: I64, targets: I64, prints: I64, count: int) -> None:
    checks = _checks(targets, prints)
    bits = (checks >> np.uint64(65 - _LEVELS)).astype(np.float64)
    firsts = (_LEVELS - 1 - np.frexp(bits)[1].astype(np.int64)) * (_TABLES * _CELLS)
    numbers = checks.view(np.int64)
    fields = [each * count for each in (np.ones_like(targets), targets, prints, numbers)]
    for table in range(_TABLES):
        places = firsts + table * _CELLS + (numbers >> table * _CELL_BITS & _CELLS - 1)
        for sums, field in zip(cells.reshape(len(fields), -1), fields, strict=True):
            np.add.at(sums, places, field)


def _peel(cells: I64, level: int) -> Iterator[tuple[int, int]]:
    """Decode the invertible Bloom lookup table number `level`, removing its items from `cells`.

    Yield (truncated row key hash, count) for as long as some cell holds a single item. The count is
    positive for a row and negative for an index entry.
    """
    for _ in range(_TABLES * _CELLS):
        own = cells[:, level, cells[_COUNT, level] != 0]
        counts = own[_COUNT]
        targets, prints = own[_TARGET] // counts, own[_PRINT] // counts
        (alone,) = np.nonzero(_checks(targets, prints).view(np.int64) * counts == own[_CHECK])
        if not len(alone):
            return
        first = alone[:1]
        yield targets.item(first[0]), counts.item(first[0])
        _add(cells, targets[first], prints[first], -counts.item(first[0]))
