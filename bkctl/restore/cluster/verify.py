"""Reads what was restored back through the cluster, and compares it with what the backup says.

Range by range, pairs are counted, with their bytes and the XOR of their CRC-64s (of user key and
value), as backupmeta has them. Those totals are used where only the full backup has files for a
range. Everywhere else the backups are read again: the totals of an incremental backup include its
delete records, and RawKV pairs may have expired.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

from msgspec import Struct

from bkctl.codec.crc64 import crc64
from bkctl.maintain.fetch.download import PlannedFile
from bkctl.repository.backupmeta.key_set import KeyRange
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.restore.cluster.preflight import Layout, Reader


class Sums(Struct):
    """Pairs, bytes of user keys and values, and the XOR of the pairs' CRC-64s."""

    pairs: int = 0
    size: int = 0
    crc64xor: int = 0

    def add(self, key: bytes, value: bytes) -> None:
        """Count one pair."""
        self.pairs += 1
        self.size += len(key) + len(value)
        self.crc64xor ^= crc64(key + value)


class RangeDifference(Struct, frozen=True):
    """Raw user keys of which the cluster shows something else than the backup has."""

    keys: KeyRange
    expected: Sums
    found: Sums


class RestoredRange(Struct, frozen=True):
    """Raw user keys, and the files that have some of them, oldest backup first."""

    keys: KeyRange
    files: tuple[PlannedFile, ...]


def segments_of(files: Sequence[PlannedFile]) -> Iterator[RestoredRange]:
    """The ranges between all borders of files, in order, each with its files; none without any."""
    starts = sorted(files, key=lambda planned: planned.keys.start_key)
    borders = sorted({key for each in files for key in (each.keys.start_key, each.keys.end_key)})
    # The empty end is behind all keys.
    is_open = any(not each.keys.end_key for each in files)
    if is_open:
        borders = [key for key in borders if key] + [b""]
        if any(not each.keys.start_key for each in files):
            borders.insert(0, b"")
    open_files: list[PlannedFile] = []
    first = 0
    for start, end in pairwise(borders):
        open_files = [
            each for each in open_files if not each.keys.end_key or each.keys.end_key > start
        ]
        while first < len(starts) and starts[first].keys.start_key <= start:
            open_files.append(starts[first])
            first += 1
        if open_files:
            ordered = sorted(open_files, key=lambda planned: planned.number)
            yield RestoredRange(KeyRange(start, end), tuple(ordered))


class ReadBack(Struct, frozen=True):
    """Compares segments with the cluster; several threads may share it.

    `now` is the Unix time, in seconds, at which RawKV expiry is evaluated. `full_backups` are the
    names of the chain's backups that are not incremental.
    """

    layout: Layout
    reader: Reader
    chain: ChainReader
    now: int
    full_backups: frozenset[str]

    def compare(self, segment: RestoredRange) -> tuple[int, RangeDifference | None]:
        """How many pairs the cluster has, and where that is not as it should be, how so."""
        found = Sums()
        for key, value in self.reader.pairs(segment.keys.start_key, segment.keys.end_key):
            found.add(key, value)
        expected = self._told(segment) or self._counted(segment.keys)
        is_equal = found == expected
        return found.pairs, None if is_equal else RangeDifference(segment.keys, expected, found)

    def _told(self, segment: RestoredRange) -> Sums | None:
        """Return backupmeta's totals if they describe exactly the segment's visible pairs."""
        sums = Sums()
        backups = {each.shown_name.split("/", 1)[0] for each in segment.files}
        is_whole = all(each.window is None and each.keys == segment.keys for each in segment.files)
        may_expire = self.layout.is_raw and self.layout.api_version
        if len(backups) != 1 or not backups <= self.full_backups or not is_whole or may_expire:
            return None
        for planned in segment.files:
            sums.pairs += planned.file.total_kvs
            sums.size += planned.file.total_bytes
            sums.crc64xor ^= planned.file.crc64xor
        return sums if sums.crc64xor or not sums.pairs else None

    def _counted(self, keys: KeyRange) -> Sums:
        """What the files themselves show as of the chain's end."""
        sums = Sums()
        for found in self.chain.scan(keys.start_key, keys.end_key):
            if not 0 < found.expiry <= self.now:
                sums.add(found.key, found.value or b"")
        return sums
