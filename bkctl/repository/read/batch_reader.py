"""Read the records of a backup chain in vectorized batches, one version per key, as from a store.

    layers     full   |----------------|        the files of each backup, for its usable keys
               incr 1     |--|      |--|        (`bkctl.repository.catalog.chain_coverage`)
    pieces     |------|---|--|------|--|        key ranges with a constant set of layers

A reader opens the files of one column family. Those of `write` identify every version.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.codec.memcomparable import encode
from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX, decode_data_key
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import plain_reader
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.file_stats import file_column_family
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.repository.read.repaired_chain import RepairedChain, Repairs
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.datadir.snapshot_files import SnapshotFiles
from bkctl.store.format.manifest import LiveFile
from bkctl.store.scan.merging_scan import SCAN_CHUNK, MergedScan
from bkctl.store.scan.table_cache import SortedRun, Tables

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher
    from bkctl.storage.base import RandomReader, Storage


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
        self,
        storage: Storage,
        names: Iterable[str],
        family: str,
        cipher: Cipher | None,
        repairs: Repairs | None = None,
    ) -> None:
        """Load the metadata of the backups in `names`, which are ordered oldest first.

        With `repairs`, only the surviving data of a damaged chain is read.

        Raise CorruptionError for a corrupt backup and UsageError for a missing one.
        """
        chain = load_chain(storage, list(names))
        if repairs is not None:
            chain = RepairedChain(chain, repairs)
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
        self._tables = _ChainTables(self._layers, family, cipher)

    def close(self) -> None:
        """Close the backup SST files that this reader has opened."""
        self._tables.close()

    def scan(self, lower: bytes, upper: bytes) -> ChainScan:
        """Start a batched scan of the backup chain over `[lower, upper)`, in key order.

        The bounds are data keys: encoded as in TiKV's RocksDB, with the `z` prefix.
        """
        return ChainScan(self._tables, list(self._subranges(lower, upper)))

    def _subranges(
        self, lower: bytes, upper: bytes
    ) -> Iterator[tuple[bytes, bytes, frozenset[int]]]:
        """Split a range of data keys into subranges that are each read from a fixed set of backups.

        Yield the lower key, the upper key and the backup indexes of each subrange.
        """
        start = decode_data_key(lower) if lower > DATA_PREFIX else b""
        keys = KeyRange(start, b"" if upper >= DATA_END else decode_data_key(upper))
        within = [layer.usable.within(keys) for layer in self._layers]
        cuts = {each.start_key for own in within for each in own.ranges}
        cuts |= {each.end_key for own in within for each in own.ranges}
        # An empty end key means infinity, so it is not an inner boundary.
        bounds = [start, *sorted(cuts - {start, b"", keys.end_key}), keys.end_key]
        for first, end in pairwise(bounds):
            piece = KeyRange(first, end)
            levels = frozenset(n for n, own in enumerate(within) if own.has(piece))
            if levels:
                yield (*_data_bounds(piece), levels)


class ChainScan:
    """Scans key ranges of a backup chain in order, merging the backups that cover each range."""

    def __init__(
        self, tables: _ChainTables, pieces: Sequence[tuple[bytes, bytes, frozenset[int]]]
    ) -> None:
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
                self._scan = MergedScan(self._tables, self._tables.family, lower, upper, SCAN_CHUNK)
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

    def __init__(self, layers: Sequence[_RecordLayer], family: str, cipher: Cipher | None) -> None:
        super().__init__(Path(), _StoredFiles(layers, cipher))
        self.family, self.levels = family, frozenset[int]()
        files: list[LiveFile] = []
        for level, layer in enumerate(layers):
            for file in layer.files.values():
                lower, upper = _data_bounds(file.keys)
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
        self._files = {family: files}

    def runs(self, family: str, lower: bytes, upper: bytes) -> list[SortedRun]:
        runs = super().runs(family, lower, upper)
        return [run for run in runs if run.files[0].level - 1 in self.levels]


class _StoredFiles(SnapshotFiles):
    """Opens the SST files of a backup chain by names of the form `backup/file`."""

    def __init__(self, layers: Sequence[_RecordLayer], cipher: Cipher | None) -> None:
        self._cipher = cipher
        self._by_name = {
            _qualified_name(layer, file): (layer.backup_dir, file)
            for layer in layers
            for file in layer.files.values()
        }

    def open(self, name: str) -> FileReader:
        backup_dir, file = self._by_name[name]
        return _StoredFile(backup_dir.open_file(file.name), file, self._cipher)


class _StoredFile(FileReader):
    """An open backup file that is decrypted as it is read."""

    def __init__(self, stored: RandomReader, file: BackupFile, cipher: Cipher | None) -> None:
        self._stored, self._reader = stored, plain_reader(stored, file, cipher)
        if stored.size != file.size:
            stored.close()
            raise CorruptionError(
                f"{file.name}: the file has {stored.size} bytes, but backupmeta records "
                f"{file.size}; the backup is corrupt"
            )

    @property
    def size(self) -> int:
        return self._reader.size

    def read_at(self, offset: int, length: int) -> bytes:
        return self._reader.read_at(offset, length)

    def close(self) -> None:
        self._stored.close()


def _data_bounds(keys: KeyRange) -> tuple[bytes, bytes]:
    end = DATA_PREFIX + encode(keys.end_key) if keys.end_key else DATA_END
    return DATA_PREFIX + encode(keys.start_key), end
