"""Compares the restored data in the cluster with the backup.

The keys and the expected totals come from the request and the backups' metadata, never from the
plan. The totals are the number of pairs, their size, and the XOR of their CRC-64s. backupmeta has
them where only the full backup has files for a range. Where later backups change a whole file
of it, `ChangedSums` derives them; if the cluster then differs, the chain is read and decides.
Elsewhere the chain is read too, if possible while the loader has a copy of the largest file. The
same error in an even number of pairs cancels in the XOR, so each range's first pairs are compared
too.

TiKV computes its totals itself, from the pairs that a scan would return. The pairs are read back
instead if it refuses, for RawKV, and from files that were not verified, because a malformed key
can crash TiKV in that request. RawKV pairs can expire while they are read, so a range of such pairs
that differs is compared again pair by pair.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from itertools import chain, groupby, islice, pairwise

from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.checksum import ASKABLE_KEYS, Checksums, Sums
from bkctl.clients.pacing import Pacing
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import API_V2, StoreClient
from bkctl.codec.tso import physical_ms
from bkctl.errors import ClusterError, DamagedBackupError
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.maintain.fetch.progress import Advance, RangeCounter
from bkctl.mvcc.entries.accounting import Accounting
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.format.raw_keys import encode_data_keys
from bkctl.process import bugs, heartbeat
from bkctl.process.phases import phase
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.loaded_chain import LoadedChain
from bkctl.repository.read.chain_excerpt import ChainExcerpt, ExcerptLayer, Excerpts
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.pair_batches import PairBatch, unexpired
from bkctl.repository.read.repaired_chain import Replacement
from bkctl.restore.cluster.checks.preflight import Layout, Reader
from bkctl.restore.cluster.jobs.host_worker import HostContext
from bkctl.restore.cluster.jobs.workers import Workers, in_jobs
from bkctl.restore.cluster.mvcc_sst_writer import RecordFile
from bkctl.restore.plan import RestoreRequest
from bkctl.storage.base import Storage

_FIRST_PAIRS = 32
CLOCK_SKEW_SECONDS = 60
VERIFYING = "comparing the restored data with the backup"


def _digest_of_first(pairs: Iterable[tuple[bytes, bytes]]) -> bytes:
    digest = hashlib.sha256()
    for key, value in islice(pairs, _FIRST_PAIRS):
        digest.update(b"%d %d %b%b" % (len(key), len(value), key, value))
    return digest.digest()


def sums_of(batches: Iterable[PairBatch]) -> Sums:
    """Return the totals of some pairs, as backupmeta and TiKV count them."""
    totals = Accounting()
    for batch in batches:
        heartbeat.beat()
        totals.add_entries(encode_data_keys(batch.keys, 0).trimmed(1, TS_SIZE), batch.values)
    return Sums(totals.crc64xor, totals.total_kvs, totals.total_bytes)


class RangeDifference(Struct, frozen=True):
    """A restored key range whose data in the cluster does not match the backup.

    The key count, the size, the checksum or one of the first pairs differs.
    """

    keys: KeyRange
    expected: Sums
    found: Sums


Compared = tuple[int, RangeDifference | None]
"""The number of pairs that the cluster has in a key range, and the difference if there is one."""


class _FilePart(Struct, frozen=True):
    """The requested `keys` of a file of the chain's backup `number`."""

    number: int
    file: BackupFile
    keys: KeyRange


class RestoredRange(Struct, frozen=True):
    """A range of raw user keys and the backup files that overlap it, oldest backup first."""

    keys: KeyRange
    files: tuple[_FilePart, ...]


def split_at_file_boundaries(files: Sequence[_FilePart]) -> Iterator[RestoredRange]:
    """Split the key space at all file boundaries, and yield each range that has files, in order."""
    starts = sorted(files, key=lambda each: each.keys.start_key)
    borders = sorted({key for each in files for key in (each.keys.start_key, each.keys.end_key)})
    # An empty end key sorts after all keys.
    is_open = any(not each.keys.end_key for each in files)
    if is_open:
        borders = [key for key in borders if key] + [b""]
        if any(not each.keys.start_key for each in files):
            borders.insert(0, b"")
    open_files: list[_FilePart] = []
    first = 0
    for start, end in pairwise(borders):
        open_files = [
            each for each in open_files if not each.keys.end_key or each.keys.end_key > start
        ]
        while first < len(starts) and starts[first].keys.start_key <= start:
            open_files.append(starts[first])
            first += 1
        if open_files:
            ordered = sorted(open_files, key=lambda each: each.number)
            yield RestoredRange(KeyRange(start, end), tuple(ordered))


def _by_largest_part(
    segments: Sequence[RestoredRange],
) -> Iterator[tuple[_FilePart, Iterator[RestoredRange]]]:
    """Group consecutive ranges by the file that is estimated to have most of their bytes.

    Only a whole file of the full backup has known totals, so its ranges stay together unless the
    later backups have more bytes there. They may have far more, as after the last row of a table.
    """
    spans = Counter(id(part) for each in segments for part in each.files)
    later: Counter[int] = Counter()

    def share(part: _FilePart) -> int:
        return part.file.size // spans[id(part)]

    for each in segments:
        size = sum(share(part) for part in each.files if part.number)
        later.update({id(part): size for part in each.files if not part.number})

    def rank(part: _FilePart) -> tuple[bool, int]:
        is_whole = not part.number and part.keys == part.file.keys
        return is_whole and later[id(part)] <= part.file.size, share(part)

    return groupby(segments, lambda each: max(each.files, key=rank))


class Expected(Struct, frozen=True):
    """The totals of a key range in the backup, and a digest of its first pairs.

    Derived totals assume that the full backup has only one put for each key, and counts it as TiKV
    does. They can confirm a range, but do not prove a difference.
    """

    keys: KeyRange
    sums: Sums
    first: bytes
    is_derived: bool = False


class ExpectedSource(Struct, frozen=True):
    """The files of a key range, and its totals if they are known.

    `full` has the totals of the full backup alone, if those of the chain can be derived from them.
    """

    excerpt: ChainExcerpt
    sums: Sums | None
    full: Sums | None = None

    def read(self, storage: Storage, now: int = 0) -> Expected:
        """Read the range, without the RawKV pairs that have expired by the Unix time `now`."""
        batches = unexpired(self.excerpt.batches(storage, reads_all=self.sums is None), now)
        head: list[PairBatch] = []
        while sum(map(len, head)) < _FIRST_PAIRS and (batch := next(batches, None)) is not None:
            head.append(batch)
        first = _digest_of_first((e.keys[n], e.values[n]) for e in head for n in range(len(e)))
        is_derived = self.sums is not None and self.full is not None
        sums = self.sums or sums_of(chain(head, batches))
        return Expected(self.excerpt.keys, sums, first, is_derived)


def read_with_copies(
    sources: Sequence[ExpectedSource], storage: Storage, copies: Mapping[bytes, RecordFile]
) -> Iterator[Expected]:
    """Read `sources`, and use the fetched `copies` in place of the files with their SHA-256."""

    def local(layer: ExcerptLayer) -> ExcerptLayer:
        files = tuple(
            replace(e, cipher_iv=b"", chunk_tags=b"") if e.sha256 in copies else e
            for e in layer.files
        )
        own = {
            e.name: Replacement(copy.path, e, copy.cipher)
            for e in files
            if (copy := copies.get(e.sha256))
        }
        return replace(layer, files=files, replacements={**layer.replacements, **own})

    for each in sources:
        excerpt = replace(each.excerpt, layers=tuple(map(local, each.excerpt.layers)))
        with suppress(DamagedBackupError):  # The loader reports it, or else the comparison.
            yield replace(each, excerpt=excerpt).read(storage)


class _Comparison(Struct, frozen=True):
    """A job that reads a key range from the cluster as of `ts`, and compares it with the backup.

    `now` is the Unix time, in seconds, at which RawKV expiry is evaluated. `derived` spares the
    reading of `expected` if the cluster matches it.
    """

    keys: KeyRange
    expected: Expected | ExpectedSource
    layout: Layout
    ts: int
    now: int
    asks_tikv: bool = False
    derived: Expected | None = None

    def run(self, pd: PdClient, storage: Storage) -> Compared:
        keys, expected = self.keys, self.expected
        first = _digest_of_first(
            Reader(self.layout, pd, self.ts).pairs(keys.start_key, keys.end_key)
        )
        found = self._in_cluster(pd)
        if self.derived == Expected(keys, found, first, is_derived=True):
            return found.kvs, None
        if isinstance(expected, ExpectedSource):
            expected = expected.read(storage, self.now)
        is_equal = expected == Expected(keys, found, first) or self._has_only_expired(pd, storage)
        return found.kvs, None if is_equal else RangeDifference(keys, expected.sums, found)

    def _has_only_expired(self, pd: PdClient, storage: Storage) -> bool:
        """Return whether the cluster has the backup's pairs, but for some that have expired."""
        if not (self.layout.may_expire and isinstance(self.expected, ExpectedSource)):
            return False
        pairs = Reader(self.layout, pd, self.ts).pairs(self.keys.start_key, self.keys.end_key)
        found, expired_by = next(pairs, None), self.now
        for batch in unexpired(self.expected.excerpt.batches(storage, reads_all=True), 0):
            heartbeat.beat()
            for each in batch.versions():
                if found == (each.key, each.value):
                    found = next(pairs, None)
                    continue
                if each.expiry > expired_by:
                    expired_by = physical_ms(pd.tso()) // 1000 + CLOCK_SKEW_SECONDS
                if not 0 < each.expiry <= expired_by:
                    return False
        return found is None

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
            found += sums_of(Reader(layout, pd, self.ts).batches(keys.start_key, keys.end_key))
        return found


def _compare(host: HostContext, comparisons: Sequence[_Comparison]) -> list[Compared]:
    found = []
    for each in comparisons:
        with bugs.in_range(each.keys.start_key, each.keys.end_key):
            found.append(each.run(host.loader.stores.pd, host.storage))
    return found


class ReadBack:
    """Compares the requested keys of a backup chain with the cluster."""

    def __init__(
        self,
        what: RestoreRequest,
        loaded: LoadedChain,
        schemas: LoadedChain,
        layout: Layout,
        ts: int = 0,
        edited: KeySet = NO_KEYS,
    ) -> None:
        """Divide the keys into ranges. `schemas` is the chain that has the table names.

        The cluster is read as of `ts`. Without one, and in ranges with keys that the restore has
        `edited` after the load, it is read as of the backup's end.
        """
        self._layout, self._backups = layout, loaded.backups
        self._ts, self._edited = ts, edited
        self._asks_tikv = what.fetching.verify and not layout.is_raw
        self._may_expire = layout.may_expire
        self._excerpts = Excerpts(loaded, what.backup.cipher)
        self._known: dict[KeyRange, Expected] = {}
        keys = KeySet.of([what.keys])
        if what.tables is not None:
            tables = ChainReader(schemas, what.backup.cipher).tables(what.tables)
            keys &= keys_of_ids(id for table in tables for id in table.physical_ids)
        parts = [
            _FilePart(number, file, own)
            for number, wanted in enumerate(usable & keys for usable in loaded.coverage.usable)
            for file in loaded.backups[number].meta.files
            for own in wanted.within(file.keys).ranges
        ]
        self._by_largest_file: dict[tuple[str, str], list[KeyRange]] = {}
        for largest, some in _by_largest_part(list(split_at_file_boundaries(parts))):
            name = self._backups[largest.number].name, largest.file.name
            self._by_largest_file.setdefault(name, []).extend(
                KeySet.of(e.keys for e in some).ranges
            )

    def sources_with(self, backup: str, file: str) -> list[ExpectedSource]:
        """Return the ranges that are best read while there is a local copy of this file."""
        ranges = () if self._may_expire else self._by_largest_file.get((backup, file), ())
        return [*map(self._source, ranges)]

    def remember(self, found: Iterable[Expected]) -> None:
        """Keep the results of `read_with_copies`, so that `run` need not read their ranges."""
        self._known.update((each.keys, each) for each in found)

    def run(self, pd: PdClient, workers: Workers, advance: Advance) -> Iterator[Compared]:
        """Compare the ranges in the workers, and yield the result of each, in any order."""

        def sizes(keys: KeyRange) -> Mapping[tuple[str, str], int]:
            return self._excerpts.of(keys).file_sizes

        ranges, now = [*chain.from_iterable(self._by_largest_file.values())], pd.tso()
        counter = RangeCounter("verifying", map(sizes, ranges), advance)
        jobs = (
            (some[0].start_key, [self._comparison(keys, now) for keys in some])
            for some in in_jobs(ranges, lambda keys: sum(sizes(keys).values()))
        )
        with phase(VERIFYING), closing(workers.run(_compare, jobs)) as results:
            for comparisons, compared in results:
                for each in comparisons:
                    counter.add(sizes(each.keys))
                yield from compared

    def _comparison(self, keys: KeyRange, now: int) -> _Comparison:
        later = 0 if self._edited.meets(keys) else self._ts
        source, ts = self._source(keys), later or self._backups[-1].meta.end_version or now
        asks = self._asks_tikv and not any(each.replacements for each in source.excerpt.layers)
        known, seconds = self._known.get(keys), physical_ms(now) // 1000
        if known is not None and known.is_derived:
            return _Comparison(keys, source, self._layout, ts, seconds, asks, known)
        return _Comparison(keys, known or source, self._layout, ts, seconds, asks)

    def _source(self, keys: KeyRange) -> ExpectedSource:
        excerpt = self._excerpts.of(keys)
        sums = self._totals_from_backupmeta(replace(excerpt, layers=excerpt.layers[:1]))
        if len(excerpt.layers) == 1:
            return ExpectedSource(excerpt, sums)
        return ExpectedSource(excerpt, None, None if self._layout.is_raw else sums)

    def _totals_from_backupmeta(self, excerpt: ChainExcerpt) -> Sums | None:
        """Return a range's totals if it consists of whole, intact files of the full backup."""
        if len(excerpt.layers) != 1 or self._may_expire:
            return None
        (layer,) = excerpt.layers
        if layer.number or layer.replacements or any(e.keys != excerpt.keys for e in layer.files):
            return None
        if not layer.usable.has(excerpt.keys):
            return None
        sums = sum((Sums(e.crc64xor, e.total_kvs, e.total_bytes) for e in layer.files), Sums())
        return sums if sums.crc64xor or not sums.kvs else None
