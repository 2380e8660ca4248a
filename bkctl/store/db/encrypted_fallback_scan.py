"""Use RocksDB to read encrypted data that bkctl's own readers do not support.

    bkctl-memory-…/             on a tmpfs, removed when the scan has read it
      000014.sst                decrypted files that overlap one subrange of the scan
      MANIFEST-000005 CURRENT   the snapshot's, with all other files removed

This is rare: TiKV writes range deletions only if `raftstore.use-delete-range` is set. Each subrange
overlaps about 64 MiB of files, or more if a single key requires it.
"""

from __future__ import annotations

import weakref
from pathlib import Path

from bkctl.codec.log import read_blocks
from bkctl.process.folders import PrivateFolder, temp_file_errors
from bkctl.store.datadir.memfd import memory_folder
from bkctl.store.datadir.snapshot_files import own_manifest
from bkctl.store.db.database import Database
from bkctl.store.format.manifest import LiveFile
from bkctl.store.format.manifest_writer import without_files
from bkctl.store.scan.rocksdb_scan import RecordScan
from bkctl.store.scan.table_cache import Tables

_PART_BYTES = 64 << 20
_SPARE = 4 << 20
_CHUNK = 1 << 20


class MemoryScan:
    """A scan of an encrypted store in which RocksDB reads decrypted copies of the SST files.

    The copies are kept in memory. The key range `[lower, upper)` is read in subranges, so that only
    some of the files are decrypted at a time.
    """

    def __init__(
        self, tables: Tables, source: Path, family: str, lower: bytes, upper: bytes
    ) -> None:
        """Prepare to scan the keys `[lower, upper)` of a column family in an encrypted store.

        `tables` opens and decrypts the SST files, and `source` is the store's path for messages.
        Only the MANIFEST is read before the first call of `take`. That method raises
        CorruptionError if RocksDB finds corruption, and StorageError if the decrypted files do not
        fit in memory.
        """
        self._tables, self._source = tables, source
        self._family, self._next, self._upper = family, lower, upper
        mine = (file for file in tables.state().live_files if file.family == family)
        self._files = sorted(mine, key=lambda file: file.smallest_key)
        self._folder: PrivateFolder | None = None
        self._database: Database | None = None
        self._scan: RecordScan | None = None

    def take(self, count: int) -> list[tuple[bytes, bytes]]:
        return self.take_bounded(count, 1 << 62)

    def take_bounded(self, count: int, plain_bytes: int) -> list[tuple[bytes, bytes]]:
        while True:
            if self._scan is None and not self._open_subrange():
                return []
            assert self._scan is not None
            try:
                records = self._scan.take_bounded(count, plain_bytes)
            except BaseException:
                self.close()
                raise
            if records:
                return records
            self.close()

    def seek(self, key: bytes) -> None:
        if self._scan is not None and key < self._next:
            self._scan.seek(key)
        else:
            self.close()
            self._next = max(self._next, key)

    def close(self) -> None:
        """Delete the decrypted files of the current key subrange.

        A later `take` continues with the next subrange.
        """
        self._scan = None
        if self._database is not None:
            self._database.close()
            self._database = None
        if self._folder is not None:
            self._folder.close()
            self._folder = None

    def _open_subrange(self) -> bool:
        """Decrypt the SST files of the next key subrange and start a RocksDB scan of them.

        Return False if the entire key range has been read.
        """
        if self._next >= self._upper:
            return False
        start, self._next, files = self._next, *self._next_subrange(self._next)
        try:
            needed = sum(file.size for file in files) + _SPARE
            # Prefer the snapshot's parent directory, if it is on a tmpfs.
            self._folder = memory_folder(self._tables.db_dir.parents[1], needed)
            # A scan may be dropped before its end.
            weakref.finalize(self, self._folder.close)
            with temp_file_errors(self._folder.path):
                self._fill(self._folder.path, files)
            self._database = Database(self._folder.path, self._source)
            self._scan = self._database.scan(self._family, start, self._next)
        except BaseException:
            self.close()
            raise
        return True

    def _next_subrange(self, start: bytes) -> tuple[bytes, list[LiveFile]]:
        """Choose the key subrange to decrypt next, beginning at `start`.

        Return its end key and the SST files that overlap it.
        """
        left = [
            file
            for file in self._files
            if file.largest_key >= start and file.smallest_key < self._upper
        ]
        size = count = 0
        end = self._upper
        for boundary in sorted({file.largest_key + b"\0" for file in left} | {self._upper}):
            while count < len(left) and left[count].smallest_key < boundary:
                size += left[count].size
                count += 1
            if size > _PART_BYTES and end != self._upper:
                break
            end = min(boundary, self._upper)
            if end == self._upper:
                break
        return end, [file for file in left if file.smallest_key < end]

    def _fill(self, folder: Path, files: list[LiveFile]) -> None:
        snapshot_files, db_dir = self._tables.view(), self._tables.db_dir
        for file in files:
            with snapshot_files.open(file.name) as reader, (folder / file.name).open("xb") as out:
                for offset in range(0, file.size, _CHUNK):
                    out.write(reader.read_at(offset, min(_CHUNK, file.size - offset)))
        included = {file.number for file in files}
        excluded = [file for file in self._tables.state().live_files if file.number not in included]
        path = own_manifest(db_dir)
        with snapshot_files.open(path.name) as before, (folder / path.name).open("xb") as out:
            blocks = read_blocks(before.read_at, before.size)
            out.writelines(without_files(blocks, path, excluded))
        (folder / "CURRENT").write_text(f"{path.name}\n")
