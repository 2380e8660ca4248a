"""A worker process's side of tables that move: files of a slice of a table, under its new ids."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from bkctl.errors import BkctlError, CorruptionError
from bkctl.process import heartbeat
from bkctl.process.shortage import what_failed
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
    """Keys `[start, end)` of a part of a table, the `part`-th of its `moved_parts`.

    They are raw user keys as `backup` has them. What is made of them are commits of `ts`, in files
    in `folder`, which is theirs alone.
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
    """Files to be loaded in this order; they belong to whoever is told of them."""

    files: tuple[RecordFile, ...]


class SliceMade(Struct, frozen=True):
    """All pieces have been told of; `rows` are 0 for a part of an index."""

    rows: int
    size: int


class SliceFailed(Struct, frozen=True):
    """Why there are no more pieces; `is_damage` is that of the backup."""

    what: str
    is_damage: bool


class _OpenedChain:
    """The backup that was asked for last, and the parts of its tables by their new ids."""

    def __init__(self) -> None:
        self._storage = OpenedStorage()
        self._of: tuple[StorageSpec, str] | None = None
        self._reader: ChainReader | None = None
        self._parts: dict[int, list[MovedPart]] = {}

    def reader(self, job: Slice) -> ChainReader:
        """What reads the backup's pairs."""
        if self._reader is None or self._of != (job.storage, job.backup):
            storage = self._storage.get(job.storage)
            self._reader = open_chain(storage, job.backup, cipher=job.cipher)
            self._of, self._parts = (job.storage, job.backup), {}
        return self._reader

    def part(self, job: Slice) -> MovedPart:
        """Where the slice's keys go; after `reader`."""
        if job.new.id not in self._parts:
            self._parts[job.new.id] = moved_parts(job.old, job.new)
        return self._parts[job.new.id][job.part]


_opened = _OpenedChain()


def make_slice(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Do one Slice: tell of its pieces as they are made, then of how it ended."""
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
        what = str(e) if isinstance(e, BkctlError) else what_failed(e)
        emit(SliceFailed(what, isinstance(e, CorruptionError)))


def _moved(
    reader: ChainReader, part: MovedPart, job: Slice, counts: list[int]
) -> Iterator[tuple[bytes, bytes]]:
    """The pairs with their new ids, in the order of keys; `counts` gets how many, and bytes."""
    prefix, cut, renumber = part.new.prefix, len(part.old.prefix), part.renumber
    found = size = 0
    for key, value in reader.pairs(job.start, job.end):
        found += 1
        size += len(key) + len(value)
        if not found % _BEAT_EVERY:
            heartbeat.beat()
        yield prefix + key[cut:], renumber(value)
    counts[:] = found, size
