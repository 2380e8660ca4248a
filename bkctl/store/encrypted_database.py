"""Reads a view of an encrypted store, which RocksDB cannot open, by bkctl's own readers.

Each block is decrypted in memory as it is read, and its checksum verified. For a plain store
RocksDB has the last word on what is damaged or unknown. Here damage is an error as it is found;
what the readers do not know, such as range deletions, is read by RocksDB out of copies in memory
(`memory_scan`).
"""

from __future__ import annotations

import weakref
from collections import deque
from pathlib import Path
from weakref import WeakSet

from bkctl.codec.log import read_blocks
from bkctl.errors import BkctlError, CorruptionError, StorageError
from bkctl.process.folders import PrivateFolder, making_files
from bkctl.sst.unfold import Suffixes
from bkctl.store.column_scan import ColumnScan, Ways
from bkctl.store.database import Database
from bkctl.store.manifest import LiveFile
from bkctl.store.manifest_edit import without_files
from bkctl.store.memory import memory_folder
from bkctl.store.merge import SEEK_CHUNK, MergedScan
from bkctl.store.scan import RecordScan
from bkctl.store.tables import Tables, UnreadableError
from bkctl.store.titan.blobs import Blobs
from bkctl.store.titan.manifest import FOLDER
from bkctl.store.view_files import own_manifest

_SINGLE_FILE = ".sst: "


class EncryptedDatabase(Database):
    """A view whose files are encrypted; see Database. There is no RocksDB in it."""

    def __init__(self, db_dir: Path, source: Path, tables: Tables | None = None) -> None:
        """Open `db_dir`, or what `tables` are of it; raises CorruptionError for damage."""
        self._db_dir, self._source = db_dir, source
        self._blobs: Blobs | None = None
        self._scans: WeakSet[MemoryScan] = WeakSet()
        self._own_tables = tables or Tables(db_dir)
        state = self._own_tables.state()
        self.families = state.families
        self._last_sequence = state.last_sequence
        newest = max((file.largest_sequence for file in state.live_files), default=0)
        if newest > state.last_sequence:
            raise CorruptionError(
                f"{source}: has records of sequence number {newest}, but its MANIFEST ends at "
                f"{state.last_sequence}"
            )

    def close(self) -> None:
        for scan in self._scans:
            scan.close()
        self._own_tables.close()
        if self._blobs is not None:
            self._blobs.close()

    @property
    def last_sequence(self) -> int:
        return self._last_sequence

    def get(self, family: str, key: bytes) -> bytes | None:
        try:
            merged = MergedScan(self.tables(family), family, key, key + b"\0", SEEK_CHUNK)
            found = merged.take()
        except UnreadableError:
            scan = self._in_memory(family, key, key + b"\0")
            records = scan.take(1)
            scan.close()
            return records[0][1] if records else None
        except (BkctlError, OSError) as e:
            raise self._refusal(e) from None
        return None if found is None else self._blob_files().resolve(*found)[0]

    def last_key(self, family: str, lower: bytes, upper: bytes) -> bytes | None:
        """See Database; reads the whole range."""
        last, columns = None, self.scan_columns(family, lower, upper)
        while (read := columns.take()) is not None:
            last = read[0][len(read[0]) - 1]
        return last

    def scan(
        self, family: str, lower: bytes, upper: bytes, *, readahead: int | None = None
    ) -> RecordScan:
        return _ColumnRecords(self.scan_columns(family, lower, upper))

    def scan_columns(
        self, family: str, lower: bytes, upper: bytes, suffixes: Suffixes | None = None
    ) -> ColumnScan:
        hidden = self._hidden_in(family)
        return ColumnScan(family, lower, upper, self._ways(family, upper), suffixes, hidden)

    def _ways(self, family: str, upper: bytes) -> Ways:
        def go_on(start: bytes, why: BkctlError | OSError) -> RecordScan:
            if isinstance(why, UnreadableError):
                return self._in_memory(family, start, upper)
            raise self._refusal(why) from None

        return Ways(lambda: self.tables(family), go_on, self._blob_files(), self.reused_codec)

    def _blob_files(self) -> Blobs:
        if self._blobs is None:
            files = self._own_tables.view()
            self._blobs = Blobs(
                self._db_dir / FOLDER,
                self._source / FOLDER,
                lambda path: files.open(f"{FOLDER}/{path.name}"),
            )
        return self._blobs

    def tables(self, family: str) -> Tables:
        self.require(family)
        return self._own_tables

    def _in_memory(self, family: str, lower: bytes, upper: bytes) -> MemoryScan:
        scan = MemoryScan(self._own_tables, self._source, family, lower, upper)
        self._scans.add(scan)
        return scan

    def _refusal(self, error: Exception) -> BkctlError:
        """The error of a reader, with the store's name and, where it helps, advice."""
        if isinstance(error, CorruptionError):
            text = str(error)
            return CorruptionError(f"{self._source}{'/' if _SINGLE_FILE in text else ': '}{text}")
        if isinstance(error, OSError):
            return StorageError(f"{self._source}: cannot be read ({error.strerror or error})")
        assert isinstance(error, BkctlError)
        return error


class _ColumnRecords:
    """Records one by one out of a scan of columns."""

    def __init__(self, columns: ColumnScan) -> None:
        self._columns = columns
        self._records: deque[tuple[bytes, bytes]] = deque()

    def take(self, count: int) -> list[tuple[bytes, bytes]]:
        while len(self._records) < count and (read := self._columns.take()) is not None:
            keys, values = read
            self._records.extend(zip(keys.tolist(), values.tolist(), strict=True))
        return [self._records.popleft() for _ in range(min(count, len(self._records)))]

    def take_bounded(self, count: int, plain_bytes: int) -> list[tuple[bytes, bytes]]:
        records: list[tuple[bytes, bytes]] = []
        while len(records) < count and plain_bytes > 0 and (step := self.take(1)):
            records += step
            plain_bytes -= len(step[0][1])
        return records

    def seek(self, key: bytes) -> None:
        while self._records and self._records[0][0] < key:
            self._records.popleft()
        if not self._records:
            self._columns.seek(key)


# Has RocksDB read records of an encrypted view that bkctl's own readers do not take.
#
#     bkctl-memory-…/       in memory, gone when the scan is through with it
#       000014.sst          files that reach into a part of the scan's range, decrypted
#       MANIFEST-000005 CURRENT   the view's, without all other files
#
# That is rare: TiKV makes range deletions only if it is told to (`raftstore.use-delete-range`). A
# part is as much of the range as files of some 64 MiB reach into, or what one key needs.

_PART_BYTES = 64 << 20
_SPARE = 4 << 20
_CHUNK = 1 << 20


class MemoryScan:
    """The records of `[lower, upper)` of a family; see RecordScan."""

    def __init__(
        self, tables: Tables, source: Path, family: str, lower: bytes, upper: bytes
    ) -> None:
        """Nothing but the MANIFEST of the view, whose files `tables` are, is read before `take`.

        `take` raises CorruptionError where RocksDB finds damage, StorageError where there is no
        memory for the files.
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
            if self._scan is None and not self._open_part():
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
        """Let the part go that is open; a later `take` goes on behind it."""
        self._scan = None
        if self._database is not None:
            self._database.close()
            self._database = None
        if self._folder is not None:
            self._folder.close()
            self._folder = None

    def _open_part(self) -> bool:
        """Open the next part; False where the range is at its end."""
        if self._next >= self._upper:
            return False
        start, self._next, files = self._next, *self._part(self._next)
        try:
            needed = sum(file.size for file in files) + _SPARE
            # Beside the view, if that is in memory.
            self._folder = memory_folder(self._tables.db_dir.parents[1], needed)
            # A scan may be dropped before its end.
            weakref.finalize(self, self._folder.close)
            with making_files(self._folder.path):
                self._fill(self._folder.path, files)
            self._database = Database(self._folder.path, self._source)
            self._scan = self._database.scan(self._family, start, self._next)
        except BaseException:
            self.close()
            raise
        return True

    def _part(self, start: bytes) -> tuple[bytes, list[LiveFile]]:
        """Where the part that begins at `start` ends, and the files that reach into it."""
        left = [
            file
            for file in self._files
            if file.largest_key >= start and file.smallest_key < self._upper
        ]
        size = count = 0
        end = self._upper
        for behind in sorted({file.largest_key + b"\0" for file in left} | {self._upper}):
            while count < len(left) and left[count].smallest_key < behind:
                size += left[count].size
                count += 1
            if size > _PART_BYTES and end != self._upper:
                break
            end = min(behind, self._upper)
            if end == self._upper:
                break
        return end, [file for file in left if file.smallest_key < end]

    def _fill(self, folder: Path, files: list[LiveFile]) -> None:
        view, db_dir = self._tables.view(), self._tables.db_dir
        for file in files:
            with view.open(file.name) as reader, (folder / file.name).open("xb") as out:
                for offset in range(0, file.size, _CHUNK):
                    out.write(reader.read_at(offset, min(_CHUNK, file.size - offset)))
        shown = {file.number for file in files}
        hidden = [file for file in self._tables.state().live_files if file.number not in shown]
        path = own_manifest(db_dir)
        with view.open(path.name) as before, (folder / path.name).open("xb") as out:
            blocks = read_blocks(before.read_at, before.size)
            out.writelines(without_files(blocks, path, hidden))
        (folder / "CURRENT").write_text(f"{path.name}\n")
