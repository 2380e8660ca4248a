"""Build stores of SST files, and read them with RocksDB's iterator."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from hypothesis import strategies as st
from rocksdict import (
    AccessType,
    BlockBasedOptions,
    DBCompressionType,
    IngestExternalFileOptions,
    Options,
    Rdict,
    SstFileWriter,
)

from bkctl.store.db.database import Database

Pairs = list[tuple[bytes, bytes]]
keys = st.binary(max_size=3) | st.integers(0, 40).map(lambda n: b"row%04d" % n)
steps = st.one_of(
    st.tuples(st.just("put"), st.lists(st.tuples(keys, st.binary(max_size=40)), max_size=30)),
    st.tuples(st.just("delete"), st.lists(keys, max_size=10)),
    st.tuples(st.just("ingest"), st.dictionaries(keys, st.binary(max_size=9), min_size=1)),
    st.just(("flush", None)),
    st.just(("compact", None)),
)


def table_options(version: int, codec: DBCompressionType) -> Options:
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    options.create_missing_column_families(True)
    options.set_disable_auto_compactions(True)
    options.set_level_compaction_dynamic_level_bytes(False)  # so that all levels are used
    options.set_compression_type(codec)
    table = BlockBasedOptions()
    table.set_format_version(version)
    table.set_block_size(64)
    options.set_block_based_table_factory(table)
    return options


class Store:
    """A store with one family, `write`, changed step by step."""

    def __init__(self, path: Path, version: int = 2) -> None:
        self.path = path
        self._options = table_options(version, DBCompressionType.lz4())
        families = {"write": table_options(version, DBCompressionType.lz4())}
        access = AccessType.read_write()
        self._db = Rdict(str(path), self._options, column_families=families, access_type=access)
        self.write = self._db.get_column_family("write")

    def put(self, pairs: Pairs) -> None:
        for key, value in pairs:
            self.write[key] = value

    def delete(self, doomed: list[bytes]) -> None:
        for key in doomed:
            del self.write[key]

    def ingest(self, pairs: dict[bytes, bytes]) -> None:
        file = str(self.path) + ".sst"
        writer = SstFileWriter(self._options)
        writer.open(file)
        for key, value in sorted(pairs.items()):
            writer[key] = value
        writer.finish()
        options = IngestExternalFileOptions()
        options.set_move_files(True)
        self.write.ingest_external_file([file], options)

    def flush(self, _: None = None) -> None:
        self.write.flush()

    def compact(self, _: None = None) -> None:
        self.write.compact_range(None, None)

    def close(self) -> None:
        self.write.flush()
        self._db.close()


def by_rocksdb(database: Database, lower: bytes, upper: bytes) -> Pairs:
    return database.scan("write", lower, upper).take(1 << 30)


def opened(path: Path, check: Callable[[Database], None]) -> None:
    database = Database(path, path)
    try:
        check(database)
    finally:
        database.close()


def delete_a_range(store: Store) -> None:
    store.write.delete_range(b"k0100", b"k0200")


def add_a_wide_column(store: Store) -> None:
    store.write.put_entity(b"k0150", names=[b"a"], values=[b"b"])
