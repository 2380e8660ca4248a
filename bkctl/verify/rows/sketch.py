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
    """Return the part of each hash that a sketch keeps."""
    kept: I64 = (hashes >> _SPARE_BITS).view(np.int64)
    return kept


class Remainder(Struct, frozen=True):
    """The rows and entries without a match, and the shortened targets of some of them."""

    rows: int
    entries: int
    is_exact: bool
    targets: tuple[int, ...]


class Sketch:
    """A sum of fingerprints, which does not depend on their order."""

    def __init__(self) -> None:
        self._cells = np.zeros(_SHAPE, np.int64)

    def add(self, targets: U64, fingerprints: U64, count: int) -> None:
        """Add each fingerprint `count` times: 1 for rows, and -1 for entries."""
        _add(self._cells, shortened(targets), shortened(fingerprints), count)

    def encode(self) -> bytes:
        """Return the sketch for `merge`."""
        return zlib.compress(self._cells.astype("<i8").tobytes(), 1)

    def merge(self, encoded: bytes) -> None:
        """Add another sketch."""
        self._cells += np.frombuffer(zlib.decompress(encoded), "<i8").reshape(_SHAPE)

    def remainder(self) -> Remainder:
        """Read the levels from the sparsest one down, until one has too many fingerprints."""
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
    """Remove the fingerprints that are alone in a cell; yield the target and count of each."""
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
