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
from bkctl.restore.cluster.mvcc_sst_writer import RecordFile, write_records
from bkctl.storage.url import OpenedStorage, StorageSpec
from bkctl.tidb.rewrite.id_mapping import MovedPart, moved_parts
from bkctl.tidb.schema.table_info import Table

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

PRELOAD = "bkctl.restore.tidb.rewrite_worker"
_BEAT_EVERY = 4096


class Slice(Struct, frozen=True):
    """A worker job that rewrites one key range of a backed-up table with the new table's IDs.

    The range `[start, end)` uses the table's old IDs. It covers either rows or entries of one
    index. `part` selects the old and new key prefix, as an index into the list from `moved_parts`.

    The SST files are written to `folder`, which no other job uses. Their commit timestamp is `ts`.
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


class PieceMade(Struct, frozen=True):
    """A worker's message that SST files are ready; ingest them in order, and then delete them."""

    files: tuple[RecordFile, ...]


class SliceMade(Struct, frozen=True):
    """A worker's message that it has rewritten a key range, with the row count and size in bytes.

    `rows` is 0 for a range of index entries.
    """

    rows: int
    size: int


class SliceFailed(Struct, frozen=True):
    """The message that rewriting a key range failed; `is_damage` means a corrupt backup."""

    what: str
    is_damage: bool


class _OpenedChain:
    """Caches the backup chain that a worker opened last, and the old and new IDs of its tables."""

    def __init__(self) -> None:
        self._storage = OpenedStorage()
        self._of: tuple[StorageSpec, str] | None = None
        self._reader: ChainReader | None = None
        self._parts: dict[int, list[MovedPart]] = {}

    def reader(self, job: Slice) -> ChainReader:
        """Return a reader for the job's backup chain, opening it if it is not cached."""
        if self._reader is None or self._of != (job.storage, job.backup):
            storage = self._storage.get(job.storage)
            self._reader = open_chain(storage, job.backup, cipher=job.cipher)
            self._of, self._parts = (job.storage, job.backup), {}
        return self._reader

    def part(self, job: Slice) -> MovedPart:
        """Return the old and new key prefix for the job's range; call `reader` first."""
        if job.new.id not in self._parts:
            self._parts[job.new.id] = moved_parts(job.old, job.new)
        return self._parts[job.new.id][job.part]


_opened = _OpenedChain()


def rewrite_slice(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Rewrite one key range of a table with its new IDs into SST files, in a worker process.

    Emit PieceMade for each batch of files, and finally SliceMade on success or SliceFailed.
    """
    heartbeat.note(f"table {job.old.name.text}")
    counts = [0, 0]
    try:
        reader, part = _opened.reader(job), _opened.part(job)
        job.folder.mkdir()
        pairs = _moved(reader, part, job, counts)
        for files in write_records(pairs, job.ts, job.folder):
            emit(PieceMade(files))
        emit(SliceMade(counts[0] if part.has_rows else 0, counts[1]))
    except (BkctlError, OSError, MemoryError) as e:
        what = str(e) if isinstance(e, BkctlError) else describe_failure(e)
        emit(SliceFailed(what, isinstance(e, CorruptionError)))


def _moved(
    reader: ChainReader, part: MovedPart, job: Slice, counts: list[int]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the job's key-value pairs with their new IDs, in key order.

    At the end, `counts` is set to the number of pairs and their size in bytes.
    """
    prefix, cut, renumber = part.new.prefix, len(part.old.prefix), part.renumber
    found = size = 0
    for key, value in reader.pairs(job.start, job.end):
        found += 1
        size += len(key) + len(value)
        if not found % _BEAT_EVERY:
            heartbeat.beat()
        yield prefix + key[cut:], renumber(value)
    counts[:] = found, size
