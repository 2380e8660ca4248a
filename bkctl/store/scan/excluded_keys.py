"""Exclude from scans the key ranges that are affected by corrupt files.

The surviving records of such keys are unreliable: a lost record may be newer, or a deletion.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path

import numpy as np

from bkctl.codec.strings import I64, ByteStrings
from bkctl.store.scan.rocksdb_scan import RecordScan

_Record = tuple[bytes, bytes]


class HiddenKeys:
    """Key ranges that are left out when a store with corrupt files is salvaged.

    The newest version of a key in these ranges may be lost, so a scan could otherwise return
    outdated data. The ranges apply only to the column families `families`. They are sorted and
    disjoint, and their bounds are RocksDB keys.
    """

    def __init__(self, intervals: Iterable[tuple[bytes, bytes]], families: Sequence[str]) -> None:
        self._bounds = [bound for interval in intervals for bound in interval]
        self._families = frozenset(families)
        assert all(before <= after for before, after in pairwise(self._bounds))

    def write(self) -> Iterator[bytes]:
        """Serialize the excluded key ranges as lines of text, which `read` can load again."""
        yield ",".join(sorted(self._families)).encode() + b"\n"
        for bound in self._bounds:
            yield bound.hex().encode() + b"\n"

    @classmethod
    def read(cls, path: Path) -> HiddenKeys:
        """Load the key ranges from a file produced by `write`."""
        families, *bounds = path.read_bytes().split()
        keys = [bytes.fromhex(bound.decode()) for bound in bounds]
        return cls(zip(keys[::2], keys[1::2], strict=True), families.decode().split(","))

    def applies_to(self, family: str) -> bool:
        """Return whether scans of this column family must skip the excluded key ranges."""
        return family in self._families

    def has(self, key: bytes) -> bool:
        """Return whether the RocksDB key `key` is in one of the ranges that scans must skip."""
        return bisect_right(self._bounds, key) % 2 == 1

    def shown(self, keys: ByteStrings) -> I64 | None:
        """Return the positions of those sorted `keys` that are not in a range that scans must skip.

        Return None, as a shortcut, if no key has to be skipped.
        """
        total = len(keys)
        # Each bound between the first and the last key toggles the exclusion.
        first = bisect_right(self._bounds, keys[0])
        last = bisect_right(self._bounds, keys[total - 1])
        if first == last:
            return np.arange(0) if first % 2 else None
        is_kept = np.ones(total, np.bool_)
        start = 0
        for number in range(first, last + 1):
            stop = total
            if number < last:
                stop = bisect_left(range(total), self._bounds[number], start, key=keys.__getitem__)
            if number % 2:
                is_kept[start:stop] = False
            start = stop
        return np.flatnonzero(is_kept)


class ShownRecords:
    """Wraps a record scan and omits the records whose keys are in the excluded ranges `hidden`."""

    def __init__(self, scan: RecordScan, hidden: HiddenKeys) -> None:
        self._scan, self._hidden = scan, hidden

    def take(self, count: int) -> list[_Record]:
        while records := self._scan.take(count):
            if kept := self._without_excluded(records):
                return kept
        return []

    def take_bounded(self, count: int, plain_bytes: int) -> list[_Record]:
        while records := self._scan.take_bounded(count, plain_bytes):
            if kept := self._without_excluded(records):
                return kept
        return []

    def seek(self, key: bytes) -> None:
        self._scan.seek(key)

    def _without_excluded(self, records: list[_Record]) -> list[_Record]:
        return [record for record in records if not self._hidden.has(record[0])]
