"""Open the SST files of a store snapshot for block-level reads, and cache the open files.

The snapshot's MANIFEST lists the files of each column family. Unsupported features (range
deletions, merge operands, a comparator that is not bytewise) raise UnreadableError, so that RocksDB
reads the data instead.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from functools import cached_property
from hashlib import blake2b
from operator import attrgetter
from pathlib import Path

from msgspec import Struct

from bkctl.codec.log import read_blocks
from bkctl.sst.format.file_reader import CachedReader
from bkctl.sst.format.footer import BLOCK_TRAILER_SIZE, BlockHandle
from bkctl.sst.format.properties import EXTERNAL_VERSION, TableProperties
from bkctl.sst.read.compressed_blocks import PackedBlocks
from bkctl.sst.read.reader import RANGE_DELETIONS, FileReader, SstReader
from bkctl.store.datadir.snapshot_files import SnapshotFiles, own_manifest
from bkctl.store.format.manifest import LiveFile, ManifestState, read_manifest
from bkctl.store.scan.decoded_blocks import FileBlocks, UnreadableError

# An open file keeps its index in memory: about 100 bytes per block.
_OPEN_TABLES = 512
_OPEN_BLOCKS = 1 << 17
# Small files are read entirely when opened; only the most recently opened stay cached.
_WITH_TAILS = 32
_GLOBAL_SEQNO_VERSION = 2
_TAIL_SIZE = 16 << 10


class SstTable:
    """An open SST file, with an index to find its data blocks by key.

    `sequence` is the sequence number of all its records, or None if each record has its own.
    """

    def __init__(self, reader: FileReader, file: LiveFile) -> None:
        """Load the file's index, taking ownership of `reader`.

        Raise UnreadableError if the file uses an unsupported feature, or CorruptionError.
        """
        self._reader, self._file = reader, file
        try:
            sst = SstReader(reader, file.name, ingested=True)
            _check_readable(sst)
            self._sst = sst
            self._separators, self._offsets, self._sizes = sst.block_index()
        except BaseException:
            self._reader.close()
            raise
        version = int.from_bytes(sst.properties.user.get(EXTERNAL_VERSION, b""), "little")
        # All records of an ingested file share one sequence number, which the MANIFEST stores.
        self.sequence = file.largest_sequence if version >= _GLOBAL_SEQNO_VERSION else None
        self._ratio = (sst.properties.raw_key_size + sst.properties.raw_value_size) / reader.size

    def close(self) -> None:
        """Close the file."""
        self._reader.close()

    @property
    def codec(self) -> str:
        """RocksDB's name of the codec that compresses the file's blocks."""
        return self._sst.properties.compression_name

    @property
    def properties(self) -> TableProperties:
        """The file's table properties."""
        return self._sst.properties

    def __len__(self) -> int:
        return len(self._separators)

    @cached_property
    def identity(self) -> bytes:
        """A hash that identifies this SST file.

        It covers the end of the file, where the table properties record the creation time.
        """
        size = self._reader.size
        tail = self._reader.read_at(max(0, size - _TAIL_SIZE), min(size, _TAIL_SIZE))
        facts = f"{self._file.number} {size} {self._file.largest_sequence} ".encode()
        return blake2b(facts + tail, digest_size=16).digest()

    def forget(self) -> None:
        """Drop the readahead buffer, keeping only the index in memory."""
        self._sst.forget()

    def forget_tail(self) -> None:
        """Free the cached copy of the SST file's last bytes."""
        self._sst.forget_tail()

    def blocks(self, lower: bytes, upper: bytes) -> tuple[int, int]:
        """Return the half-open range of the data blocks that may have keys in `[lower, upper)`."""
        first = bisect_left(self._separators, lower)
        # A block's keys are at most its separator, and at least the previous block's separator.
        stop = bisect_left(self._separators, upper, first) + 1
        return first, min(stop, len(self))

    def stop(self, first: int, stop: int, least: int, most: int, beyond: bytes | None) -> int:
        """Return `end` such that the data blocks numbered `[first, end)` should be read next.

        The read is extended until it reaches the key `beyond` and has about `least` compressed
        bytes. It is limited to about `most` compressed bytes, and `end` never exceeds `stop`. If
        `beyond` is None, only those two limits apply.
        """
        offsets, start = self._offsets, self._offsets[first]
        if beyond is not None:
            enough = bisect_right(offsets, start + least, first + 1, stop) - 1
            stop = min(bisect_left(self._separators, beyond, enough, stop) + 1, stop)
        return bisect_right(offsets, start + most, first + 1, stop)

    def stored_bytes(self, first: int, stop: int) -> int:
        """Return the on-disk size of the non-empty block range `[first, stop)`."""
        return self._offsets[stop - 1] + self._sizes[stop - 1] - self._offsets[first]

    def extent(self, lower: bytes, upper: bytes) -> tuple[int, int]:
        """Return the byte range of the data blocks that may have keys in `[lower, upper)`."""
        first, stop = self.blocks(lower, upper)
        if first >= stop:
            return 0, 0
        start = self._offsets[first]
        return start, start + self.stored_bytes(first, stop) + BLOCK_TRAILER_SIZE

    def separator(self, block: int) -> bytes:
        """Return the key under which the SST index lists a data block.

        This key is not less than the block's last key, and not greater than the next block's first
        key.
        """
        return self._separators[block]

    def first_key(self, block: int) -> bytes:
        """Read a data block and return its first key; raise CorruptionError or StorageError."""
        handle = BlockHandle(self._offsets[block], self._sizes[block])
        keys, _ = self._sst.read_entries(handle, [], ahead=False)
        return keys[0] if keys else self._separators[block]

    def block_of(self, key: bytes) -> int | None:
        """Return the number of the data block that may hold `key`; None if past the last block."""
        block = bisect_left(self._separators, key)
        return block if block < len(self._separators) else None

    def offset_of(self, block: int) -> int:
        """Return the block's byte offset in the file."""
        return self._offsets[block]

    def stored_size(self, block: int) -> int:
        """Return the block's on-disk size in bytes."""
        return self._sizes[block]

    def read(self, first: int, stop: int, plain_bytes: int, reused_codec: str = "") -> FileBlocks:
        """Read the data blocks numbered `[first, stop)`, without decompressing them.

        Reading stops early, after at least one block, once the blocks total `plain_bytes` bytes.
        `reused_codec` is the codec of an SST file that may reuse the blocks, if there is one. Raise
        CorruptionError or StorageError on failure.
        """
        # A block is almost never larger on disk than uncompressed.
        within = bisect_right(self._offsets, self._offsets[first] + plain_bytes, first + 1, stop)
        handles = list(map(BlockHandle, self._offsets[first:within], self._sizes[first:within]))
        is_copied = reused_codec == self.codec
        blocks = self._fetch(handles, plain_bytes, for_reuse=is_copied)
        return FileBlocks(blocks, self.sequence, for_reuse=bool(reused_codec))

    def read_single(self, numbers: Sequence[int], plain_bytes: int) -> FileBlocks:
        """Read the data blocks with the given ascending `numbers`, which need not be adjacent.

        Reading stops early once the blocks total `plain_bytes` bytes.
        """
        handles = [BlockHandle(self._offsets[number], self._sizes[number]) for number in numbers]
        return FileBlocks(self._fetch(handles, plain_bytes), self.sequence)

    def _fetch(
        self, handles: Sequence[BlockHandle], plain_bytes: int, *, for_reuse: bool = False
    ) -> PackedBlocks:
        """Read only the blocks that are expected to fit, because the rest would be read twice."""
        ratio = max(1.0, self._ratio)
        blocks = self._sst.fetch_blocks(handles, plain_bytes, for_reuse=for_reuse, ratio=ratio)
        self._ratio = sum(blocks.sizes) / max(1, sum(e.size for e in handles[: len(blocks.sizes)]))
        return blocks


def _check_readable(sst: SstReader) -> None:
    properties = sst.properties
    if not properties.is_bytewise:
        raise UnreadableError(
            f"{sst.name}: cannot read the SST file directly: it uses the unsupported "
            f"comparator {properties.comparator}"
        )
    if properties.num_range_deletions or RANGE_DELETIONS in sst.meta_blocks:
        raise UnreadableError(
            f"{sst.name}: cannot read the SST file directly: it holds range deletions, which "
            "bkctl's built-in reader does not support"
        )
    if properties.num_merge_operands:
        raise UnreadableError(
            f"{sst.name}: cannot read the SST file directly: it holds merge operands, which "
            "bkctl's built-in reader does not support (Titan's gc-merge-rewrite writes them)"
        )


class SortedRun(Struct, frozen=True):
    """Non-overlapping SST files of one column family, in key order."""

    files: tuple[LiveFile, ...]


def _group_into_runs(files: Iterable[LiveFile]) -> list[SortedRun]:
    """Group possibly overlapping files into as few sorted runs as possible."""
    runs: list[list[LiveFile]] = []
    # A heap of the runs by their last key.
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
    """The SST files of a store snapshot by column family, with an LRU cache of open files."""

    def __init__(self, db_dir: Path, files: SnapshotFiles | None = None) -> None:
        """Prepare to read the SST files of the store snapshot in `db_dir`, without opening any yet.

        `files` is the object that opens and decrypts the snapshot's files. By default one is
        created on first use.
        """
        self.db_dir = db_dir
        self._snapshot_files = files
        self._state: ManifestState | None = None
        self._files: dict[str, list[LiveFile]] | None = None
        self._levels: dict[str, dict[int, list[LiveFile]]] = {}
        self._open: OrderedDict[str, SstTable] = OrderedDict()
        self._with_tails: deque[SstTable] = deque()
        # The total number of blocks in the indexes of the open files.
        self._blocks = 0

    def close(self) -> None:
        """Close all files."""
        for table in self._open.values():
            table.close()
        self._open.clear()
        self._with_tails.clear()
        self._blocks = 0

    def state(self) -> ManifestState:
        """Return the parsed MANIFEST; raise CorruptionError or OSError if it cannot be read."""
        if self._state is None:
            path = own_manifest(self.db_dir)
            with self.view().open(path.name) as log:
                self._state = read_manifest(read_blocks(log.read_at, log.size), path)
        return self._state

    def files(self) -> dict[str, list[LiveFile]]:
        """Return the live SST files by column family.

        Raise CorruptionError or OSError if the MANIFEST cannot be read.
        """
        if self._files is None:
            state = self.state()
            files: dict[str, list[LiveFile]] = {name: [] for name in state.families}
            for file in state.live_files:
                files[file.family].append(file)
            self._files = files
        return self._files

    def runs(self, family: str, lower: bytes, upper: bytes) -> list[SortedRun]:
        """Return a column family's files that overlap `[lower, upper)`, as sorted runs.

        Each level is one run, except level 0, which may need several.
        """
        if family not in self._levels:
            levels: dict[int, list[LiveFile]] = {0: []}
            ordered = attrgetter("level", "smallest_key", "largest_key")
            for file in sorted(self.files().get(family, []), key=ordered):
                levels.setdefault(file.level, []).append(file)
            self._levels[family] = levels
        top, *sorted_levels = self._levels[family].values()
        runs = _group_into_runs(e for e in top if e.smallest_key < upper and e.largest_key >= lower)
        for files in sorted_levels:
            first = bisect_left(files, lower, key=attrgetter("largest_key"))
            stop = bisect_left(files, upper, key=attrgetter("smallest_key"))
            if first < stop:
                runs.append(SortedRun(tuple(files[first:stop])))
        return runs

    def remote_runs(self) -> int:
        """Return how many runs are being downloaded, whose files keep their last bytes cached."""
        return 0

    def open(self, file: LiveFile) -> SstTable:
        """Return a cached reader for an SST file; a later call may evict and close the reader."""
        name = file.name
        table = self._open.get(name)
        if table is None:
            table = SstTable(self.view().open(name), file)
            self._open[name] = table
            if file.size > CachedReader.TAIL and not self.remote_runs():
                table.forget_tail()
            else:
                self._with_tails.append(table)
            if len(self._with_tails) > _WITH_TAILS + self.remote_runs():
                self._with_tails.popleft().forget_tail()
            self._blocks += len(table)
            while len(self._open) > 1 and (
                len(self._open) > _OPEN_TABLES or self._blocks > _OPEN_BLOCKS
            ):
                oldest = self._open.popitem(last=False)[1]
                self._blocks -= len(oldest)
                oldest.close()
        self._open.move_to_end(name)
        return table

    def view(self) -> SnapshotFiles:
        """Return the object that opens and decrypts the store snapshot's files."""
        if self._snapshot_files is None:
            self._snapshot_files = SnapshotFiles(self.db_dir)
        return self._snapshot_files
