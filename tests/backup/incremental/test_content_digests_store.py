"""Test that the base backup is read only if the store no longer has the same old versions."""

import pytest

from bkctl.repository.read.chain_records import ChainRecords
from tests.support.backup_schedule import LONG, Nights, at
from tests.support.handmade_backups import write_record
from tests.support.inline_execution import inline


@pytest.fixture
def base_scans(monkeypatch):
    begun, scan = [], ChainRecords.scan
    monkeypatch.setattr(ChainRecords, "scan", lambda *given: begun.append(given) or scan(*given))
    return begun


@pytest.fixture
def nights(tmp_path):
    """Provide a store with a full backup and later changes; each long value fills an SST file."""
    with inline():
        made = Nights(tmp_path, sst_max_size=100)
        for number in range(10):
            made.put(b"k%d" % number, 1)
        made.back_up("one", 10)
        made.put(b"k1", 12, LONG)
        made.delete(b"k2", 12)
        made.put(b"k25", 12, LONG)
        yield made


def compacted_night(nights, name, minute):
    nights.compact(b"a", b"z")
    nights.restart()
    report = nights.back_up(name, minute)
    assert all(each.is_compared for each in report.covered)
    return report


def test_base_is_not_read_for_ordinary_changes(nights, base_scans):
    assert compacted_night(nights, "two", 20).total_kvs == 3
    assert nights.shown() == nights.there
    nights.put(b"k2", 22)
    nights.store.collect_garbage(b"k1", at(19))
    assert compacted_night(nights, "three", 30).total_kvs == 1
    assert nights.shown() == nights.there
    assert not base_scans


@pytest.mark.parametrize(
    ("traceless", "is_read"),
    [
        pytest.param(
            lambda nights: nights.store.collect_garbage(b"k2", at(15)), False, id="collected"
        ),
        pytest.param(lambda nights: nights.ingest(2, b"old", [b"m"]), True, id="imported"),
        pytest.param(lambda nights: nights.put(b"k7", 9, b"late"), True, id="late"),
        pytest.param(lambda nights: nights.drop(b"k8", b"l"), False, id="dropped"),
    ],
)
def test_base_is_read_only_if_old_versions_were_added(nights, base_scans, traceless, is_read):
    traceless(nights)
    compacted_night(nights, "two", 20)
    assert nights.shown() == nights.there
    assert bool(base_scans) == is_read


def test_key_with_a_gc_fence_and_a_collected_delete_is_omitted(nights):
    fenced = write_record(b"P", at(1) - 1, b"v") + b"RF" + at(14).to_bytes(8, "big")
    nights.store.write_record(b"k5", at(1), fenced)
    compacted_night(nights, "two", 20)
    assert nights.there.keys() - nights.shown().keys() == {b"k5"}


def test_files_are_deleted_after_a_digest_mismatch(nights):
    with nights.store.batched():
        for number in range(3000):
            nights.put(b"n%04d" % number, 13)
    nights.store.collect_garbage(b"k2", at(15))
    report = compacted_night(nights, "two", 20)
    assert len(list((nights.repository / "two").glob("*.sst"))) == report.files
    assert nights.shown() == nights.there
