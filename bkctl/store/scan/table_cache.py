"""The SST files of a pinned view, opened for reading block by block, and kept open a while.

Which files make up a family comes from the view's MANIFEST; what cannot be read this way (range
deletions, merge operands, keys in another order than that of their bytes) is refused with
UnreadableError, and is RocksDB's to read.
"""

from __future__ import annotations

import heapq
from array import array
from bisect import bisect_left, bisect_right
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from functools import cached_property
from hashlib import blake2b
from pathlib import Path

from msgspec import Struct

from bkctl.codec.log import read_blocks
from bkctl.sst.format.file_reader import CachedReader
from bkctl.sst.format.footer import BlockHandle
from bkctl.sst.format.properties import EXTERNAL_VERSION
from bkctl.sst.read.reader import RANGE_DELETIONS, FileReader, SstReader
from bkctl.store.datadir.snapshot_files import ViewFiles, own_manifest
from bkctl.store.format.manifest import LiveFile, ManifestState, read_manifest
from bkctl.store.scan.decoded_blocks import Stretch, UnreadableError

# What is kept of an open file is its index: about 100 bytes a block.
_OPEN_TABLES = 512
_OPEN_BLOCKS = 1 << 17
# Small files are read whole when they are opened; those opened last keep that.
_WITH_TAILS = 32
_GLOBAL_SEQNO_VERSION = 2
_TAIL_SIZE = 16 << 10


class SstTable:
    """One open SST file: its blocks by key.

    `sequence` is the sequence number of all its records, None where each has its own.
    """

    def __init__(self, reader: FileReader, file: LiveFile) -> None:
        """Open what `reader`, the table's from here on, reads.

        Raises UnreadableError for what this module does not read, CorruptionError.
        """
        self._reader, self._file = reader, file
        try:
            sst = SstReader(reader, file.name, ingested=True)
            _check_readable(sst)
            self._sst = sst
            self._separators, self._offsets, self._sizes = _index(sst)
        except BaseException:
            self._reader.close()
            raise
        version = int.from_bytes(sst.properties.user.get(EXTERNAL_VERSION, b""), "little")
        # Of an ingested file the MANIFEST knows the one sequence number of all its records.
        self.sequence = file.largest_sequence if version >= _GLOBAL_SEQNO_VERSION else None

    def close(self) -> None:
        """Close the file."""
        self._reader.close()

    @property
    def codec(self) -> str:
        """What the blocks are compressed with, by RocksDB's name."""
        return self._sst.properties.compression_name

    def __len__(self) -> int:
        return len(self._separators)

    @cached_property
    def identity(self) -> bytes:
        """What tells the file from any other: its end has its properties, and when it was made."""
        size = self._reader.size
        tail = self._reader.read_at(max(0, size - _TAIL_SIZE), min(size, _TAIL_SIZE))
        facts = f"{self._file.number} {size} {self._file.largest_sequence} ".encode()
        return blake2b(facts + tail, digest_size=16).digest()

    def forget(self) -> None:
        """Keep nothing but the index: what was read ahead is not wanted for now."""
        self._sst.forget()

    def forget_tail(self) -> None:
        """Keep no part of the file from when it was opened."""
        self._sst.forget_tail()

    def blocks(self, lower: bytes, upper: bytes) -> tuple[int, int]:
        """The numbers of the blocks that can hold keys of `[lower, upper)`, and others beside."""
        first = bisect_left(self._separators, lower)
        # No key of a block is above its separator, nor below the one of the block before.
        stop = bisect_left(self._separators, upper, first) + 1
        return first, min(stop, len(self))

    def stop(self, first: int, stop: int, least: int, most: int, beyond: bytes | None) -> int:
        """Where to stop before `stop`: behind a block that reaches `beyond`, or `most` bytes.

        Bytes count as they are stored; `least` of them are taken wherever they reach.
        """
        offsets, begun = self._offsets, self._offsets[first]
        if beyond is not None:
            enough = bisect_right(offsets, begun + least, first + 1, stop) - 1
            stop = min(bisect_left(self._separators, beyond, enough, stop) + 1, stop)
        return bisect_right(offsets, begun + most, first + 1, stop)

    def stored_bytes(self, first: int, stop: int) -> int:
        """The size of blocks `[first, stop)`, at least one, as the file has them."""
        return self._offsets[stop - 1] + self._sizes[stop - 1] - self._offsets[first]

    def separator(self, block: int) -> bytes:
        """No key of the block is above it, nor one of the next block below."""
        return self._separators[block]

    def block_of(self, key: bytes) -> int | None:
        """The number of the one block that can hold `key`'s newest record."""
        block = bisect_left(self._separators, key)
        return block if block < len(self._separators) else None

    def offset_of(self, block: int) -> int:
        """Where the block lies in the file."""
        return self._offsets[block]

    def stored_size(self, block: int) -> int:
        """The block's size as stored, in bytes."""
        return self._sizes[block]

    def read(self, first: int, stop: int, plain_bytes: int, *, for_reuse: bool = False) -> Stretch:
        """The blocks `[first, stop)`, or fewer, one at least, where they reach `plain_bytes`.

        See `SstReader.fetch_blocks`. Raises CorruptionError, StorageError.
        """
        # Blocks are hardly ever larger as stored than plain.
        within = bisect_right(self._offsets, self._offsets[first] + plain_bytes, first + 1, stop)
        handles = list(map(BlockHandle, self._offsets[first:within], self._sizes[first:within]))
        blocks = self._sst.fetch_blocks(handles, plain_bytes, for_reuse=for_reuse)
        return Stretch(blocks, self.sequence)

    def read_single(self, numbers: Sequence[int], plain_bytes: int) -> Stretch:
        """As `read`, of single blocks, by their ascending numbers."""
        handles = [BlockHandle(self._offsets[number], self._sizes[number]) for number in numbers]
        return Stretch(self._sst.fetch_blocks(handles, plain_bytes), self.sequence)


def _index(sst: SstReader) -> tuple[list[bytes], array[int], array[int]]:
    """(separators, offsets, sizes) of all data blocks."""
    separators: list[bytes] = []
    offsets, sizes = array("Q"), array("Q")
    shape = sst.properties.index
    for partition in sst.index_partitions(shape):
        more = sst.partition_columns(partition, shape)
        separators += more[0]
        offsets.extend(more[1])
        sizes.extend(more[2])
    return separators, offsets, sizes


def _check_readable(sst: SstReader) -> None:
    properties = sst.properties
    if not properties.is_bytewise:
        raise UnreadableError(f"{sst.name}: keys are in the order of {properties.comparator}")
    if properties.num_range_deletions or RANGE_DELETIONS in sst.meta_blocks:
        raise UnreadableError(f"{sst.name}: holds range deletions")
    if properties.num_merge_operands:
        raise UnreadableError(f"{sst.name}: holds merge operands")


class SortedRun(Struct, frozen=True):
    """Files of one family whose keys do not overlap, in key order."""

    files: tuple[LiveFile, ...]


def _apart(files: Iterable[LiveFile]) -> list[SortedRun]:
    """As few runs as files come to that may overlap: each goes behind one that ends before it."""
    runs: list[list[LiveFile]] = []
    # By the last key of each run: the one that ends first comes first.
    ends: list[tuple[bytes, int]] = []
    for file in sorted(files, key=lambda file: file.smallest_key):
        if ends and ends[0][0] < file.smallest_key:
            number = ends[0][1]
            runs[number].append(file)
            heapq.heapreplace(ends, (file.largest_key, number))
        else:
            heapq.heappush(ends, (file.largest_key, len(runs)))
            runs.append([file])
    return [SortedRun(tuple(run)) for run in runs]


class Tables:
    """The files of a view, by family; open ones are kept, the last used ones longest."""

    def __init__(self, db_dir: Path, files: ViewFiles | None = None) -> None:
        """Nothing is read before the first `runs`; `files` opens files, if not as `db_dir` says."""
        self.db_dir = db_dir
        self._view_files = files
        self._state: ManifestState | None = None
        self._files: dict[str, list[LiveFile]] | None = None
        self._open: OrderedDict[int, SstTable] = OrderedDict()
        self._with_tails: deque[SstTable] = deque()
        # Those of the open files' indexes.
        self._blocks = 0

    def close(self) -> None:
        """Close all files."""
        for table in self._open.values():
            table.close()
        self._open.clear()
        self._with_tails.clear()
        self._blocks = 0

    def state(self) -> ManifestState:
        """What the MANIFEST adds up to; raises CorruptionError, OSError."""
        if self._state is None:
            path = own_manifest(self.db_dir)
            with self.view().open(path.name) as log:
                self._state = read_manifest(read_blocks(log.read_at, log.size), path)
        return self._state

    def files(self) -> dict[str, list[LiveFile]]:
        """All files by family, as the MANIFEST has them; raises CorruptionError, OSError."""
        if self._files is None:
            state = self.state()
            self._files = {name: [] for name in state.families}
            for file in state.live_files:
                self._files[file.family].append(file)
        return self._files

    def runs(self, family: str, lower: bytes, upper: bytes) -> list[SortedRun]:
        """The family's files with keys in `[lower, upper)`: levels, and what level 0 comes to."""
        levels: dict[int, list[LiveFile]] = {}
        for file in self.files().get(family, []):
            if file.smallest_key < upper and file.largest_key >= lower:
                levels.setdefault(file.level, []).append(file)
        runs = _apart(levels.pop(0, []))
        for level in levels.values():
            level.sort(key=lambda file: (file.smallest_key, file.largest_key))
            runs.append(SortedRun(tuple(level)))
        return runs

    def open(self, file: LiveFile) -> SstTable:
        """The file, opened or still open; a later call may close it again."""
        table = self._open.get(file.number)
        if table is None:
            table = SstTable(self.view().open(file.name), file)
            self._open[file.number] = table
            if file.size > CachedReader.TAIL:
                table.forget_tail()
            else:
                self._with_tails.append(table)
            if len(self._with_tails) > _WITH_TAILS:
                self._with_tails.popleft().forget_tail()
            self._blocks += len(table)
            while len(self._open) > 1 and (
                len(self._open) > _OPEN_TABLES or self._blocks > _OPEN_BLOCKS
            ):
                oldest = self._open.popitem(last=False)[1]
                self._blocks -= len(oldest)
                oldest.close()
        self._open.move_to_end(file.number)
        return table

    def view(self) -> ViewFiles:
        """Opens the files of the view."""
        if self._view_files is None:
            self._view_files = ViewFiles(self.db_dir)
        return self._view_files
