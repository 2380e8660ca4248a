"""Rewrites one key range of a table under its new IDs, in a worker process."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from bkctl.errors import BkctlError, CorruptionError
from bkctl.process import heartbeat
from bkctl.process.shortage import describe_failure
from bkctl.repository.read.chain_reader import ChainReader, open_chain
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.repository.read.repaired_chain import RepairedChain, Repairs
from bkctl.restore.cluster.mvcc_sst_writer import RecordFile, write_records
from bkctl.storage.url import OpenedStorage, StorageSpec
from bkctl.tidb.rewrite.id_mapping import MovedPart, moved_parts
from bkctl.tidb.schema.table_info import Table

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

PRELOAD = "bkctl.restore.tidb.rewrite_worker"
# Rows are rewritten in groups that need about this much memory, whatever their column count.
_WORKING_BYTES = 8 << 20


class Slice(Struct, frozen=True):
    """A worker job that rewrites one key range of a backed-up table with the new table's IDs.

    The range holds either rows or the entries of one index.

    - `old`, `new`: the table's definitions in the backup and in the target cluster.
    - `part`: which key prefix to replace. It is a position in the list of (old, new) prefixes
      that `moved_parts(old, new)` returns.
    - `start`, `end`: the key range `[start, end)`, as it is in the backup.
    - `ts`: the commit timestamp of the rewritten records.
    - `folder`: the directory for the resulting SST files, which no other job uses.
    - `repairs`: what replaces the backup's damaged files.
    """

    storage: StorageSpec
    backup: str
    cipher: Cipher | None
    old: Table
    new: Table
    part: int
    start: bytes
    end: bytes
    ts: int
    folder: Path
    repairs: Repairs | None = None


class PieceMade(Struct, frozen=True):
    """A worker's message that it has written a batch of SST files with rewritten table IDs.

    The receiver must ingest the files in order, and then delete them.
    """

    files: tuple[RecordFile, ...]


class SliceMade(Struct, frozen=True):
    """A worker's message that it has rewritten a key range, with the row count and size in bytes.

    `rows` is 0 for a range of index entries.
    """

    rows: int
    size: int


class SliceFailed(Struct, frozen=True):
    """A worker's message that it could not rewrite a key range with the new table IDs.

    `what` is the error message. `is_damage` is True if the cause is a corrupt backup.
    """

    what: str
    is_damage: bool


class _OpenedChain:
    """Caches the backup chain that a worker opened last, and the old and new IDs of its tables."""

    def __init__(self) -> None:
        self._storage = OpenedStorage()
        self._of: tuple[StorageSpec, str, Repairs | None] | None = None
        self._reader: ChainReader | None = None
        self._parts: dict[int, list[MovedPart]] = {}

    def reader(self, job: Slice) -> ChainReader:
        """Return a reader for the backup chain that `job` names, opening it if it is not cached."""
        if self._reader is None or self._of != (job.storage, job.backup, job.repairs):
            storage = self._storage.get(job.storage)
            self._reader = open_chain(storage, job.backup, cipher=job.cipher)
            if job.repairs is not None:
                chain = RepairedChain(self._reader.chain, job.repairs)
                self._reader = self._reader.with_chain(chain)
            self._of, self._parts = (job.storage, job.backup, job.repairs), {}
        return self._reader

    def part(self, job: Slice) -> MovedPart:
        """Return the key prefix that `job` must replace, together with its replacement.

        Results are cached. Call `reader(job)` first, which clears the cache if the backup changed.
        """
        if job.new.id not in self._parts:
            self._parts[job.new.id] = moved_parts(job.old, job.new)
        return self._parts[job.new.id][job.part]


_opened = _OpenedChain()


def rewrite_slice(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Rewrite one key range of a backed-up table with the new table's IDs, in a worker process.

    The output is written to SST files. `emit` receives a PieceMade message for each batch of files,
    and finally SliceMade with the totals, or SliceFailed with the error.
    """
    heartbeat.note(f"table {job.old.name.text}")
    counts = [0, 0]
    try:
        reader, part = _opened.reader(job), _opened.part(job)
        job.folder.mkdir()
        pairs = _rewrite_pairs(reader, part, job, counts)
        for files in write_records(pairs, job.ts, job.folder):
            emit(PieceMade(files))
        emit(SliceMade(counts[0] if part.has_rows else 0, counts[1]))
    except (BkctlError, OSError, MemoryError) as e:
        what = str(e) if isinstance(e, BkctlError) else describe_failure(e)
        emit(SliceFailed(what, isinstance(e, CorruptionError)))


def _rewrite_pairs(
    reader: ChainReader, part: MovedPart, job: Slice, counts: list[int]
) -> Iterator[PairBatch]:
    """Read the job's key range from the backup, and yield its pairs with the new table's IDs.

    `part` says which key prefix to replace, and with what. `counts` is an output parameter: after
    the last pair, it holds [number of pairs, their size in bytes].
    """
    step = _WORKING_BYTES // (part.memory_per_pair + 1) + 1
    for batch in reader.batches(job.start, job.end):
        counts[0] += len(batch)
        counts[1] += batch.size
        for first in range(0, len(batch), step):
            heartbeat.beat()
            some = batch.slice(first, first + step)
            yield PairBatch.of_columns(part.moved_keys(some.keys), part.renumber(some.values))
