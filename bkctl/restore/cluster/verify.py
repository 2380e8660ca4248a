"""Compares the restored data in the cluster with the backup.

For each key range it computes the totals that backupmeta records: the number of key-value pairs,
their size, and the XOR of their CRC-64s (of user key and value). The totals in backupmeta are used
where only the full backup has files for a range. Everywhere else the backups are read again: the
totals of an incremental backup include its delete records, and RawKV pairs may have expired.

TiKV computes its totals itself, from the pairs that a scan would return. The pairs are read back
instead if it refuses, for RawKV, and from files that were not verified, because a malformed key
can crash TiKV in that request.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from itertools import pairwise

from msgspec import Struct

from bkctl.clients.checksum import ASKABLE_KEYS, Checksums, Pacing, Sums
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import API_V2, StoreClient
from bkctl.codec.tso import physical_ms
from bkctl.errors import ClusterError
from bkctl.keys import KeyRange, KeySet
from bkctl.maintain.fetch.download import PlannedFile
from bkctl.mvcc.entries.accounting import Accounting
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.format.raw_keys import encode_data_keys
from bkctl.process import heartbeat
from bkctl.repository.read.chain_excerpt import ChainExcerpt, Excerpts
from bkctl.repository.read.pair_batches import PairBatch, unexpired
from bkctl.restore.cluster.host_worker import HostContext
from bkctl.restore.cluster.preflight import Layout, Reader
from bkctl.restore.cluster.workers import Workers, in_jobs
from bkctl.restore.plan import RestorePlan, RestoreRequest
from bkctl.storage.base import Storage


def _sums_of(batches: Iterable[PairBatch]) -> Sums:
    totals = Accounting()
    for batch in batches:
        heartbeat.beat()
        totals.add_entries(encode_data_keys(batch.keys, 0).trimmed(1, TS_SIZE), batch.values)
    return Sums(totals.crc64xor, totals.total_kvs, totals.total_bytes)


class RangeDifference(Struct, frozen=True):
    """A restored key range whose data in the cluster does not match the backup.

    The key count, the size or the checksum differs.
    """

    keys: KeyRange
    expected: Sums
    found: Sums


Compared = tuple[int, RangeDifference | None]
"""The number of pairs that the cluster has in a key range, and the difference if there is one."""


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


class _Comparison(Struct, frozen=True):
    """A job that reads a key range from the cluster as of `ts`, and compares it with the backup.

    `expected` is the backup's key count, size and checksum, or the files to compute them from.

    `now` is the Unix time, in seconds, at which RawKV expiry is evaluated.
    """

    keys: KeyRange
    expected: Sums | ChainExcerpt
    layout: Layout
    ts: int
    now: int
    asks_tikv: bool = False

    def run(self, pd: PdClient, storage: Storage) -> Compared:
        keys, expected = self.keys, self.expected
        found = self._in_cluster(pd)
        if isinstance(expected, ChainExcerpt):
            expected = _sums_of(unexpired(expected.batches(storage), self.now))
        return found.kvs, None if found == expected else RangeDifference(keys, expected, found)

    def _in_cluster(self, pd: PdClient) -> Sums:
        layout, rest, found = self.layout, KeySet((self.keys,)), Sums()
        if self.asks_tikv:
            asked = rest & ASKABLE_KEYS & KeySet.of(keys for _, keys in layout.modes)
            version = API_V2 if layout.api_version == API_V2 else 0
            stores = StoreClient(pd, version, is_background=True)
            with suppress(ClusterError):
                found = Checksums(stores, self.ts, Pacing(), check=heartbeat.beat).of(asked)
                rest -= asked
        for keys in rest.ranges:
            found += _sums_of(Reader(layout, pd, self.ts).batches(keys.start_key, keys.end_key))
        return found


def _compare(host: HostContext, comparisons: Sequence[_Comparison]) -> list[Compared]:
    return [each.run(host.loader.stores.pd, host.storage) for each in comparisons]


class ReadBack:
    """Compares the key ranges of the restored files in the cluster with the backup."""

    def __init__(
        self, what: RestoreRequest, plan: RestorePlan, layout: Layout, pd: PdClient
    ) -> None:
        self._layout, now = layout, pd.tso()
        self._asks_tikv = what.fetching.verify and not layout.is_raw
        self._ts, self._now = plan.end_ts or now, physical_ms(now) // 1000
        self._excerpts = Excerpts(plan.loaded, what.backup.cipher)
        self._full_backups = {each.name for each in plan.chain if not each.facts.start_ts}
        self._ranges = list(split_at_file_boundaries(plan.files))

    def run(self, workers: Workers) -> Iterator[Compared]:
        """Compare the restored ranges with the backup in the workers.

        Yield (number of key-value pairs read, difference or None) for each range, in any order.
        """
        jobs = (
            (some[0].keys.start_key, [*map(self._comparison, some)])
            for some in in_jobs(self._ranges, lambda own: sum(each.file.size for each in own.files))
        )
        with closing(workers.run(_compare, jobs)) as results:
            for _, compared in results:
                yield from compared

    def _comparison(self, segment: RestoredRange) -> _Comparison:
        expected = self._totals_from_backupmeta(segment) or self._excerpts.of(segment.keys)
        asks = self._asks_tikv and all(each.repaired is None for each in segment.files)
        return _Comparison(segment.keys, expected, self._layout, self._ts, self._now, asks)

    def _totals_from_backupmeta(self, segment: RestoredRange) -> Sums | None:
        """Return a key range's expected key count, size and checksum, taken from backupmeta.

        backupmeta has totals only per file. Return None if those cannot be used, for example
        because only part of a file was restored, several backups overlap, or keys may have expired.
        """
        sums = Sums()
        backups = {each.backup for each in segment.files}
        is_exact = all(
            each.window is None and each.repaired is None and each.keys == segment.keys
            for each in segment.files
        )
        may_expire = self._layout.is_raw and self._layout.api_version
        if len(backups) != 1 or not backups <= self._full_backups or not is_exact or may_expire:
            return None
        for planned in segment.files:
            sums += Sums(planned.file.crc64xor, planned.file.total_kvs, planned.file.total_bytes)
        return sums if sums.crc64xor or not sums.kvs else None
