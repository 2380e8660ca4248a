"""Test that a night after GC and a compaction is exact, and reads the chain only if it must."""

import random
import shutil
import tracemalloc

import numpy as np
import pytest
import zstandard

from bkctl.codec.encryption.cipher import random_cipher
from bkctl.codec.strings import ByteStrings
from bkctl.mvcc.entries.key_sketch import Sketch
from bkctl.mvcc.scan import changed_files, changed_scan, changed_sections, changed_segments
from bkctl.mvcc.scan.changed_sections import Place, SectionWriter
from bkctl.repository.read.chain_records import ChainRecords
from bkctl.source.worker import key_lists
from bkctl.storage.spec import StorageSpec
from bkctl.store.scan import merging_scan
from tests.maintain.merge.chains import merged
from tests.support.backup_schedule import Nights, at
from tests.support.console import bkctl

pytestmark = pytest.mark.usefixtures("one_process")


class Table(Nights):
    """Rows of which some change every day. GC then removes all that is not visible."""

    def __init__(self, folder, cipher=None):
        super().__init__(folder, cipher=cipher)
        self.dice, self.minute, self.cipher, self.garbage = random.Random(0), 10, cipher, []
        self.versions = dict.fromkeys((b"secret-row-%04d" % n for n in range(2000)), 1)
        for key in self.versions:
            self.put(key, 1, self.dice.randbytes(100))
        self.compact(b"a", b"z")
        self.back_up("day0", self.minute)

    def change(self, keys):
        minute = self.minute + 5
        for number, key in enumerate(keys):
            self.garbage.append((key, self.versions.pop(key)))
            if number % 3:
                self.put(key, self.versions.setdefault(key, minute), self.dice.randbytes(100))
            else:
                self.delete(key, minute)
                self.garbage.append((key, minute))

    def night(self, changes=20, *, collects=True, **options):
        self.change(self.dice.sample(sorted(self.versions), changes))
        while collects and self.garbage:
            self.remove(*self.garbage.pop())
        self.compact(b"a", b"z") if collects else self.store.flush()
        self.minute += 10
        report = self.back_up(f"day{self.minute // 10 - 1}", self.minute, **options)
        assert self.shown(cipher=self.cipher) == self.there
        return report

    def sketches(self):
        return sorted(self.repository.glob(".bkctl-cache/lists/*/*"))


@pytest.fixture
def compared(monkeypatch):
    """The first keys of the sections that are compared with the whole chain."""
    found, read = [], changed_scan._SegmentChanges._read_chain
    monkeypatch.setattr(changed_files, "_MIN_DESCRIBED_BYTES", 0)
    monkeypatch.setattr("bkctl.repository.catalog.cache._MIN_METADATA_BYTES", 0)
    monkeypatch.setattr(
        changed_scan._SegmentChanges, "_read_chain", lambda *e: found.append(e[1]) or read(*e)
    )
    return found


@pytest.fixture
def table(tmp_path, compared):
    yield (made := Table(tmp_path))
    made.store.close()


def test_only_the_changes_are_saved_and_only_the_newest_sketches_stay(table, compared):
    assert [table.night().total_kvs for _ in range(3)] == [20] * 3
    assert (compared, len(table.sketches())) == ([], 1)


@pytest.mark.parametrize("quiet", [2, 12])
def test_nights_from_the_small_files_never_let_the_sketch_overflow(table, compared, quiet):
    for _ in range(quiet):
        table.night(collects=False)
    assert (table.night().total_kvs, compared) == (20, [])


def test_an_overflow_costs_one_comparison(table, compared):
    assert [table.night(300).total_kvs for _ in range(2)] == [300, 300]
    assert len(compared) == 1


def test_any_number_of_changes_needs_no_comparison_while_gc_is_held(table, compared):
    table.change(sorted(table.versions)[:1500])
    table.garbage.clear()
    assert (table.night(0).total_kvs, compared) == (1500, [])


@pytest.mark.parametrize("fault", ["lost", "truncated", "flipped", "too large", "wrong key"])
def test_a_bad_sketch_costs_one_comparison(table, compared, fault, monkeypatch):
    (path,), find = table.sketches(), Sketch.lacking_in
    data = path.read_bytes()

    def wrong_key(sketch, batches, count, hash_keys):
        keys, numbers = find(sketch, batches, count, hash_keys)
        wrong = [key.replace(b"ow-", b"ox-") for key in keys]
        return wrong, numbers - hash_keys(ByteStrings.of(keys)) + hash_keys(ByteStrings.of(wrong))

    with monkeypatch.context() as patch:
        if fault == "lost":
            shutil.rmtree(table.repository / ".bkctl-cache")
        elif fault == "truncated":
            path.write_bytes(data[: len(data) // 2])
        elif fault == "flipped":
            path.write_bytes(data[:300] + bytes(e ^ 1 for e in data[300:900]) + data[900:])
        elif fault == "too large":  # as stored, it is below this limit
            patch.setattr(key_lists, "_MAX_PART_BYTES", 5000)
        else:
            patch.setattr(Sketch, "lacking_in", wrong_key)
        assert table.night().total_kvs == 20
    table.night()
    assert len(compared) == 1


def test_an_import_is_compared_with_the_chain(table, compared):
    table.ingest(2, b"imported", [b"secret-row-0100x"])
    assert (table.night().total_kvs, len(compared)) == (21, 1)


def test_an_old_version_that_returns_after_a_saved_delete_is_not_missed(table):
    table.change([key := b"secret-row-0007"])
    table.garbage.clear()
    table.night(0, collects=False)
    table.remove(key, 15)
    table.night(0)
    assert key in table.shown()


def test_a_merge_cannot_hide_a_delete(table):
    table.change(keys := sorted(table.versions)[:3])
    table.garbage.clear()
    table.night(0, collects=False)
    merged(table.repository)
    table.remove(keys[0], 15)
    table.night(0)
    assert keys[0] in table.shown()


def test_sketches_outlast_a_merge_and_a_prune(table, compared):
    table.night()
    merged(table.repository)
    assert bkctl("prune", "--storage", table.repository, "--keep-last", 1).code == 0
    assert not (table.repository / "day0").exists()
    assert (table.night().total_kvs, compared) == (20, [])


def test_a_copy_continues_without_the_sketches(table, compared):
    assert bkctl("copy", table.repository, table.folder / "copy").code == 0
    table.repository = table.folder / "copy"
    assert [table.night().total_kvs for _ in range(2)] == [20, 20]
    assert len(compared) == 1


def test_no_backup_in_an_archive_class_is_read(table, monkeypatch):
    monkeypatch.setattr(StorageSpec, "is_archive", True)
    monkeypatch.setattr(ChainRecords, "scan", lambda *_: pytest.fail("a backup was read"))
    assert [table.night(collects=each).total_kvs for each in (False, False, True)] == [20] * 3


def test_an_encrypted_repository_shows_no_key(tmp_path, compared):
    table = Table(tmp_path, cipher := random_cipher())
    assert (table.night().total_kvs, compared) == (20, [])
    table.store.close()
    (path,) = table.sketches()
    assert zstandard.FRAME_HEADER not in path.read_bytes()
    for each in (each for each in table.repository.rglob("*") if each.is_file()):
        assert not any(e in each.read_bytes() for e in (b"secret-r", b"secret-r".hex().encode()))
    assert table.shown(cipher=cipher) == table.there


def test_only_the_section_that_overflows_is_compared(tmp_path, compared, monkeypatch):
    monkeypatch.setattr(changed_sections, "SECTION_KEYS", 200)
    monkeypatch.setattr(merging_scan, "SCAN_CHUNK", 4096)
    monkeypatch.setattr("bkctl.mvcc.scan.snapshot_scan.BATCH_LIMIT", 50)
    table = Table(tmp_path, random_cipher())
    table.change(sorted(table.versions)[-150:])
    assert table.night().total_kvs == 170
    table.store.close()
    assert len(compared) == 1
    assert compared[0] > b"zsecret-r\xffow-0500"


def test_a_chain_of_the_last_format_gets_sketches_without_a_comparison(
    tmp_path, compared, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.setattr(changed_segments, "_FORMATS", changed_segments._FORMATS[1:])
        patch.setattr(changed_sections, "_MIN_SKETCHED_KEYS", 1 << 30)
        table = Table(tmp_path)
    assert not table.sketches()
    table.night(collects=False)
    assert (table.night().total_kvs, compared) == (20, [])
    table.store.close()


def test_memory_does_not_grow_with_a_segment(monkeypatch):
    class Nowhere:
        def add_parts(self, parts):
            return Place(b"", 0, tuple(map(len, parts)))

    def peak(batches):
        writer, none = SectionWriter(b"", b"z", Nowhere()), np.empty(0, np.int64)
        tracemalloc.start()
        for number in range(batches):
            rows = np.full((1000, 3), at(1), ">u8")
            rows[:, 1] = np.arange(1000 * number, 1000 * (number + 1))
            keys = ByteStrings.of_rows(rows.view(np.uint8), np.full(1000, 24))
            writer.add(writer.hashes.hash_versions(keys, keys, none, none.view(np.uint64)))
        assert sum(each.count for each in writer.finish()) == 1000 * batches
        most = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        return most

    monkeypatch.setattr(changed_sections, "SECTION_KEYS", 4000)
    assert peak(200) < 1.2 * peak(20)
