"""Opens a store snapshot's RocksDB for writing, to replay its WAL and apply the Raft log.

Only a private snapshot is ever opened this way. Writes are batched and bypass the WAL, because they
are flushed to SST files at the end. Importing this module loads RocksDB.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from rocksdict import (
    BlockBasedOptions,
    Cache,
    ChecksumType,
    ColumnFamily,
    DBCompressionType,
    DBRecoveryMode,
    IngestExternalFileOptions,
    Options,
    Rdict,
    ReadOptions,
    WriteBatch,
    WriteOptions,
)

from bkctl.errors import BkctlError, CorruptionError, UnsupportedStoreError
from bkctl.process.files.reads import is_dir
from bkctl.process.host.host_errors import rocksdb_host_failure, rocksdb_message
from bkctl.sst.check.validation import validate_sst
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.datadir.column_families import BLOB_FAMILY
from bkctl.store.datadir.read_policy import begin_reading
from bkctl.store.db.rocksdb_options import rocksdb_options
from bkctl.store.scan.batch_scan import Stored
from bkctl.store.scan.decoded_blocks import UnreadableError
from bkctl.store.scan.merging_scan import SEEK_CHUNK, MergedScan
from bkctl.store.scan.table_cache import Tables
from bkctl.store.titan.blobs import Blobs
from bkctl.store.titan.manifest import FOLDER
from bkctl.user_data import private

_WRITE_BUFFER = 16 << 20
_BLOCK_CACHE, _BLOCK_SIZE, _FORMAT_VERSION = 8 << 20, 32 << 10, 5
_BATCH_BYTES = 1 << 20


class RocksKv:
    """The key-value store to which the Raft log is applied: a store snapshot opened with RocksDB.

    Call `finish` to persist the writes and close the database.
    """

    def __init__(self, db_dir: Path, source: Path) -> None:
        """Open the store snapshot in `db_dir` with RocksDB, and replay its WAL.

        `source` is the store's own directory, which error messages name. Raise CorruptionError if
        RocksDB finds corruption, and ShortageError if disk space runs out.
        """
        self._db_dir, self._source = db_dir, source
        is_direct = begin_reading(db_dir).policy.is_direct
        try:
            self.families = tuple(Rdict.list_cf(str(db_dir)))
            families = {name: _options(is_direct=is_direct) for name in self.families}
            self._db = Rdict(str(db_dir), _options(is_direct=is_direct), column_families=families)
            self._handles = {
                name: self._db.get_column_family_handle(name) for name in self.families
            }
        except Exception as e:  # rocksdict raises nothing narrower
            raise self._error(e) from None
        self._unlogged = WriteOptions()
        self._unlogged.disable_wal = True  # type: ignore[method-assign,assignment]
        self._batch = WriteBatch(raw_mode=True)

    def put(self, family: str, key: bytes, value: bytes) -> None:
        self._batch.put(key, value, self._handle(family))
        self._write_if_full()

    def delete(self, family: str, key: bytes) -> None:
        self._batch.delete(key, self._handle(family))
        self._write_if_full()

    def delete_range(self, family: str, start_key: bytes, end_key: bytes) -> None:
        """Delete the keys in a range one by one, because range tombstones slow down scans."""
        for key in self._keys(family, start_key, end_key):
            self.delete(family, key)

    def _keys(self, family: str, start_key: bytes, end_key: bytes) -> Iterator[bytes]:
        """Yield the keys in `[start_key, end_key)`, in order."""
        if self._may_have_blobs(family):
            for keys, _ in self._stored(family, start_key, end_key):
                yield from keys.tolist()
        else:
            yield from (key for key, _ in self.records(family, start_key, end_key))

    def _may_have_blobs(self, family: str) -> bool:
        return family == BLOB_FAMILY and is_dir(self._db_dir / FOLDER)

    def _stored(self, family: str, start_key: bytes, end_key: bytes) -> Iterator[Stored]:
        """Flush, and read a range from the SST files, because RocksDB stops at a blob index."""
        self._write()
        tables = Tables(self._db_dir)
        try:
            self._family(family).flush(True)
            scan = MergedScan(tables, family, start_key, end_key, SEEK_CHUNK)
            yield from iter(scan.take, None)
        except UnreadableError as e:
            raise UnsupportedStoreError(
                f"{self._source}: cannot apply the Raft log to a store with Titan blob files: {e}"
            ) from None
        except BkctlError:
            raise
        except Exception as e:  # rocksdict raises nothing narrower
            raise self._error(e) from None
        finally:
            tables.close()

    def ingest(self, family: str, path: Path, name: str) -> None:
        """Validate an SST file, because RocksDB trusts its content, and ingest it."""
        with FileReader(path) as reader:
            validate_sst(reader, f"import/{name}")
        self._write()
        options = IngestExternalFileOptions()
        options.set_move_files(False)
        options.set_allow_global_seqno(True)
        options.set_allow_blocking_flush(True)
        try:
            self._family(family).ingest_external_file([str(path)], options)
        except Exception as e:  # rocksdict raises nothing narrower
            raise self._error(e) from None

    def records(
        self, family: str, start_key: bytes, end_key: bytes
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key-value pairs in a range, as of the start of the iteration."""
        self._write()
        options = ReadOptions()
        options.set_iterate_upper_bound(end_key)
        options.set_total_order_seek(True)
        iterator = self._family(family).iter(options)
        try:
            iterator.seek(start_key)
            while iterator.valid():
                key, value = iterator.key(), iterator.value()
                assert isinstance(key, bytes)
                assert isinstance(value, bytes)
                yield key, value
                start_key = key + b"\0"
                iterator.next()
            iterator.status()
        except Exception as e:  # rocksdict raises nothing narrower
            if not (self._may_have_blobs(family) and "blob index" in str(e)):
                raise self._error(e) from None
            yield from self._resolved(family, start_key, end_key)

    def _resolved(
        self, family: str, start_key: bytes, end_key: bytes
    ) -> Iterator[tuple[bytes, bytes]]:
        with closing(Blobs(self._db_dir / FOLDER, self._source / FOLDER)) as blobs:
            for keys, stored in self._stored(family, start_key, end_key):
                for row in range(len(keys)):
                    one = keys.slice(row, row + 1), stored.slice(row, row + 1)
                    yield keys[row], blobs.resolve(*one)[0]

    def flush(self) -> None:
        """Flush all writes to SST files."""
        self._write()
        try:
            for name in self.families:
                self._family(name).flush(True)
        except Exception as e:  # rocksdict raises nothing narrower
            raise self._error(e) from None

    def finish(self) -> None:
        """Flush all writes to SST files, and close the database."""
        self.flush()
        try:
            self._handles.clear()
            self._db.close()
        except Exception as e:  # rocksdict raises nothing narrower
            raise self._error(e) from None

    def _handle(self, family: str) -> ColumnFamily:
        try:
            return self._handles[family]
        except KeyError:
            raise CorruptionError(
                f"{self._source}: the store has no column family {family!a}"
            ) from None

    def _family(self, family: str) -> Rdict:
        self._handle(family)
        return self._db if family == "default" else self._db.get_column_family(family)

    def _write_if_full(self) -> None:
        if self._batch.size_in_bytes() >= _BATCH_BYTES:
            self._write()

    def _write(self) -> None:
        if self._batch.is_empty():
            return
        try:
            self._db.write(self._batch, self._unlogged)
        except Exception as e:  # rocksdict raises nothing narrower
            raise self._error(e) from None
        self._batch = WriteBatch(raw_mode=True)

    def _error(self, error: Exception) -> BkctlError:
        text = rocksdb_message(error)
        if failure := rocksdb_host_failure(text, self._source, self._db_dir):
            return failure
        text = text.replace(str(self._db_dir), str(self._source))
        return CorruptionError(
            f"{self._source}: the WAL or the Raft log cannot be applied: {private(text)}"
        )


def _options(*, is_direct: bool = False) -> Options:
    options = rocksdb_options(is_direct=is_direct)
    options.set_disable_auto_compactions(True)
    options.set_write_buffer_size(_WRITE_BUFFER)
    # Write the files in the form that bkctl's own reader is fastest with.
    table = BlockBasedOptions()
    table.set_block_cache(Cache(_BLOCK_CACHE))
    table.set_cache_index_and_filter_blocks(True)
    table.set_block_size(_BLOCK_SIZE)
    table.set_checksum_type(ChecksumType.crc32c())
    table.set_format_version(_FORMAT_VERSION)
    options.set_block_based_table_factory(table)
    options.set_compression_type(DBCompressionType.lz4())
    # The WAL files were already validated and truncated at their logical end.
    options.set_wal_recovery_mode(DBRecoveryMode.absolute_consistency())
    return options
