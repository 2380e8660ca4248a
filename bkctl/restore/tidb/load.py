"""Loads the rows and indexes of a backup's tables into the tables that were created for them.

The keys are cut into slices of about one Region. Workers rewrite each slice with the new IDs, on
this machine or on the cluster's hosts, and the result is ingested. Tables that subscribers must get
are inserted from this process instead, in key order, so their unique indexes precede their rows.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import pairwise

from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.ingest.importing import Guard
from bkctl.clients.ingest.splitting import split_and_scatter, split_regions
from bkctl.clients.kv.locks import LockResolver
from bkctl.clients.kv.reading import pages_at, pairs_of
from bkctl.clients.kv.transaction import Transaction
from bkctl.clients.tikv import StoreClient
from bkctl.errors import ClusterError
from bkctl.keys import KeyRange
from bkctl.maintain.fetch.progress import Advance, RangeCounter
from bkctl.process.deadline import RetryCause
from bkctl.process.folders import PrivateFolder
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_excerpt import ChainExcerpt, Excerpts
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.restore.cluster.import_mode import undisturbed
from bkctl.restore.cluster.ingest import throttle
from bkctl.restore.cluster.preflight import Layout
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.restore.cluster.space import LOGGED_COPIES, Space
from bkctl.restore.cluster.workers import Workers, in_jobs
from bkctl.restore.plan import RestorePlan
from bkctl.restore.tidb.entry_targets import TargetHasher
from bkctl.restore.tidb.rewrite_worker import (
    Slice,
    SliceTotals,
    load_slices,
    move_slice,
)
from bkctl.restore.tidb.select_tables import ChosenTable
from bkctl.restore.tidb.verify import TableVerifier
from bkctl.storage.url import open_storage
from bkctl.store.datadir.store_ident import API_V1
from bkctl.tidb.rewrite.id_mapping import MovedPart
from bkctl.tidb.schema.table_info import Table
from bkctl.tidb.tablecodec import table_prefix
from bkctl.user_data import private, private_key
from bkctl.verdict.notice import Notify
from bkctl.verify.files.file import WRITE

LAYOUT = Layout(API_V1, False, WRITE)

OnLoaded = Callable[[Slice, SliceTotals], None]
"""Receives each slice once it is completely ingested, in the thread that runs the restore."""

# An open transaction delays the checkpoints of all subscribers, so each one is short.
_MOST_KEYS, _MOST_BYTES = 8192, 2 << 20


class Inserter(Struct, frozen=True):
    """Writes restored data to TiKV in transactions, which log backups and changefeeds capture.

    It runs one transaction at a time, with up to `jobs` requests in flight.

    `take` throttles the bytes, and `seconds` is how long to wait for another transaction's lock.
    """

    stores: StoreClient
    jobs: int
    seconds: float
    take: Callable[[int], None] | None
    guard: Guard
    space: Space

    def insert(self, table: str, batches: Iterable[PairBatch]) -> None:
        """Insert sorted pairs, except those that an interrupted run has committed.

        Nothing is overwritten. Raise ClusterError if a key exists with another value.
        """
        for pairs, size in _transactions(batches):
            if self.take is not None:
                self.take(size)
            start, end = next(iter(pairs)), next(reversed(pairs)) + b"\0"
            self.space.take(start, size * LOGGED_COPIES)
            ts, deadline = self.stores.pd.tso(), self.stores.pd.deadline(self.seconds)
            while (lock := LockResolver(self.stores).resolve(start, end, ts)) is not None:
                deadline.wait(RetryCause.BUSY, str(lock))
            for key, value in pairs_of(pages_at(self.stores, ts, start, end)):
                if pairs.pop(key, value) != value:
                    raise ClusterError(
                        f"another client has written key {private_key(key)} of table "
                        f"{private(table)}, which the backup has too",
                        remedy="Stop its writes, save the rows that you need, and drop the "
                        "unfinished table",
                    )
            if pairs:
                transaction = Transaction(self.stores, ts, list(pairs.items()), self.jobs)
                transaction.run(lambda commit_ts: self.guard())


def _transactions(batches: Iterable[PairBatch]) -> Iterator[tuple[dict[bytes, bytes], int]]:
    """Split key-value pairs into transactions, and yield (values by key, bytes) for each."""
    pairs, size = dict[bytes, bytes](), 0
    for batch in batches:
        for key, value in zip(batch.keys.tolist(), batch.values.tolist(), strict=True):
            pairs[key] = value
            size += len(key) + len(value)
            if size >= _MOST_BYTES or len(pairs) >= _MOST_KEYS:
                yield pairs, size
                pairs, size = {}, 0
    if pairs:
        yield pairs, size


class PartToLoad(Struct, frozen=True):
    """One piece of a table to restore (its rows, or one index), and where that piece goes.

    - `chosen`: the table in the backup.
    - `created`: the definition of the table that was created for it in the cluster.
    - `part`: the piece's key prefix in the backup, and its key prefix in the cluster.
    - `is_logged`: whether it is written as transactions.
    """

    chosen: ChosenTable
    created: Table
    part: MovedPart
    is_logged: bool = False

    @property
    def hasher(self) -> TargetHasher | None:
        """What compares a global index with the rows, if this piece is one of the two."""
        indexes = {each.id: each for each in self.created.indexes if each.is_global}
        index = indexes.get(self.part.new.index_id or 0)
        if index is None and not (indexes and self.part.has_rows):
            return None
        return TargetHasher(replace(self.created, partition=None), index)


_Span = tuple[PartToLoad, KeyRange]


class TableLoader(Struct, frozen=True):
    """Loads backed-up rows and index entries into the new tables, under their new IDs.

    `workers` run on the cluster's hosts or on this machine. Before this process writes, it calls
    `guard`, which raises an error if another run has taken over the restore.
    """

    into: ClusterRequest
    plan: RestorePlan
    stores: StoreClient
    workers: Workers
    guard: Guard
    warn: Notify
    advance: Advance
    space: Space
    verifier: TableVerifier | None

    def load(
        self,
        parts: Sequence[PartToLoad],
        borders: Sequence[bytes],
        on_loaded: OnLoaded,
        is_loaded: Callable[[PartToLoad, KeyRange], bool],
    ) -> None:
        """Load tables' rows and indexes into the cluster, in the key ranges between `borders`.

        `parts` must be sorted by their new keys. A range is skipped if `is_loaded` returns True for
        its part and its keys in the backup. `on_loaded` is called after each loaded range.
        """
        into = self.into
        spans = [span for span in _spans(parts, borders) if not is_loaded(*span)]
        if not spans:
            return
        ids = sorted({moving.part.new.table_id for moving, _ in spans})
        windows = keys_of_ids(ids).ranges
        excerpts = Excerpts(self.plan.loaded, into.what.backup.cipher)

        def slice_of(span: _Span) -> Slice:
            moving, keys = span
            source, name = excerpts.of(keys), moving.chosen.table.name.text
            shape = self.verifier.shape_of(source) if self.verifier else None
            return Slice(source, moving.part, name, moving.created.id, shape, moving.hasher)

        def job_of(some: Sequence[_Span]) -> tuple[bytes, list[Slice]]:
            key, slices = some[0][0].part.moved(some[0][1].start_key), [*map(slice_of, some)]
            sizes = {name: size for e in slices for name, size in e.source.file_sizes.items()}
            self.space.take(key, sum(sizes.values()))
            return key, slices

        on_loaded = self._reporting(on_loaded, (excerpts.of(keys) for _, keys in spans))
        # The last Region of a table must not take the rows of another one to other stores.
        split_regions(self.stores, [keys.end_key for keys in windows])
        split_and_scatter(self.stores, _split_keys(spans), self.warn, [*map(table_prefix, ids)])
        if logged := [span for span in spans if span[0].is_logged]:
            self._insert(map(slice_of, logged), on_loaded)
        if not (spans := [span for span in spans if not span[0].is_logged]):
            return
        with undisturbed(self.stores, into, windows, self.warn, is_in_use=True):
            jobs = map(
                job_of, in_jobs(spans, lambda span: sum(excerpts.of(span[1]).file_sizes.values()))
            )
            with closing(self.workers.run(load_slices, jobs)) as results:
                for slices, totals in results:
                    for each, own in zip(slices, totals, strict=True):
                        on_loaded(each, own)

    def _insert(self, slices: Iterator[Slice], on_loaded: OnLoaded) -> None:
        into = self.into
        with (
            PrivateFolder("bkctl-restore-", into.what.fetching.work_dir) as folder,
            open_storage(into.what.backup.storage) as storage,
        ):
            take = throttle(self.stores, folder, into.what.fetching.rate_limit)
            inserter = Inserter(
                self.stores, into.what.fetching.jobs, into.deadline, take, self.guard, self.space
            )
            for each in slices:
                on_loaded(each, move_slice(each, storage, partial(inserter.insert, each.name)))

    def _reporting(self, on_loaded: OnLoaded, wanted: Iterable[ChainExcerpt]) -> OnLoaded:
        """Wrap `on_loaded`, so that it also informs the verifier and shows the progress."""
        counter = RangeCounter("loading", (each.file_sizes for each in wanted), self.advance)

        def report(job: Slice, totals: SliceTotals) -> None:
            on_loaded(job, totals)
            if self.verifier is not None and totals.expected is not None:
                self.verifier.remember(job.source.keys, totals.expected)
            counter.add(job.source.file_sizes)

        return report


def _spans(parts: Sequence[PartToLoad], borders: Sequence[bytes]) -> Iterator[_Span]:
    """Split the backed-up key range of each table's rows or index at the sorted keys `borders`.

    Yield (item of `parts`, key range in the backup).
    """
    for moving in parts:
        for start, end in pairwise((*slice_starts(moving.part, borders), moving.part.old.end)):
            yield moving, KeyRange(start, end)


def slice_starts(part: MovedPart, borders: Sequence[bytes]) -> list[bytes]:
    """Split a table's rows or index at the sorted `borders`, and return each slice's start key."""
    old = part.old
    return [old.prefix, *borders[bisect_right(borders, old.prefix) : bisect_left(borders, old.end)]]


def _split_keys(spans: Sequence[_Span]) -> list[bytes]:
    """Return the sorted Region split keys for loading the key ranges `spans`, with the new IDs.

    Regions are split at the start of each table, and between the ranges of its rows or of an index.
    """
    return sorted(
        {
            table_prefix(moving.part.new.table_id)
            if keys.start_key == moving.part.old.prefix
            else moving.part.moved(keys.start_key)
            for moving, keys in spans
        }
    )
