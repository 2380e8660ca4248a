"""Read a store snapshot with RocksDB; a scan never ends early without raising an error."""

from __future__ import annotations

from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import msgpack
from rocksdict import AccessType, Rdict, ReadOptions

from bkctl.errors import BkctlError, CorruptionError, StorageError, StoreReadError
from bkctl.process.files.reads import is_dir
from bkctl.process.host.host_errors import read_failure, rocksdb_host_failure, rocksdb_message
from bkctl.store.datadir.column_families import BLOB_FAMILY, require_families
from bkctl.store.datadir.read_policy import UNRESTRICTED, begin_reading
from bkctl.store.datadir.snapshot_files import open_plain
from bkctl.store.db.rocksdb_options import rocksdb_options
from bkctl.store.format.ingest_history import FILE_NAME, Ingested, IngestHistory, StoreMark
from bkctl.store.format.version_state import VALUE_FAMILY
from bkctl.store.scan.rocksdb_scan import LimitedScan, RecordScan, Scan
from bkctl.store.titan.manifest import FOLDER
from bkctl.store.titan.merge_rewrite import is_merge_failure, merge_rewrite_error
from bkctl.user_data import private

if TYPE_CHECKING:
    # Imported only for batch scans: they load NumPy, which inspecting a store does not need.
    from bkctl.sst.read.key_expansion import Suffixes
    from bkctl.store.scan.batch_scan import ColumnScan, ScanReaders
    from bkctl.store.scan.excluded_keys import HiddenKeys
    from bkctl.store.scan.table_cache import Tables
    from bkctl.store.titan.blobs import Blobs

READAHEAD = 4 << 20
# Each seek reads this much from every level, which must not use up a read limit.
_LIMITED_READAHEAD = 256 << 10
_IN_MEMORY = ("rocksdb.num-entries-active-mem-table", "rocksdb.num-entries-imm-mem-tables")


class Database:
    """Read-only access to the keys and values of a store snapshot.

    Error messages show the original store's path, `source`, instead of the snapshot's path.
    """

    _reads = UNRESTRICTED
    hidden: HiddenKeys | None = None
    """Keys that are excluded from all scans started after this is set."""
    reused_codec = ""
    """RocksDB's name of a writer's codec; if set, scans return reusable blocks with records."""

    def __init__(self, db_dir: Path, source: Path) -> None:
        """Open the RocksDB directory `db_dir` read-only.

        `source` is the original store's path, which error messages show. Raise CorruptionError if
        RocksDB finds corruption.
        """
        self._db_dir, self._source = db_dir, source
        self._reads = begin_reading(db_dir)
        is_direct = self._reads.policy.is_direct
        try:
            self.families = tuple(Rdict.list_cf(str(db_dir)))
            self._db = Rdict(
                str(db_dir),
                rocksdb_options(is_direct=is_direct),
                column_families={
                    name: rocksdb_options(is_direct=is_direct) for name in self.families
                },
                access_type=AccessType.read_only(False),
            )
        except Exception as e:  # rocksdict raises nothing narrower
            raise self.error(e) from None
        self._handles = {"default": self._db}
        self._tables: Tables | None = None
        self._same_tables: bool | None = None
        self._blobs: Blobs | None = None

    def close(self) -> None:
        """Close the database; all iterators must have been released."""
        if self._tables is not None:
            self._tables.close()
        if self._blobs is not None:
            self._blobs.close()
        self._handles.clear()
        self._db.close()

    @property
    def last_sequence(self) -> int:
        """The sequence number of the newest record in the snapshot."""
        return self._db.latest_sequence_number()

    @cached_property
    def ingest_history(self) -> IngestHistory | None:
        """The store's history of ingested files, or None if the directory is not a snapshot."""
        path = self._db_dir.parent / FILE_NAME
        try:
            return msgpack.decode(path.read_bytes(), type=IngestHistory)
        except FileNotFoundError:
            return None
        except OSError as e:
            raise read_failure(f"{path}:", e, StorageError) from None

    def ingested_since(self, mark: StoreMark) -> Ingested | None:
        """Return the key ranges of the default CF files that may have been ingested after `mark`.

        `mark` is an earlier position in the store's MANIFEST.

        These include the files that replaying the Raft log has ingested. Return None if unknown.
        """
        from bkctl.store.scan.decoded_blocks import UnreadableError

        if mark not in self._ingested and self.ingest_history is not None:
            try:
                files = self.tables(VALUE_FAMILY).files()[VALUE_FAMILY]
            except UnreadableError:
                return None
            live = filter(mark.may_have_ingested, files)
            self._ingested[mark] = self.ingest_history.since(mark, live)
        return self._ingested.get(mark)

    @cached_property
    def _ingested(self) -> dict[StoreMark, Ingested]:
        return {}

    def require(self, *families: str) -> None:
        """Raise SourceError if the store lacks any column family named in `families`."""
        require_families(self._source, self.families, families)

    def get(self, family: str, key: bytes) -> bytes | None:
        """Return the value of `key` in a column family, or None if the key does not exist."""
        with self._reads.metered():
            try:
                value = self._family(family).get(key)
            except Exception as e:  # rocksdict raises nothing narrower
                if not self._may_have_blobs(family):
                    raise self.error(e) from None
            else:
                return value if isinstance(value, bytes) else None
        # RocksDB fails on a blob index. It is asked first, because bkctl's readers load NumPy.
        found = self.scan_columns(family, key, key + b"\0").take()
        return None if found is None else found[1][0]

    def last_key(self, family: str, lower: bytes, upper: bytes) -> bytes | None:
        """Return the last key of a column family in `[lower, upper)`, or None."""
        if self._may_have_blobs(family):
            return self._last_scanned_key(family, lower, upper)
        options = ReadOptions()
        options.set_total_order_seek(True)
        options.set_iterate_upper_bound(upper)
        try:
            found = self._family(family).iter(options)
            found.seek_to_last()
            found.status()
            key = found.key() if found.valid() else None
        except Exception as e:  # rocksdict raises nothing narrower
            raise self.error(e) from None
        return key if isinstance(key, bytes) and key >= lower else None

    def _last_scanned_key(self, family: str, lower: bytes, upper: bytes) -> bytes | None:
        last, columns = None, self.scan_columns(family, lower, upper)
        while (read := columns.take_stored()) is not None:
            last = read[0][len(read[0]) - 1]
        return last

    def _may_have_blobs(self, family: str) -> bool:
        """Return whether a column family can have blob indexes, which RocksDB cannot follow."""
        return family == BLOB_FAMILY and self._has_titandb

    @cached_property
    def _has_titandb(self) -> bool:
        return is_dir(self._db_dir / FOLDER)

    def has(self, family: str, key: bytes) -> bool:
        """Return whether `key` exists in a column family, without reading any Titan blob file."""
        if not self._may_have_blobs(family):
            return self.get(family, key) is not None
        return self.scan_columns(family, key, key + b"\0").take_stored() is not None

    def scan(
        self, family: str, lower: bytes, upper: bytes, *, readahead: int | None = None
    ) -> RecordScan:
        """Return a scan of the records of a column family in `[lower, upper)`, in key order."""
        if self._may_have_blobs(family):
            from bkctl.store.scan.column_records import ColumnRecords

            return ColumnRecords(self.scan_columns(family, lower, upper))
        scan = self._rocksdb_scan(family, lower, upper, readahead)
        if (hidden := self._hidden_in(family)) is None:
            return scan
        from bkctl.store.scan.excluded_keys import ShownRecords

        return ShownRecords(scan, hidden)

    def scan_columns(
        self, family: str, lower: bytes, upper: bytes, suffixes: Suffixes | None = None
    ) -> ColumnScan:
        """Start a scan of the key range `[lower, upper)` that returns records in batches.

        The batches are in key order. `suffixes` is a filter on MVCC timestamps: records that do not
        match it may be omitted.
        """
        from bkctl.store.scan.batch_scan import ColumnScan

        hidden = self._hidden_in(family)
        return ColumnScan(family, lower, upper, self._readers(family, upper), suffixes, hidden)

    def _hidden_in(self, family: str) -> HiddenKeys | None:
        return self.hidden if self.hidden is not None and self.hidden.applies_to(family) else None

    def _readers(self, family: str, upper: bytes) -> ScanReaders:
        from bkctl.store.scan.batch_scan import ScanReaders

        return ScanReaders(
            tables=lambda: self.tables(family),
            reused_codec=self.reused_codec,
            plain=lambda start, why: self._rocksdb_scan(family, start, upper, None),
            blobs=self._blob_files(),
        )

    def _blob_files(self) -> Blobs:
        from bkctl.store.titan.blobs import Blobs

        if self._blobs is None:
            self._blobs = Blobs(self._db_dir / FOLDER, self._source / FOLDER, open_plain)
        return self._blobs

    def tables(self, family: str) -> Tables:
        """Return the snapshot's SST files, for reading a column family without RocksDB.

        Raise UnreadableError if they differ from the files that RocksDB has open, or if the column
        family has records in a memtable.
        """
        from bkctl.store.scan.decoded_blocks import UnreadableError
        from bkctl.store.scan.table_cache import Tables

        if self._tables is None:
            self._tables = Tables(self._db_dir)
        if self._same_tables is None:
            self._same_tables = self._has_same_tables(self._tables)
        handle = self._family(family)
        in_memory = map(handle.property_int_value, _IN_MEMORY)
        if not self._same_tables or any(count != 0 for count in in_memory):
            raise UnreadableError(
                f"{self._source}: cannot read column family {family} directly: some of its "
                "records are not in known SST files (those that the MANIFEST lists), so bkctl "
                "must read it through RocksDB"
            )
        return self._tables

    def _has_same_tables(self, tables: Tables) -> bool:
        files = [file for family in tables.files().values() for file in family]
        opened = {(file["level"], Path(file["name"]).name) for file in self._db.live_files()}
        return {(file.level, file.name) for file in files} == opened and all(
            file.largest_sequence <= self.last_sequence for file in files
        )

    def error(self, error: Exception) -> BkctlError:
        """Convert a RocksDB exception to a one-line bkctl error.

        Paths in the temporary snapshot are replaced by the paths in the original store.
        """
        if isinstance(error, StoreReadError):
            return StoreReadError(f"{self._source}: {error}")
        text = rocksdb_message(error)
        if failure := rocksdb_host_failure(text, self._source, self._db_dir):
            return failure
        if is_merge_failure(text):
            return merge_rewrite_error(self._source)
        text = text.replace(str(self._db_dir), str(self._source))
        while text.startswith("Corruption: Corruption:"):
            text = text.removeprefix("Corruption: ")
        return CorruptionError(f"{self._source}: RocksDB cannot read the store: {private(text)}")

    def _rocksdb_scan(
        self, family: str, lower: bytes, upper: bytes, readahead: int | None
    ) -> RecordScan:
        readahead = READAHEAD if readahead is None else readahead
        if self._reads.policy.bytes_per_second is None:
            return Scan(self._family(family), lower, upper, readahead, self.error)
        readahead = min(readahead, _LIMITED_READAHEAD)
        return LimitedScan(self._family(family), lower, upper, readahead, self.error, self._reads)

    def _family(self, name: str) -> Rdict:
        if name not in self._handles:
            self._handles[name] = self._db.get_column_family(name)
        return self._handles[name]
