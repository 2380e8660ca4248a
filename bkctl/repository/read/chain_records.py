"""Present a backup chain to the store scanner, which returns its records as they are stored.

    layers     full   |----------------|        the files of each backup, for its usable keys
               incr 1     |--|      |--|        (`bkctl.repository.catalog.chain_coverage`)
    pieces     |------|---|--|------|--|        key ranges with a constant set of layers

A reader opens the files of one column family; the write CF alone identifies every version. The
reader knows only the files of the key ranges that were last passed to `select`, so its memory does
not grow with the chain.

Incremental backups and `merge` need undecoded records and their compressed blocks, which
`backup_reader.merge_chain` does not keep. On a chain of four backups with 300,000 keys, a scan of
the write CF also takes a quarter of the CPU time of `merge_chain`, and reads a third of the bytes.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import I64, ByteStrings
from bkctl.errors import CorruptionError
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX, decode_data_key
from bkctl.regions.plan import to_data_bounds
from bkctl.regions.spans import keys_span
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import plain_reader, stored_end, stored_extent
from bkctl.repository.backup_dir.hashing_reader import HashingReader
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.read.chain_excerpt import ChainExcerpt, ExcerptLayer
from bkctl.sst.format.file_reader import FileReader
from bkctl.storage.base import REQUEST_BYTES, read_many
from bkctl.store.datadir.snapshot_files import SnapshotFiles
from bkctl.store.format.manifest import LiveFile
from bkctl.store.scan.merging_scan import SCAN_CHUNK, MergedScan
from bkctl.store.scan.table_cache import SortedRun, SstTable, Tables

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.storage.base import RandomReader, Storage

_FIRST_KEY = attrgetter("smallest_key")
# A file is fetched entirely if a scan needs all of it, or if it is about as cheap as its index.
_SMALL_FILE = 512 << 10
# The files that are fetched entirely, one for each backup, share this much memory.
_WHOLE_FILES_BYTES = 8 << 20
_MOST_AT_ONCE = 256


class _BackupLevel(Struct, frozen=True):
    """One backup's files in key order, and the raw user keys that are read from them."""

    files: Sequence[LiveFile]
    usable: KeySet

    def run(self, lower: bytes, upper: bytes) -> SortedRun:
        """Return the files that overlap the data keys `[lower, upper)`."""
        files = self.files
        first = bisect_right(files, lower, key=_FIRST_KEY)
        while first and files[first - 1].largest_key > lower:
            first -= 1
        return SortedRun(tuple(files[first : bisect_left(files, upper, key=_FIRST_KEY)]))


_Piece = tuple[bytes, bytes, Sequence[_BackupLevel]]


class ChainRecords:
    """Reads the records of one column family from a backup chain, in batches.

    The caller must call `select` before it scans, and `close` when it is done.
    """

    def __init__(
        self,
        storage: Storage,
        family: str,
        *,
        is_plain: bool,
        checks_hashes: bool = False,
        seeks: bool = False,
    ) -> None:
        """Prepare to read from `storage`. With `checks_hashes`, files are hashed as they are read.

        `is_plain` says that the keys have no encoding or timestamp. Unless the caller `seeks`, and
        so abandons its scans early, the blocks of a scan's entire range are downloaded ahead.
        """
        self._storage, self._family, self._is_plain = storage, family, is_plain
        self._stored = _StoredFiles(checks_hashes=checks_hashes)
        self._tables = _ChainTables(family, self._stored, seeks=seeks)
        self._excerpts: Sequence[ChainExcerpt] = ()
        self._levels: list[list[_BackupLevel]] = []
        self._gap_bounds: list[bytes] = []

    def select(self, excerpts: Sequence[ChainExcerpt]) -> None:
        """Set the key ranges, each with its SST files, that the following scans may read.

        `excerpts` must be in key order, and of the same backup chain in every call. Files that the
        previous call selected too are neither opened nor hashed again.
        """
        if excerpts is self._excerpts:
            return
        entries: dict[str, _FileLocation] = {}

        def level(layer: ExcerptLayer, cipher: Cipher | None) -> _BackupLevel:
            backup_dir, files = layer.directory(self._storage), []
            for file in layer.files:
                if file.cf == self._family:
                    files.append(_File.of(layer, file, is_plain=self._is_plain))
                    entries[files[-1].name] = _FileLocation(backup_dir, file, cipher)
            return _BackupLevel(sorted(files, key=_FIRST_KEY), layer.usable)

        self._levels = [[level(own, each.cipher) for own in each.layers] for each in excerpts]
        gaps = (keys_span(gap, self._is_plain) for each in excerpts for gap in each.gaps.ranges)
        self._excerpts, self._gap_bounds = excerpts, [bound for gap in gaps for bound in gap]
        self._stored.select(entries)

    def close(self) -> None:
        """Close the backup SST files that this reader has opened."""
        self._tables.close()

    def scan(self, lower: bytes, upper: bytes, reused_codec: str = "") -> ChainScan:
        """Start a batched scan of the backup chain over `[lower, upper)`, in key order.

        The bounds are data keys: encoded as in TiKV's RocksDB, with the `z` prefix. If
        `reused_codec` names a compression codec, the scan also provides the compressed SST blocks,
        so that a writer with that codec can copy them.
        """
        return ChainScan(
            self._tables, list(self._pieces(lower, upper)), self._gap_bounds, reused_codec
        )

    def check_hashes(self, lower: bytes, upper: bytes) -> None:
        """Raise CorruptionError unless the files of `[lower, upper)` have their recorded SHA-256.

        After a scan of the range, this reads only the bytes that the scan did not need.
        """
        for first, end, levels in self._pieces(lower, upper):
            for level in levels:
                for file in level.run(first, end).files:
                    self._stored.check_hash(file.name)

    def raw_range(self, lower: bytes, upper: bytes) -> KeyRange:
        """Convert a range of data keys to raw user keys."""
        start = self._raw_key(lower) if lower > DATA_PREFIX else b""
        return KeyRange(start, b"" if upper >= DATA_END else self._raw_key(upper))

    def _pieces(self, lower: bytes, upper: bytes) -> Iterator[_Piece]:
        """Split a range of data keys into pieces that are each read from a fixed set of backups.

        Yield the lower key, the upper key and the backups of each piece.
        """
        if lower >= upper:
            return
        keys = self.raw_range(lower, upper)
        start = keys.start_key
        within = [(level, level.usable.within(keys)) for level in self._levels_of(keys)]
        cuts = {each.start_key for _, own in within for each in own.ranges}
        cuts |= {each.end_key for _, own in within for each in own.ranges}
        # An empty end key means infinity, so it is not an inner boundary.
        bounds = [start, *sorted(cuts - {start, b"", keys.end_key}), keys.end_key]
        for first, end in pairwise(bounds):
            if levels := [level for level, own in within if own.has(KeyRange(first, end))]:
                yield (*to_data_bounds(first, end, self._is_plain), levels)

    def _levels_of(self, keys: KeyRange) -> list[_BackupLevel]:
        """Return each backup's SST files for the key range `keys`.

        Raise ValueError if `select` has not covered the range, as its keys would seem to be absent.
        """
        number = bisect_right(self._excerpts, keys.start_key, key=attrgetter("keys.start_key")) - 1
        if number < 0 or not KeySet((self._excerpts[number].keys,)).has(keys):
            raise ValueError(f"internal error: no excerpt of the chain has {KeySet((keys,))}")
        return self._levels[number]

    def _raw_key(self, data_key: bytes) -> bytes:
        return data_key[len(DATA_PREFIX) :] if self._is_plain else decode_data_key(data_key)


class ChainScan:
    """Scans key ranges of a backup chain in order, merging the backups that cover each range."""

    def __init__(
        self,
        tables: _ChainTables,
        pieces: Sequence[_Piece],
        gap_bounds: Sequence[bytes],
        reused_codec: str,
    ) -> None:
        self._gap_bounds, self._reused_codec = gap_bounds, reused_codec
        self._tables, self._pieces = tables, list(reversed(pieces))
        self._scan: MergedScan | None = None

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        """Return the next batch of keys and their records, or None at the end of the scan.

        Raise CorruptionError if a backup file is corrupt, and StorageError if it cannot be read.
        """
        while True:
            if self._scan is None:
                if not self._pieces:
                    return None
                lower, upper, levels = self._pieces.pop()
                self._tables.begin(lower, upper, levels)
                self._scan = MergedScan(
                    self._tables,
                    self._tables.family,
                    lower,
                    upper,
                    SCAN_CHUNK,
                    reused_codec=self._reused_codec,
                )
            if (read := self._scan.take()) is None:
                self._scan = None
            elif (index := _outside_gaps(read[0], self._gap_bounds)) is None:
                return read[0], read[1].strings
            elif len(index):
                return read[0].thinned(index), read[1].strings.thinned(index)


def _outside_gaps(keys: ByteStrings, bounds: Sequence[bytes]) -> I64 | None:
    """Return the positions of the sorted `keys` that are in no gap, or None if that is all of them.

    `bounds` are the start and the end of each gap, in order.
    """
    first, stop = (bisect_right(bounds, keys[each]) for each in (0, len(keys) - 1))
    cuts = [bisect_left(range(len(keys)), e, key=keys.__getitem__) for e in bounds[first:stop]]
    is_in_gap = np.repeat(np.arange(first, stop + 1) % 2 == 1, np.diff([0, *cuts, len(keys)]))
    return np.flatnonzero(~is_in_gap) if is_in_gap.any() else None


class _File(LiveFile, frozen=True):
    """Presents a backup's SST file as a file of a RocksDB store, for the store scanner."""

    stored_as: str = ""

    @property
    def name(self) -> str:
        """The file's name in the repository, as `backup name/file name`."""
        return self.stored_as

    @classmethod
    def of(cls, layer: ExcerptLayer, file: BackupFile, *, is_plain: bool) -> _File:
        """Describe a backup's SST file as a RocksDB file, with one LSM level per backup.

        Newer backups get higher sequence numbers, so that their records win. `is_plain` means that
        the keys have no encoding or timestamp.
        """
        lower, upper = to_data_bounds(file.keys.start_key, file.keys.end_key, is_plain)
        return cls(
            number=0,
            family=file.cf,
            level=layer.number + 1,
            size=file.size,
            smallest_key=lower,
            largest_key=upper,
            largest_sequence=layer.number + 1,
            stored_as=f"{layer.name}/{file.name}",
        )


class _ChainTables(Tables):
    """Presents the backups `levels` as one RocksDB store, for bkctl's store scanner to read."""

    def __init__(self, family: str, stored: _StoredFiles, *, seeks: bool) -> None:
        super().__init__(Path(), stored)
        self.family, self._stored, self._seeks = family, stored, seeks
        self.levels: Sequence[_BackupLevel] = ()
        self._bounds = b"", b""
        self._announced: set[str] = set()
        self._current: dict[int, str] = {}

    def begin(self, lower: bytes, upper: bytes, levels: Sequence[_BackupLevel]) -> None:
        """Start a scan of `levels`, whose first files are downloaded at the same time."""
        self.levels, self._bounds, self._announced = levels, (lower, upper), set()
        if not self._seeks:
            first = [run.files[0] for run in self.runs(self.family, lower, upper)]
            read_many(self._connect, first[:_MOST_AT_ONCE])
            for file in first[:_MOST_AT_ONCE]:
                self.open(file)

    def _connect(self, file: LiveFile) -> None:
        is_inside = self._bounds[0] <= file.smallest_key and file.largest_key <= self._bounds[1]
        whole = REQUEST_BYTES if is_inside or self._stored.checks_hashes else _SMALL_FILE
        self._stored.connect(file.name, min(whole, _WHOLE_FILES_BYTES // len(self.levels)))

    def open(self, file: LiveFile) -> SstTable:
        if self._seeks or file.name in self._announced:
            return super().open(file)
        self._announced.add(file.name)
        if (earlier := self._current.get(file.level, file.name)) != file.name:
            self._stored.release(earlier)
        self._current[file.level] = file.name
        self._connect(file)
        table = super().open(file)
        self._stored.expect(file.name, *table.extent(*self._bounds))
        return table

    def close(self) -> None:
        super().close()
        self._stored.disconnect()

    def runs(self, family: str, lower: bytes, upper: bytes) -> list[SortedRun]:
        return [run for level in self.levels if (run := level.run(lower, upper)).files]

    def remote_runs(self) -> int:
        return len(self.levels)


class _FileLocation(Struct, frozen=True):
    """A backup file, its directory, and the cipher that decrypts it."""

    backup_dir: BackupDir
    file: BackupFile
    cipher: Cipher | None


class _StoredFiles(SnapshotFiles):
    """Opens the SST files of a backup chain by names of the form `backup/file`."""

    def __init__(self, *, checks_hashes: bool) -> None:
        self.checks_hashes = checks_hashes
        self._readers: dict[str, RandomReader] = {}
        self._entries: dict[str, _FileLocation] = {}
        self._hashing: dict[str, HashingReader] = {}
        self._is_valid: dict[str, bool] = {}

    def select(self, entries: dict[str, _FileLocation]) -> None:
        """Replace the set of files that can be opened with `entries`, which is keyed by name."""
        for name in self._readers.keys() - entries.keys():
            self._readers[name].release()
        self._entries = entries
        self._is_valid = {name: each for name, each in self._is_valid.items() if name in entries}

    def connect(self, name: str, whole: int = 0) -> RandomReader:
        """Return a file's reader. A new one fetches a file of up to `whole` bytes entirely."""
        if name not in self._readers:
            self._readers[name] = self._open_stored(name, whole)
        return self._readers[name]

    def expect(self, name: str, start: int, stop: int) -> None:
        """Announce that the bytes `[start, stop)` of a file will be read in order."""
        self.connect(name).expect(*stored_extent(self._entries[name].file, start, stop))

    def release(self, name: str) -> None:
        """Free the downloaded bytes of a file that the scan has left, after hashing them."""
        if name in self._hashing and name in self._entries:
            self._has_valid_hash(name)
        if name in self._readers:
            self._readers[name].release()

    def disconnect(self) -> None:
        """Close the readers that a failed scan has not used."""
        while self._readers:
            self._readers.popitem()[1].close()

    def open(self, name: str) -> FileReader:
        stored = source = self.connect(name)
        if self.checks_hashes and name not in self._is_valid:
            source = self._hashing[name] = HashingReader(stored)

        def close() -> None:
            self._hashing.pop(name, None)
            self._readers.pop(name, None)
            stored.close()

        entry = self._entries[name]
        return _DecryptedFile(plain_reader(source, entry.file, entry.cipher), close)

    def check_hash(self, name: str) -> None:
        """Raise CorruptionError if a file's SHA-256 differs from that in backupmeta."""
        if not self._has_valid_hash(name):
            raise CorruptionError(f"{name}: the file's SHA-256 does not match backupmeta")

    def _has_valid_hash(self, name: str) -> bool:
        if name not in self._is_valid:
            self._is_valid[name] = self._entries[name].file.sha256 in (b"", self._digest(name))
        return self._is_valid[name]

    def _digest(self, name: str) -> bytes:
        if (hashing := self._hashing.pop(name, None)) is not None:
            return hashing.digest()
        with self._open_stored(name, REQUEST_BYTES) as stored:
            return HashingReader(stored).digest()

    def _open_stored(self, name: str, whole: int) -> RandomReader:
        backup_dir, file = self._entries[name].backup_dir, self._entries[name].file
        stored = backup_dir.open_file(file.name, stored_end(file, whole), file.size)
        if file.size not in (0, stored.size):
            stored.close()
            raise CorruptionError(
                f"{name}: the file has {stored.size} bytes, but backupmeta records "
                f"{file.size}; the backup is corrupt"
            )
        return stored


class _DecryptedFile(FileReader):
    """An open backup file that is decrypted as it is read."""

    def __init__(self, reader: RandomReader, close: Callable[[], None]) -> None:
        self._reader, self._close = reader, close

    @property
    def size(self) -> int:
        return self._reader.size

    def read_at(self, offset: int, length: int) -> bytes:
        return self._reader.read_at(offset, length)

    def close(self) -> None:
        self._close()
