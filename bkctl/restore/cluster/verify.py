"""Reads restored data back from the cluster and compares it with the backup.

For each key range it computes the totals that backupmeta records: the number of key-value pairs,
their size, and the XOR of their CRC-64s (of user key and value). The totals in backupmeta are used
where only the full backup has files for a range. Everywhere else the backups are read again: the
totals of an incremental backup include its delete records, and RawKV pairs may have expired.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise

from msgspec import Struct

from bkctl.maintain.fetch.download import PlannedFile
from bkctl.mvcc.entries.accounting import Accounting
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.format.raw_keys import encode_data_keys
from bkctl.repository.backupmeta.key_set import KeyRange
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.pair_batches import PairBatch, unexpired
from bkctl.restore.cluster.preflight import Layout, Reader


class Sums(Struct):
    """The number, total size in bytes and XORed CRC-64 of a set of key-value pairs."""

    pairs: int = 0
    size: int = 0
    crc64xor: int = 0

    @classmethod
    def of(cls, batches: Iterable[PairBatch]) -> Sums:
        """Return the totals of non-empty batches of key-value pairs."""
        totals = Accounting()
        for batch in batches:
            totals.add_entries(encode_data_keys(batch.keys, 0).trimmed(1, TS_SIZE), batch.values)
        return cls(totals.total_kvs, totals.total_bytes, totals.crc64xor)


class RangeDifference(Struct, frozen=True):
    """A restored key range whose data in the cluster does not match the backup.

    The key count, the size or the checksum differs.
    """

    keys: KeyRange
    expected: Sums
    found: Sums


class RestoredRange(Struct, frozen=True):
    """A range of raw user keys and the backup files that overlap it, oldest backup first."""

    keys: KeyRange
    files: tuple[PlannedFile, ...]


def split_at_file_boundaries(files: Sequence[PlannedFile]) -> Iterator[RestoredRange]:
    """Split the key space at all file boundaries, and yield each range that has files, in order."""
    starts = sorted(files, key=lambda planned: planned.keys.start_key)
    borders = sorted({key for each in files for key in (each.keys.start_key, each.keys.end_key)})
    # An empty end key sorts after all keys.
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
    """Verifies a restore by comparing key ranges in the cluster with the backup.

    Threads may share an instance.

    - `reader`, `chain`: read the cluster and the backup chain, respectively.
    - `now`: the Unix time, in seconds, at which RawKV expiry is evaluated.
    - `full_backups`: the names of the chain's backups that are not incremental.
    """

    layout: Layout
    reader: Reader
    chain: ChainReader
    now: int
    full_backups: frozenset[str]

    def compare(self, segment: RestoredRange) -> tuple[int, RangeDifference | None]:
        """Compare one restored key range in the cluster with the backup.

        Return the number of key-value pairs in the cluster, and the difference or None if they
        match.
        """
        found = Sums.of(self.reader.batches(segment.keys.start_key, segment.keys.end_key))
        expected = self._totals_from_backupmeta(segment) or self._totals_from_files(segment.keys)
        is_equal = found == expected
        return found.pairs, None if is_equal else RangeDifference(segment.keys, expected, found)

    def _totals_from_backupmeta(self, segment: RestoredRange) -> Sums | None:
        """Return a key range's expected key count, size and checksum, taken from backupmeta.

        backupmeta has totals only per file. Return None if those cannot be used, for example
        because only part of a file was restored, several backups overlap, or keys may have expired.
        """
        sums = Sums()
        backups = {each.shown_name.split("/", 1)[0] for each in segment.files}
        is_exact = all(
            each.window is None and each.repaired is None and each.keys == segment.keys
            for each in segment.files
        )
        may_expire = self.layout.is_raw and self.layout.api_version
        if len(backups) != 1 or not backups <= self.full_backups or not is_exact or may_expire:
            return None
        for planned in segment.files:
            sums.pairs += planned.file.total_kvs
            sums.size += planned.file.total_bytes
            sums.crc64xor ^= planned.file.crc64xor
        return sums if sums.crc64xor or not sums.pairs else None

    def _totals_from_files(self, keys: KeyRange) -> Sums:
        """Compute a key range's key count, size and checksum by scanning the backup files.

        Deleted and expired keys are not counted.
        """
        return Sums.of(unexpired(self.chain.batches(keys.start_key, keys.end_key), self.now))
