"""Point lookups return the same values as RocksDB, whichever file holds them."""

from __future__ import annotations

import tempfile
from pathlib import Path

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from bkctl.codec.strings import ByteStrings
from bkctl.sst.read.reader import FileReader, SstReader
from bkctl.store.db.database import Database
from tests.support.soak import rounds
from tests.support.store.scanned_stores import Store, by_rocksdb, delete_a_range, opened

keys = st.integers(0, 60).map(lambda n: b"row%04d" % n) | st.text(
    "r\0", min_size=1, max_size=4
).map(str.encode)
values = st.binary(max_size=40)
steps = st.one_of(
    st.tuples(st.just("put"), st.lists(st.tuples(keys, values), min_size=1, max_size=60)),
    st.tuples(st.just("delete"), st.lists(keys, min_size=1, max_size=10)),
    st.tuples(st.just("ingest"), st.dictionaries(keys, values, min_size=1)),
    st.just(("flush", None)),
    st.just(("compact", None)),
)


def looked_up(database: Database, wanted: list[bytes], plain_bytes: int) -> list[bytes] | None:
    scan = database.scan_columns("write", b"", b"\xff")
    strings = ByteStrings.of(wanted)
    found: list[bytes] = []
    while len(found) < len(wanted):
        values = scan.lookup(strings.slice(len(found), len(wanted)), plain_bytes)
        if values is None:
            return None
        assert len(values)
        found += values.strings.tolist()
    return found


@pytest.mark.thorough
@settings(max_examples=rounds(15, soak=500), suppress_health_check=list(HealthCheck))
@given(
    st.lists(steps, min_size=1, max_size=9),
    st.sampled_from([2, 4, 5, 6]),
    st.sampled_from([1, 200, 1 << 20]),
    st.sets(keys, max_size=3),
    st.data(),
)
def test_values_are_those_that_rocksdb_gets(
    changes: list[tuple[str, object]],
    version: int,
    plain_bytes: int,
    absent: set[bytes],
    data: st.DataObject,
) -> None:
    with tempfile.TemporaryDirectory() as folder:
        store = Store(Path(folder) / "store", version)
        for name, argument in changes:
            getattr(store, name)(argument)
        store.close()

        def check(database: Database) -> None:
            there = dict(by_rocksdb(database, b"", b"\xff"))
            chosen = data.draw(st.sets(st.sampled_from(sorted(there)))) if there else set()
            wanted = sorted(chosen)
            assert looked_up(database, wanted, plain_bytes) == [there[key] for key in wanted]
            if absent - there.keys():
                assert looked_up(database, sorted(chosen | absent), plain_bytes) is None

        opened(store.path, check)


def test_only_blocks_with_wanted_keys_are_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read: list[int] = []
    fetch_blocks = SstReader.fetch_blocks

    def counting(self: SstReader, *args: object, **how):
        blocks = fetch_blocks(self, *args, **how)  # type: ignore[arg-type]
        read.append(len(blocks))
        return blocks

    store = Store(tmp_path / "store")
    store.ingest({b"k%05d" % i: b"old" * 30 for i in range(20_000)})
    store.ingest({b"k%05d" % i: b"new" for i in range(0, 20_000, 400)})
    store.close()

    def check(database: Database) -> None:
        wanted = [b"k%05d" % i for i in range(0, 20_000, 400)]
        monkeypatch.setattr(SstReader, "fetch_blocks", counting)
        assert looked_up(database, wanted, 1 << 20) == [b"new"] * 50
        # None of the lower level, where a block has one record.
        assert sum(read) < 60
        assert looked_up(database, [b"k00001", b"k00400", b"k19999"], 1 << 20) == [
            b"old" * 30,
            b"new",
            b"old" * 30,
        ]
        assert sum(read) < 70

    opened(store.path, check)


def test_older_level_0_files_are_read_only_for_keys_missing_from_newer_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = Store(tmp_path / "store")
    for night in range(3):
        store.put([(b"k%04d" % i, b"%d" % night) for i in range(0, 300, night + 1)])
        store.flush()
    store.close()
    files: set[str] = set()
    fetch_blocks = SstReader.fetch_blocks

    def noting(self, *args, **how):
        files.add(self.name)
        return fetch_blocks(self, *args, **how)

    def check(database: Database) -> None:
        monkeypatch.setattr(SstReader, "fetch_blocks", noting)
        assert looked_up(database, [b"k0003", b"k0006"], 1 << 20) == [b"2", b"2"]
        assert len(files) == 1
        assert looked_up(database, [b"k0001", b"k0002", b"k0003"], 1 << 20) == [b"0", b"1", b"2"]
        assert len(files) == 3

    opened(store.path, check)


def test_gaps_between_wanted_blocks_count_against_the_read_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = Store(tmp_path / "store")
    store.ingest({b"k%05d" % i: b"value" for i in range(20_000)})
    store.close()
    sizes: list[int] = []
    read_at = FileReader.read_at

    def counting(self, offset, length):
        sizes.append(length)
        return read_at(self, offset, length)

    def check(database: Database) -> None:
        wanted = [b"k%05d" % i for i in range(0, 20_000, 100)]
        assert looked_up(database, wanted, 20_000) == [b"value"] * 200
        monkeypatch.setattr(FileReader, "read_at", counting)
        assert looked_up(database, wanted, 20_000) == [b"value"] * 200
        assert 0 < max(sizes) < 30_000

    opened(store.path, check)


def test_records_that_only_rocksdb_can_read_are_not_looked_up(tmp_path: Path) -> None:
    store = Store(tmp_path / "store")
    store.put([(b"k%04d" % i, b"v") for i in range(300)])
    store.flush()
    delete_a_range(store)
    store.close()
    opened(store.path, lambda database: _is_left_alone(database, b"k0150"))


def test_keys_of_several_lengths_are_looked_up(tmp_path):
    store = Store(tmp_path / "store")
    store.put([(b"k" + bytes(i), b"v%d" % i) for i in range(30) if i != 7])
    store.close()

    def check(database):
        assert looked_up(database, [b"k", b"k\0\0", b"k" + bytes(29)], 999) == [
            b"v0",
            b"v2",
            b"v29",
        ]
        _is_left_alone(database, b"k" + bytes(7))

    opened(store.path, check)


def _is_left_alone(database: Database, key: bytes) -> None:
    assert looked_up(database, [key], 1 << 20) is None


def test_only_the_first_keys_are_returned_at_the_size_limit(tmp_path: Path) -> None:
    store = Store(tmp_path / "store")
    store.put([(b"k%04d" % i, bytes(1000)) for i in range(300)])
    store.close()

    def check(database: Database) -> None:
        scan = database.scan_columns("write", b"", b"z")
        wanted = ByteStrings.of([b"k%04d" % i for i in range(300)])
        values = scan.lookup(wanted, 10_000)
        assert values is not None
        assert 9 <= len(values) <= 12
        rest = scan.lookup(wanted.take(np.arange(299, 300)), 1)
        assert rest is not None
        assert rest.strings.tolist() == [bytes(1000)]

    opened(store.path, check)
