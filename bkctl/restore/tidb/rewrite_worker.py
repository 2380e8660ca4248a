"""Rewrites tables under their new IDs in worker processes, and ingests the SST files."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from msgspec import Struct

from bkctl.process import bugs, heartbeat
from bkctl.repository.read.chain_excerpt import ChainExcerpt
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.restore.cluster.host_worker import HostContext
from bkctl.restore.cluster.mvcc_sst_writer import write_records
from bkctl.restore.tidb.entry_targets import TargetHasher, TargetSums
from bkctl.restore.tidb.verify import Expectation, Shape
from bkctl.storage.base import Storage
from bkctl.tidb.rewrite.id_mapping import MovedPart
from bkctl.user_data import private

# Rows are rewritten in groups that need about this much memory, whatever their column count.
_WORKING_BYTES = 8 << 20


class Slice(Struct, frozen=True):
    """One key range of a backed-up table, with either rows or the entries of one index.

    - `source`: the range as it is in the backup, and its files.
    - `part`: how to rewrite it.
    - `name`, `table_id`: the table's name in the backup, and its ID in the target cluster.
    - `shape`: if the restore is verified, how to hash the range before it is rewritten.
    - `hasher`: set for a global index and for the rows of its table, which are compared.

    It has no partition definitions, because there can be thousands.
    """

    source: ChainExcerpt
    part: MovedPart
    name: str
    table_id: int
    shape: Shape | None = None
    hasher: TargetHasher | None = None


class SliceTotals(Struct, frozen=True):
    """The row count of a restored key range, which is 0 for index entries, and its bytes."""

    rows: int
    size: int
    targets: TargetSums
    expected: Expectation | None = None


def load_slices(host: HostContext, slices: Sequence[Slice]) -> list[SliceTotals]:
    """Rewrite backed-up key ranges with new table IDs, ingest them, and return their totals."""

    def write(batches: Iterator[PairBatch]) -> None:
        # The commit timestamp is taken late, because a backup of the target cluster between that
        # timestamp and the ingestion would miss the records.
        ts = host.loader.stores.pd.tso()
        for files in write_records(batches, ts, host.folder, cipher=host.loader.cipher):
            host.loader.load_all(files)

    return [move_slice(each, host.storage, write) for each in slices]


def move_slice(
    job: Slice, storage: Storage, write: Callable[[Iterator[PairBatch]], None]
) -> SliceTotals:
    """Read a backed-up key range, replace its table and index IDs, and pass the data to `write`.

    `write` must consume all batches. Return the range's row count and size.
    """
    heartbeat.note(f"table {private(job.name)}")
    part, pairs, size, targets = job.part, 0, 0, TargetSums()
    step = _WORKING_BYTES // (part.memory_per_pair + 1) + 1

    found: list[Expectation] = []
    batches = (
        job.shape.read(job.source, storage, found) if job.shape else job.source.batches(storage)
    )

    def moved() -> Iterator[PairBatch]:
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

    with bugs.in_range(job.source.keys.start_key, job.source.keys.end_key):
        write(moved())
    return SliceTotals(pairs if part.has_rows else 0, size, targets, *found)
