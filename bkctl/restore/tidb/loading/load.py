"""Loads the rows and indexes of a backup's tables into the tables that were created for them.

The keys are cut into slices of about one Region. Workers rewrite each slice with the new IDs, on
this machine or on the cluster's hosts. They ingest the result, or insert it in transactions if
subscribers must get it, and then compare it with the backup.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from itertools import pairwise

from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.ingest.splitting import split_and_scatter, split_regions
from bkctl.clients.tikv import StoreClient
from bkctl.keys import KeyRange
from bkctl.maintain.fetch.progress import Advance, RangeCounter
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_excerpt import ChainExcerpt, Excerpts
from bkctl.restore.cluster.checks.preflight import Layout
from bkctl.restore.cluster.checks.space import LOGGED_COPIES, Space
from bkctl.restore.cluster.import_mode import undisturbed
from bkctl.restore.cluster.jobs.workers import Workers, in_jobs
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.restore.into_log.record import RangeCopy
from bkctl.restore.plan import RestorePlan
from bkctl.restore.tidb.loading.entry_targets import TargetHasher
from bkctl.restore.tidb.loading.rewrite_worker import Slice, SliceTotals, load_slices
from bkctl.restore.tidb.loading.verify import TableVerifier
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.store.datadir.store_ident import API_V1
from bkctl.tidb.rewrite.id_mapping import MovedPart
from bkctl.tidb.schema.table_info import Table
from bkctl.tidb.tablecodec import table_prefix
from bkctl.verdict.notice import Notify
from bkctl.verify.files.file import WRITE

LAYOUT = Layout(API_V1, False, WRITE)

OnLoaded = Callable[[Slice, SliceTotals], None]
"""Receives each slice once it is completely loaded, in the thread that runs the restore."""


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

    `workers` run on the cluster's hosts or on this machine.
    """

    into: ClusterRequest
    plan: RestorePlan
    stores: StoreClient
    workers: Workers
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
        copy_of: Callable[[PartToLoad, KeyRange], RangeCopy | None],
    ) -> None:
        """Load tables' rows and indexes into the cluster, in the key ranges between `borders`.

        `parts` must be sorted by their new keys. A range is skipped if `is_loaded` returns True for
        its part and its keys in the backup. `on_loaded` is called after each loaded range.
        `copy_of` returns the place for a range's files in a log backup.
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
            check = self.verifier.comparison_of(source) if self.verifier else None
            table_id, copy = moving.created.id, copy_of(moving, keys)
            return Slice(
                source, moving.part, name, table_id, check, moving.hasher, moving.is_logged, copy
            )

        def job_of(some: Sequence[_Span]) -> tuple[bytes, list[Slice]]:
            key, slices = some[0][0].part.moved(some[0][1].start_key), [*map(slice_of, some)]
            self.space.take(key, _space_for(slices))
            return key, slices

        on_loaded = self._reporting(on_loaded, (excerpts.of(keys) for _, keys in spans))
        # The last Region of a table must not take the rows of another one to other stores.
        split_regions(self.stores, [keys.end_key for keys in windows])
        split_and_scatter(self.stores, _split_keys(spans), self.warn, [*map(table_prefix, ids)])
        # A client that writes to a table while it is loaded must meet complete unique indexes.
        early = [e for e in spans if e[0].is_logged and not e[0].part.has_rows]
        late = [e for e in spans if e[0].part.has_rows or not e[0].is_logged]
        with undisturbed(self.stores, into, windows, self.warn, is_in_use=True):
            for own_spans in filter(None, (early, late)):
                groups = in_jobs(own_spans, lambda e: sum(excerpts.of(e[1]).file_sizes.values()))
                with closing(self.workers.run(load_slices, map(job_of, groups))) as results:
                    for slices, totals in results:
                        for each, own in zip(slices, totals, strict=True):
                            on_loaded(each, own)

    def _reporting(self, on_loaded: OnLoaded, wanted: Iterable[ChainExcerpt]) -> OnLoaded:
        """Wrap `on_loaded`, so that it also informs the verifier and shows the progress."""
        counter = RangeCounter("loading", (each.file_sizes for each in wanted), self.advance)

        def report(job: Slice, totals: SliceTotals) -> None:
            on_loaded(job, totals)
            if self.verifier is not None and job.comparison and totals.outcome:
                self.verifier.note(job.comparison, totals.outcome)
            counter.add(job.source.file_sizes)

        return report


def _space_for(slices: Iterable[Slice]) -> int:
    """Return the bytes that the slices can take in a store. Transactions are not compressed."""
    sizes = {
        (layer.name, file.name): LOGGED_COPIES * file.total_bytes * each.is_logged or file.size
        for each in slices
        for layer in each.source.layers
        for file in layer.files
    }
    return sum(sizes.values())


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
