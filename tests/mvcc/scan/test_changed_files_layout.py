"""Tests the conditions of the proof from small SST files that concern the files themselves."""

from types import SimpleNamespace

import numpy as np
import pytest
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.errors import StorageError
from bkctl.mvcc.format.keys import MAX_TS, versioned_key
from bkctl.mvcc.scan import changed_files
from bkctl.mvcc.scan.changed_files import Additions, FileState, RangeFileReader
from bkctl.mvcc.scan.changed_overlay import held_size
from bkctl.sst.read.batch_decoder import Columns
from bkctl.store.format.manifest import LiveFile
from tests.support.mvcc.key_lists import Lists, Record

LOWER, UPPER, LARGE = versioned_key(b"b", MAX_TS), versioned_key(b"y", MAX_TS), 1 << 20


def file(number, level, keys=(b"z", b"{"), sequences=None):
    smallest, largest = sequences or (number, number)
    return LiveFile(number, "write", level, 1, *keys, largest, smallest_sequence=smallest)


class Table:
    """An SST file with one record in each block."""

    def __init__(self, number, level, *records, size=1, properties=None):
        self.file, self.identity, self.size = file(number, level), b"file %d;" % number, size
        self.records = sorted((versioned_key(e.key, e.ts), e.stored, number) for e in records)
        known = {"tikv.max_ts": max(e.ts for e in records)} if properties is None else properties
        self.properties, self.reads, self.is_cached = SimpleNamespace(user_u64=known.get), 0, False

    def blocks(self, lower, upper):
        assert (lower, upper) == (LOWER, UPPER)
        return 0, len(self.records)

    def stored_bytes(self, first, stop):
        assert (first, stop) == (0, len(self.records))
        return self.size

    def read(self, first, stop, most_bytes):
        assert first < stop == len(self.records)
        assert most_bytes > 0
        self.reads, self.is_cached = self.reads + 1, True
        return self.records[first : first + 2]

    def forget(self):
        self.is_cached = False


class Database:
    hidden = None

    def __init__(self, *tables):
        self._tables = {each.file: each for each in tables}

    def tables(self, family):
        assert family == "write"
        return self

    def runs(self, *where):
        assert where == ("write", LOWER, UPPER)
        return [SimpleNamespace(files=[each]) for each in self._tables]

    def open(self, file):
        return self._tables[file]


@pytest.fixture(autouse=True)
def _blocks_are_records(monkeypatch):
    def decode(runs):
        keys, values, numbers = zip(*(each for run in runs for each in run), strict=True)
        trailers = [n << 8 | bool(value) for n, value in zip(numbers, values, strict=True)]
        return Columns(
            keys=ByteStrings.of(keys),
            values=ByteStrings.of(values),
            trailers=np.array(trailers, np.uint64),
        )

    monkeypatch.setattr(changed_files, "records", decode)


def bulk(**options):
    return Table(1, 6, Record(b"c", 2, "P", b"1"), **({"size": LARGE} | options))


def reader(end_ts, *tables, lists=None, secret=b"secret"):
    return RangeFileReader(
        Database(*tables), LOWER, UPPER, end_ts, secret, Lists() if lists is None else lists
    )


def put(key, ts, value=b"v", **more):
    return Record(key, ts, "P", value, **more)


def test_the_same_files_are_not_read_again():
    small = Table(2, 0, put(b"d", 4))
    state = reader(4, bulk(), small).record(4)
    assert (state.level, state.number, len(state.bulk), len(state.records)) == (6, 1, 12, 16)
    assert (small.reads, small.is_cached) == (1, False)
    again = reader(8, small, bulk())
    assert (again.find_additions(state, 4), small.reads) == (Additions(None, state), 1)
    assert reader(8, Table(3, 6, put(b"c", 2), size=LARGE), small).find_additions(state, 4) is None


def test_a_file_with_a_later_version_is_read_again():
    tables = bulk(), Table(2, 0, put(b"d", 5))
    state = reader(4, *tables).record(5)
    assert (state.overlay, state.records, state.list_size) == (b"", bytes(16), 0)
    assert (state.list_object, state.list_offset) == (b"", 0)
    found = reader(8, *tables).find_additions(state, 4)
    assert (found.changes[0].tolist(), found.newest_ts) == ([versioned_key(b"d", 5)], 5)
    assert (found.state.bulk, bool(found.state.overlay)) == (state.bulk, True)


def test_only_the_records_of_the_key_range_and_the_time_range_are_changes():
    state = reader(4, bulk()).record(2)
    records = put(b"a", 5), put(b"b", 5), put(b"d", 8), put(b"e", 9), put(b"y", 5), put(b"z", 5)
    found = reader(8, bulk(), Table(2, 0, *records)).find_additions(state, 4)
    assert found.changes[0].tolist() == [versioned_key(b"b", 5), versioned_key(b"d", 8)]


def test_the_key_list_is_stored_once_and_hashed_with_the_secret():
    lists, old = Lists(), put(b"d", 3)
    state = reader(4, bulk(), Table(2, 0, old), lists=lists).record(3)
    assert (state.list_object, state.list_offset, state.list_size) == (b"0", 0, len(lists[b"0"]))
    found = reader(8, bulk(), Table(3, 0, old), lists=lists).find_additions(state, 4)
    assert (found.state, len(lists)) == (replace(state, overlay=found.state.overlay), 1)
    assert (len(found.state.overlay), found.state.overlay != state.overlay) == (12, True)
    hashes = {reader(4, secret=each)._hash(b"list") for each in (b"one", b"other")}
    assert len(hashes) == 2
    lists.add = lambda encoded: (b"name", 7, 9)
    state = reader(4, bulk(), Table(2, 0, old), lists=lists).record(3)
    assert (state.list_object, state.list_offset, state.list_size) == (b"name", 7, 9)


@pytest.mark.parametrize("list_object", [b"", b"lost"])
def test_a_lost_key_list_fails_the_proof(list_object):
    state = replace(reader(4, bulk(), Table(2, 0, put(b"d", 3))).record(3), list_object=list_object)
    for record in put(b"d", 6), put(b"e", 3):
        assert reader(8, bulk(), Table(3, 0, record)).find_additions(state, 4) is None


def test_only_an_imported_long_value_counts_as_an_import():
    def has_imports(*records):
        state = reader(4, bulk()).record(2)
        return reader(8, bulk(), Table(2, 0, *records)).find_additions(state, 4).has_imports

    assert has_imports(put(b"d", 7, start_ts=7), put(b"e", 7, None)) is False
    assert has_imports(put(b"d", 7), put(b"e", 7, None, start_ts=7)) is True


def test_a_gc_fence_fails_the_proof_or_the_next_one():
    state = reader(4, bulk()).record(2)
    now, later = (
        reader(8, bulk(), Table(2, 0, put(b"d", 5, fence=ts))).find_additions(state, 4)
        for ts in (8, 9)
    )
    assert (now, later.state, len(later.changes[0])) == (None, None, 1)


def test_changes_that_do_not_fit_in_memory_need_a_scan(monkeypatch):
    state = reader(4, bulk()).record(2)
    records = put(b"d", 5), put(b"e", 5), put(b"f", 5)
    size = 3 * (len(versioned_key(b"d", 5)) + len(records[0].stored) + 200)
    assert held_size(ByteStrings.of([b"key"]), ByteStrings.of([b"12345"])) == 208
    later = reader(8, bulk(), Table(2, 0, *records))
    for limit in size, size - 1:
        monkeypatch.setattr(changed_files, "MAX_HELD_BYTES", limit)
        assert later.find_additions(state, 4).needs_scan is (limit < size)


@pytest.mark.parametrize(
    ("level", "size", "needs_scan"),
    [(5, LARGE, False), (5, LARGE + 1, True), (0, 9 * LARGE, False)],
)
def test_a_bulk_that_was_outgrown_is_chosen_again(level, size, needs_scan):
    state, grown = reader(4, bulk()).record(2), Table(2, level, put(b"d", 5), size=size)
    assert reader(8, bulk(), grown).find_additions(state, 4).needs_scan is needs_scan


@pytest.mark.parametrize(
    ("table", "newest_ts", "is_recorded"),
    [
        (bulk(size=128 << 10), 4, True),
        (bulk(size=(128 << 10) - 1), 4, False),
        (bulk(properties={"tikv.max_ts": 4}), 5, True),
        (bulk(properties={"tikv.max_ts": 5}), 5, False),
        (bulk(properties={"tikv.max_ts": 5}), 4, True),
        (bulk(properties={}), 5, False),
        (bulk(properties={"tikv.max_ts": 2, "tikv.num_errors": 1}), 5, False),
    ],
)
def test_only_a_large_bulk_without_later_versions_is_recorded(table, newest_ts, is_recorded):
    assert bool(reader(4, table).record(newest_ts)) is is_recorded


def test_hidden_keys_and_read_errors_fail_the_proof():
    state, hiding, failing = reader(4, bulk()).record(2), reader(8, bulk()), bulk()
    hiding._database.hidden = object()

    def fail(*_):
        raise StorageError("the disk has failed")

    failing.blocks = fail
    for each in hiding, reader(8, failing):
        assert (each.record(2), each.find_additions(state, 4)) == (None, None)
    assert reader(4).record(0) is None


def test_a_file_without_blocks_in_the_range_has_no_size():
    outside = Table(2, 6, put(b"z", 1))
    outside.blocks = lambda *_: (3, 3)
    assert reader(4, bulk(), outside)._stored_sizes() == {bulk().file: LARGE, outside.file: 0}


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ([(1, 6, 60), (2, 5, 30)], (6, 1)),
        ([(1, 6, 59), (2, 5, 31)], (5, 2)),
        ([(1, 6, 60), (2, 5, 20), (3, 4, 20)], (5, 2)),
        ([(1, 6, 10), (2, 0, 90)], (6, 1)),
        ([(1, 0, 50), (2, 0, 40), (3, 0, 10)], (0, 2)),
        ([(1, 0, 90), (2, 0, 10)], (0, 1)),
        ([(2, 1, 1), (1, 1, 99), (3, 0, 1)], (1, 2)),
        ([(1, 6, 10), (2, 5, 10), (3, 0, 90)], (5, 2)),
        ([(1, 0, 10)], (0, 1)),
        ([(9, 6, 50), (2, 5, 50)], (5, 9)),
    ],
)
def test_the_bulk_has_two_thirds_of_the_bytes_in_the_deepest_levels(files, expected):
    sizes = {file(number, level): size for number, level, size in files}
    assert changed_files._choose_bulk(sizes) == FileState(*expected, b"")


def test_the_bulk_ends_at_its_level_and_file_number():
    files = file(5, 4), file(6, 4), file(5, 3), file(1, 6)
    assert [FileState(4, 5, b"").has_in_bulk(each) for each in files] == [True, False, False, True]


@pytest.mark.parametrize(
    ("level", "sequence", "keys", "is_above"),
    [
        (4, 0, (b"a", b"z"), True),
        (5, 20, (b"a", b"z"), False),
        (5, 21, (b"a", b"z"), True),
        (6, 0, (b"a", b"c"), True),
        (6, 0, (b"a", b"d"), False),
        (6, 0, (b"f", b"z"), False),
        (6, 0, (b"g", b"z"), True),
    ],
)
def test_a_small_file_must_win_wherever_it_overlaps_the_bulk(level, sequence, keys, is_above):
    small, large = file(2, level, keys, (sequence, 99)), file(1, 5, (b"d", b"f"), (10, 20))
    assert changed_files._is_above([small], [large]) is is_above


def test_a_block_is_cut_at_the_end_of_the_key_range():
    state = reader(4, bulk()).record(2)
    found = reader(8, bulk(), Table(2, 0, put(b"d", 5), put(b"z", 5))).find_additions(state, 4)
    assert found.changes[0].tolist() == [versioned_key(b"d", 5)]


def test_a_version_at_the_previous_end_is_no_change():
    state = reader(4, bulk(), Table(2, 0, put(b"d", 4))).record(4)
    found = reader(8, bulk(), Table(3, 0, put(b"d", 4))).find_additions(state, 4)
    assert (found.needs_scan, found.changes) == (False, None)


def test_no_key_list_is_loaded_if_none_was_stored():
    state, later = reader(4, bulk()).record(2), Table(2, 0, put(b"d", 3), put(b"d", 6))
    lists = Lists()
    lists.load = None
    assert reader(8, bulk(), later, lists=lists).find_additions(state, 4).changes
