"""Rewrites tables under their new IDs in worker processes, and loads and checks them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from msgspec import Struct

from bkctl.process import bugs, heartbeat
from bkctl.repository.read.chain_excerpt import ChainExcerpt
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.restore.cluster.jobs.host_worker import HostContext
from bkctl.restore.cluster.mvcc_sst_writer import write_records
from bkctl.restore.into_log.record import RangeCopy
from bkctl.restore.tidb.loading.entry_targets import TargetHasher, TargetSums
from bkctl.restore.tidb.loading.insert import insert
from bkctl.restore.tidb.loading.verify import Comparison, Outcome
from bkctl.tidb.rewrite.id_mapping import MovedPart
from bkctl.user_data import private

# Rows are rewritten in groups that need about this much memory, whatever their column count.
_WORKING_BYTES = 8 << 20


class Slice(Struct, frozen=True):
    """One key range of a backed-up table, with either rows or the entries of one index.

    - `source`: the range as it is in the backup, and its files.
    - `part`: how to rewrite it.
    - `name`, `table_id`: the table's name in the backup, and its ID in the target cluster.
    - `comparison`: if the restore is verified, the check of this range.
    - `hasher`: set for a global index and for the rows of its table, which are compared.
    - `is_logged`: whether it is written in transactions, and not ingested.
    - `copy`: the place for its files in the storage of a log backup task, if they are needed there.

    It has no partition definitions, because there can be thousands.
    """

    source: ChainExcerpt
    part: MovedPart
    name: str
    table_id: int
    comparison: Comparison | None = None
    hasher: TargetHasher | None = None
    is_logged: bool = False
    copy: RangeCopy | None = None


class SliceTotals(Struct, frozen=True):
    """The row count of a restored key range, which is 0 for index entries, and its bytes."""

    rows: int
    size: int
    targets: TargetSums
    outcome: Outcome | None = None


def load_slices(host: HostContext, slices: Sequence[Slice]) -> list[SliceTotals]:
    """Rewrite backed-up key ranges with new table IDs, load them, and return their totals."""
    return [_load(host, each) for each in slices]


def _load(host: HostContext, job: Slice) -> SliceTotals:
    heartbeat.note(f"table {private(job.name)}")
    part, pairs, size, targets = job.part, 0, 0, TargetSums()
    step = _WORKING_BYTES // (part.memory_per_pair + 1) + 1

    def moved(batches: Iterable[PairBatch]) -> Iterator[PairBatch]:
        nonlocal pairs, size, targets
        for batch in batches:
            pairs, size = pairs + len(batch), size + batch.size
            for first in range(0, len(batch), step):
                heartbeat.beat()
                some = batch.slice(first, first + step)
                new = PairBatch.of_columns(part.moved_keys(some.keys), part.renumber(some.values))
                if job.hasher is not None:
                    targets += job.hasher.sums(new)
                yield new

    write, outcome = partial(_write, host, job), None
    with bugs.in_range(job.source.keys.start_key, job.source.keys.end_key):
        if job.comparison is None:
            write(moved(job.source.batches(host.storage)))
        else:
            outcome = job.comparison.around(host, moved, write)
    return SliceTotals(pairs if part.has_rows else 0, size, targets, outcome)


def _write(host: HostContext, job: Slice, batches: Iterable[PairBatch]) -> None:
    loader = host.loader
    if job.is_logged:
        insert(loader.writer, job.name, batches)
    elif job.copy is not None:
        job.copy.finish(job.copy.load(loader, batches, host.folder))
    else:
        # The commit timestamp is taken late, because a backup of the target cluster between that
        # timestamp and the ingestion would miss the records.
        ts = loader.stores.pd.tso()
        for files in write_records(batches, ts, host.folder, cipher=loader.cipher):
            loader.load_all(files)
