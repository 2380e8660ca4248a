"""Read the records of a backup chain in vectorized batches, one version per key, as from a store.

    layers     full   |----------------|        the files of each backup, for its usable keys
               incr 1     |--|      |--|        (`bkctl.repository.catalog.chain_coverage`)
    pieces     |------|---|--|------|--|        key ranges with a constant set of layers

A reader opens the files of one column family. Those of `write` identify every version.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX, decode_data_key
from bkctl.regions.plan import to_data_bounds
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import plain_reader
from bkctl.repository.backup_dir.hashing_reader import HashingReader
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.file_stats import file_column_family
from bkctl.repository.catalog.loaded_chain import LoadedChain
from bkctl.sst.format.file_reader import CachedReader, FileReader
from bkctl.store.datadir.snapshot_files import SnapshotFiles
from bkctl.store.datadir.store_ident import has_plain_keys
from bkctl.store.format.manifest import LiveFile
from bkctl.store.scan.merging_scan import SCAN_CHUNK, MergedScan
from bkctl.store.scan.table_cache import SortedRun, Tables

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher
    from bkctl.storage.base import RandomReader

_FIRST_KEY = attrgetter("smallest_key")


class _RecordLayer(Struct, frozen=True):
    """One backup of a backup chain, with the raw user keys that are to be read from it."""

    backup_dir: BackupDir
    files: dict[str, BackupFile]
    usable: KeySet


class ChainRecords:
    """Reads the records of one column family from a backup chain, in batches.

    The caller must call `close` when it is done.
    """

    def __init__(
        self, chain: LoadedChain, family: str, cipher: Cipher | None, *, checks_hashes: bool = False
    ) -> None:
        """Prepare to read `chain`. With `checks_hashes`, files are hashed while they are read."""
        self._layers = [
            _RecordLayer(
                backup.backup_dir,
                {
                    file.name: file
                    for file in backup.meta.files
                    if file_column_family(file) == family
                },
                usable,
            )
            for backup, usable in zip(chain.backups, chain.coverage.usable, strict=True)
        ]
        meta = chain.backups[-1].meta
        self._is_plain = has_plain_keys(meta.is_raw_kv, meta.api_version)
        self._stored = _StoredFiles(self._layers, cipher, checks_hashes=checks_hashes)
        self._tables = _ChainTables(self._layers, family, self._stored, is_plain=self._is_plain)

    def close(self) -> None:
        """Close the backup SST files that this reader has opened."""
        self._tables.close()

    def scan(self, lower: bytes, upper: bytes, reused_codec: str = "") -> ChainScan:
        """Start a batched scan of the backup chain over `[lower, upper)`, in key order.

        The bounds are data keys: encoded as in TiKV's RocksDB, with the `z` prefix. With
        `reused_codec`, the records come with their blocks, for an SST writer with that codec.
        """
        return ChainScan(self._tables, list(self._subranges(lower, upper)), reused_codec)

    def check_hashes(self, lower: bytes, upper: bytes) -> None:
        """Raise CorruptionError unless the files of `[lower, upper)` have their recorded SHA-256.

        After a scan of the range, this reads only the bytes that the scan did not need.
        """
        for first, end, levels in self._subranges(lower, upper):
            for run in self._tables.runs_of(levels, first, end):
                for file in run.files:
                    self._stored.check_hash(file.name)

    def _subranges(
        self, lower: bytes, upper: bytes
    ) -> Iterator[tuple[bytes, bytes, frozenset[int]]]:
        """Split a range of data keys into subranges that are each read from a fixed set of backups.

        Yield the lower key, the upper key and the backup indexes of each subrange.
        """
        start = self._raw_key(lower) if lower > DATA_PREFIX else b""
        keys = KeyRange(start, b"" if upper >= DATA_END else self._raw_key(upper))
        within = [layer.usable.within(keys) for layer in self._layers]
        cuts = {each.start_key for own in within for each in own.ranges}
        cuts |= {each.end_key for own in within for each in own.ranges}
        # An empty end key means infinity, so it is not an inner boundary.
        bounds = [start, *sorted(cuts - {start, b"", keys.end_key}), keys.end_key]
        for first, end in pairwise(bounds):
            piece = KeyRange(first, end)
            levels = frozenset(n for n, own in enumerate(within) if own.has(piece))
            if levels:
                yield (*to_data_bounds(first, end, self._is_plain), levels)

    def _raw_key(self, data_key: bytes) -> bytes:
        return data_key[len(DATA_PREFIX) :] if self._is_plain else decode_data_key(data_key)


class ChainScan:
    """Scans key ranges of a backup chain in order, merging the backups that cover each range."""

    def __init__(
        self,
        tables: _ChainTables,
        pieces: Sequence[tuple[bytes, bytes, frozenset[int]]],
        reused_codec: str,
    ) -> None:
        self._reused_codec = reused_codec
        self._tables, self._subranges = tables, list(reversed(pieces))
        self._scan: MergedScan | None = None

    def take(self) -> tuple[ByteStrings, ByteStrings] | None:
        """Return the next batch of keys and their records, or None at the end of the scan.

        Raise CorruptionError if a backup file is corrupt, and StorageError if it cannot be read.
        """
        while True:
            if self._scan is None:
                if not self._subranges:
                    return None
                lower, upper, self._tables.levels = self._subranges.pop()
                self._scan = MergedScan(
                    self._tables,
                    self._tables.family,
                    lower,
                    upper,
                    SCAN_CHUNK,
                    reused_codec=self._reused_codec,
                )
            if (read := self._scan.take()) is not None:
                return read[0], read[1].strings
            self._scan = None


class _File(LiveFile, frozen=True):
    """Presents a backup's SST file as a file of a RocksDB store, so the store
    scanner can read it.
    """

    stored_as: str = ""

    @property
    def name(self) -> str:
        """The file's name in the repository, as `backup name/file name`."""
        return self.stored_as


def _qualified_name(layer: _RecordLayer, file: BackupFile) -> str:
    return f"{layer.backup_dir.name}/{file.name}"


class _ChainTables(Tables):
    """Presents a backup chain's SST files as one RocksDB store, for bkctl's store scanner to read.

    Each backup becomes one RocksDB level. `levels` selects the backups to read, by their position
    in the chain.
    """

    def __init__(
        self, layers: Sequence[_RecordLayer], family: str, stored: _StoredFiles, *, is_plain: bool
    ) -> None:
        super().__init__(Path(), stored)
        self.family, self.levels = family, frozenset[int]()
        files: list[LiveFile] = []
        self._by_level: list[list[LiveFile]] = []
        for level, layer in enumerate(layers):
            count_before = len(files)
            for file in layer.files.values():
                lower, upper = to_data_bounds(file.keys.start_key, file.keys.end_key, is_plain)
                # The newest layer has the greatest sequence number.
                files.append(
                    _File(
                        number=len(files),
                        family=family,
                        level=level + 1,
                        size=file.size,
                        smallest_key=lower,
                        largest_key=upper,
                        largest_sequence=level + 1,
                        stored_as=_qualified_name(layer, file),
                    )
                )
            self._by_level.append(sorted(files[count_before:], key=_FIRST_KEY))
        self._files = {family: files}

    def runs(self, family: str, lower: bytes, upper: bytes) -> list[SortedRun]:
        return list(self.runs_of(self.levels, lower, upper))

    def runs_of(self, levels: frozenset[int], lower: bytes, upper: bytes) -> Iterator[SortedRun]:
        """Yield the files that overlap `[lower, upper)`, for each of the backups `levels`."""
        for level in sorted(levels):
            files = self._by_level[level]
            first = bisect_right(files, lower, key=_FIRST_KEY)
            while first and files[first - 1].largest_key > lower:
                first -= 1
            if found := files[first : bisect_left(files, upper, key=_FIRST_KEY)]:
                yield SortedRun(tuple(found))


class _StoredFiles(SnapshotFiles):
    """Opens the SST files of a backup chain by names of the form `backup/file`."""

    def __init__(
        self, layers: Sequence[_RecordLayer], cipher: Cipher | None, *, checks_hashes: bool
    ) -> None:
        self._cipher, self._checks_hashes = cipher, checks_hashes
        self._by_name = {
            _qualified_name(layer, file): (layer.backup_dir, file)
            for layer in layers
            for file in layer.files.values()
        }
        self._hashing: dict[str, HashingReader] = {}
        self._is_valid: dict[str, bool] = {}

    def open(self, name: str) -> FileReader:
        stored = source = self._open_stored(name)
        if self._checks_hashes and name not in self._is_valid:
            source = self._hashing[name] = HashingReader(stored)

        def close() -> None:
            self._hashing.pop(name, None)
            stored.close()

        return _StoredFile(plain_reader(source, self._by_name[name][1], self._cipher), close)

    def check_hash(self, name: str) -> None:
        """Raise CorruptionError if a file's SHA-256 differs from that in backupmeta."""
        if name not in self._is_valid:
            self._is_valid[name] = self._by_name[name][1].sha256 in (b"", self._digest(name))
        if not self._is_valid[name]:
            raise CorruptionError(f"{name}: the file's SHA-256 does not match backupmeta")

    def _digest(self, name: str) -> bytes:
        if (hashing := self._hashing.pop(name, None)) is not None:
            return hashing.digest()
        with self._open_stored(name) as stored:
            return HashingReader(stored).digest()

    def _open_stored(self, name: str) -> RandomReader:
        backup_dir, file = self._by_name[name]
        # One request opens and reads a small file.
        end = file.size if file.size <= CachedReader.TAIL else 0
        stored = backup_dir.open_file(file.name, end, file.size)
        if file.size not in (0, stored.size):
            stored.close()
            raise CorruptionError(
                f"{name}: the file has {stored.size} bytes, but backupmeta records "
                f"{file.size}; the backup is corrupt"
            )
        return stored


class _StoredFile(FileReader):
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
