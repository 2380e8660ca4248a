"""Test incremental backups of random histories against RocksDB's own view of the store."""

from __future__ import annotations

import json
import random
import shutil
from collections import Counter
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

from bkctl.codec.encryption.cipher import random_cipher
from bkctl.mvcc.scan import changed_sections
from bkctl.mvcc.scan.changed_files import RangeFileReader
from bkctl.mvcc.scan.changed_sections import SectionWriter
from bkctl.mvcc.scan.lost_versions import SectionScan
from bkctl.regions.region_map import RegionMap
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.storage.url import open_storage, parse_storage
from bkctl.ui.terminal import redaction
from examples.tikv_store import TikvStore
from tests.maintain.merge.chains import merged, report_of
from tests.regions.maps import txn_region
from tests.support.backup_schedule import LONG, Nights, at, store_shows
from tests.support.handmade_backups import write_record
from tests.support.inline_execution import inline
from tests.support.soak import rounds

KEYS = [b"k%02d" % number for number in range(40)]


@pytest.fixture
def ways(monkeypatch):
    """Use one digest per few keys; return a counter of the methods by which changes are found."""
    counts: Counter[str] = Counter()
    add, find, find_lost = SectionWriter.add, RangeFileReader.find_additions, SectionScan.find_lost

    def add_each(self, versions, selected=None):
        fours = np.arange(len(versions.keys)) // 4
        for number in range(fours[-1] + 1):
            add(self, versions, (fours == number) & (True if selected is None else selected))

    def find_additions(*given, **options):
        found = find(*given, **options)
        counts["other files" if found is None else "added" if found.changes else "same"] += 1
        return found

    def lost_versions(scan, parts):
        lost = find_lost(scan, parts)
        counts["other digest" if lost is None else "sketch" if lost else "digest"] += 1
        if lost is not None and scan._saved:
            counts["later backups"] += 1
        return lost

    monkeypatch.setattr("bkctl.repository.catalog.cache._MIN_METADATA_BYTES", 0)
    monkeypatch.setattr(changed_sections, "SECTION_KEYS", 8)
    monkeypatch.setattr(SectionWriter, "add", add_each)
    monkeypatch.setattr(RangeFileReader, "find_additions", find_additions)
    monkeypatch.setattr(SectionScan, "find_lost", lost_versions)
    with inline():
        yield counts


def fill(nights: Nights) -> None:
    """Write most keys to the bottom level, with values that make it far larger than later files."""
    rng = random.Random(0)
    for key in KEYS:
        if rng.random() < 0.8:
            nights.put(key, 1, rng.randbytes(250))
    nights.compact(b"a", b"z")


class History:
    """Random events in a store, whose last backup ended at the minute `since`."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.cipher = random_cipher() if seed % 3 == 2 else None
        self.nights = Nights(folder, resolve_locks=True, cipher=self.cipher)
        self.rng = random.Random(seed)
        self.is_gc_held = seed % 4 == 3
        self.since, self.cuts = 10, [b"k20"]
        self.written: list[tuple[bytes, float]] = [(key, 1) for key in KEYS]
        fill(self.nights)

    def back_up(self) -> None:
        bounds = pairwise([b"", *self.cuts, b""])
        regions = RegionMap.build([txn_region(n + 1, *each) for n, each in enumerate(bounds)])
        nights, end = self.nights, self.since + 10
        nights.back_up(
            f"night{end}",
            end,
            load_regions=lambda source: (regions, []),
            gc_safe_point=at(self.since if self.is_gc_held else end),
        )
        assert nights.shown(f"night{end}", self.cipher) == store_shows(nights.store.path, at(end))
        self.since = end

    def add_and_compact(self) -> None:
        """Take two backups after a few writes each, and a third after a full compaction."""
        for _ in range(2):
            for _ in range(3):
                self.rng.choice([self.put, self.put, self.delete, self.early, self.roll_back])()
            self.back_up()
        self.live_a_day()
        self.nights.compact(b"a", b"z")
        self.back_up()

    def live_a_day(self) -> None:
        rare = [self.late, self.collect, self.remove, self.ingest, self.drop, self.compact]
        rare += [self.collect_all, self.collect_all, self.merge, self.damage_cache]
        rare += [self.copy, self.copy, self.revert, self.split, self.roll_back, self.early]
        usual = [self.put, self.put, self.delete, self.early, self.flush, self.nights.restart]
        for _ in range(self.rng.randrange(8)):
            self.rng.choice(rare if self.rng.random() < 0.35 else usual)()

    def _version(self, first: int, last: int) -> tuple[bytes, float]:
        """Return a key and an unused commit time, some minutes after the last backup."""
        minute = self.since + self.rng.randrange(first, last) + len(self.written) / 1000
        self.written.append((self.rng.choice(KEYS), minute))
        return self.written[-1]

    def _value(self) -> bytes:
        return self.rng.choice([b"", LONG]) + b"%d" % len(self.written)

    def _span(self) -> list[bytes]:
        return sorted(self.rng.sample(KEYS, 2))

    def put(self) -> None:
        self.nights.put(*self._version(0, 10), self._value())

    def delete(self) -> None:
        self.nights.delete(*self._version(0, 10))

    def early(self) -> None:
        """Commit after the end of the next backup, before that backup reads the store."""
        self.rng.choice([self.nights.put, self.nights.delete])(*self._version(10, 25))

    def late(self) -> None:
        self.rng.choice([self.nights.put, self.nights.delete])(*self._version(-9, 0))

    def roll_back(self) -> None:
        key, minute = self._version(-2, 10)
        self.nights.store.must_rollback(key, at(minute))

    def collect(self) -> None:
        for key, _ in self.written[-4:]:
            self.nights.store.collect_garbage(key, at(self.since + 10))
        self.rng.choice([self.compact, self.flush])()

    def collect_all(self) -> None:
        for key in KEYS:
            self.nights.store.collect_garbage(key, at(self.since + 10))
        self.nights.compact(b"a", b"z")

    def merge(self) -> None:
        if self.nights.repository.exists() and self.cipher is None:
            merged(self.nights.repository)

    def damage_cache(self) -> None:
        for path in sorted(self.nights.repository.glob(".bkctl-cache/lists/*/*"))[:1]:
            data = bytearray(path.read_bytes())
            data[self.rng.randrange(len(data))] ^= 1
            path.write_bytes(data)

    def remove(self) -> None:
        self.nights.remove(*self.rng.choice(self.written[-50:]))

    def ingest(self) -> None:
        key, minute = self._version(-9, 10)
        self.nights.ingest(minute, b"imported", [key])

    def drop(self) -> None:
        self.nights.drop(*self._span())
        self.rng.choice([self.compact, self.flush])()

    def flush(self) -> None:
        self.nights.store.flush()

    def compact(self) -> None:
        self.nights.compact(*self._span())

    def split(self) -> None:
        self.cuts = sorted(self.rng.sample(KEYS, self.rng.randrange(3)))

    def copy(self) -> None:
        self._replace(self.nights.folder / "copy", self.nights.store.path)

    def revert(self) -> None:
        """Replace the store with its older copy, so that file and sequence numbers are reused."""
        if (copy := self.nights.folder / "copy").exists():
            self._replace(self.nights.store.path, copy)

    def _replace(self, target: Path, source: Path) -> None:
        self.nights.store.close()
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(source, target)
        self.nights.store = TikvStore(self.nights.store.path)


@pytest.mark.thorough
def test_chain_equals_the_store_after_any_history(tmp_path, ways):
    for seed in range(rounds(4, soak=100)):
        history = History(tmp_path / str(seed), seed)
        for night in range(6):
            history.live_a_day()
            history.back_up()
            if night == seed % 6:
                history.add_and_compact()
        history.nights.store.close()
        shutil.rmtree(history.nights.folder)
    by_digest = {"digest", "sketch", "later backups", "other digest"}
    assert ways.keys() == {"same", "added", "other files"} | by_digest


@pytest.fixture
def nights(tmp_path, ways):
    """A full backup of large files, and of one put in a small file of its own."""
    made = Nights(tmp_path, resolve_locks=True)
    fill(made)
    made.put(b"k05", 9, b"recent")
    made.store.flush()
    made.back_up("one", 10)
    yield made
    made.store.close()


def test_additions_are_found_in_the_small_files_for_several_nights(nights, ways):
    for end in (20, 30):
        nights.put(b"k06", end - 5, LONG + b"%d" % end)
        nights.delete(b"k%d" % (end - 10), end - 5)
        nights.restart()
        assert nights.back_up(f"night{end}", end).total_kvs == 2
        assert nights.shown() == nights.there
    assert ways.keys() == {"same", "added"}


@pytest.mark.thorough
@pytest.mark.parametrize("lost", [None, 15, 25, 26])
def test_digest_is_usable_after_additions_and_a_compaction(nights, ways, lost):
    nights.put(b"k05", 15)
    nights.back_up("two", 20)
    nights.put(b"k05", 25)
    nights.delete(b"k06", 26)
    nights.back_up("three", 30)
    if lost:
        nights.remove(b"k06" if lost == 26 else b"k05", lost)
    nights.compact(b"a", b"z")
    nights.back_up("four", 40)
    # Without its later version, a key is older in the store than in the chain.
    assert (ways["later backups"], ways["other digest"]) == ((0, 1) if lost == 26 else (1, 0))
    assert nights.shown() == nights.there


@pytest.mark.parametrize("committed", [5, 15])
def test_gc_fence_that_takes_effect_between_backups_deletes_the_key(tmp_path, ways, committed):
    nights = Nights(tmp_path)
    fill(nights)
    if committed > 10:
        nights.back_up("one", 10)
    fenced = write_record(b"P", at(committed) - 1, b"v") + b"RF" + at(25).to_bytes(8, "big")
    nights.store.write_record(b"k051", at(committed), fenced)
    nights.store.flush()
    for end in (20, 30):
        nights.back_up(f"night{end}", end)
        assert (b"k051" in nights.shown()) == (end < 25)
    nights.store.close()


def has_keys(document: object) -> bool:
    """Return whether a JSON document contains any key of KEYS in hexadecimal."""
    text = json.dumps(document).lower()
    return any((key + b"\0").hex() in text or f'"{key.hex()}"' in text for key in KEYS)


def test_redacted_report_has_no_keys(nights, monkeypatch):
    document = nights.back_up("two", 20).to_json_dict()
    assert has_keys(document)
    monkeypatch.setattr(redaction._Current, "is_on", True)
    assert not has_keys(redaction.document(document))
    assert redaction.document(document)["backupmeta_sha256"] == document["backupmeta_sha256"]


def test_encrypted_backup_adds_no_keys_to_its_report(nights):
    options = {"incremental": False, "cipher": random_cipher(), "jobs": 2, "piece_size": 1}
    for name, start_ts in (("two", at(10)), ("full", 0)):
        assert not has_keys(nights.back_up(name, 20, start_ts=start_ts, **options).to_json_dict())


def test_loaded_chain_keeps_only_the_contents_that_were_asked_for(nights):
    nights.back_up("two", 20)
    with open_storage(parse_storage(str(nights.repository))) as storage:
        for wanted in (False, True):
            chain = load_chain(storage, ["one", "two"], with_contents=wanted)
            assert [bool(each.report.contents) for each in chain.backups] == [False, wanted]


def test_key_with_a_gc_fence_on_a_new_version_is_deleted(nights):
    fenced = write_record(b"P", at(12) - 1, b"v") + b"RF" + at(14).to_bytes(8, "big")
    nights.store.write_record(b"k05", at(12), fenced)
    nights.back_up("two", 20)
    assert nights.there.keys() - nights.shown().keys() == {b"k05"}


def test_commit_that_is_stored_as_a_lock_is_found_beside_unchanged_files(nights):
    store, start_ts = nights.store, at(15) - 1
    store.must_prewrite_put(b"k01", b"primary", b"k01", start_ts)
    store.must_prewrite_put(b"k38", b"secondary", b"k01", start_ts)
    store.must_commit(b"k01", start_ts, at(15))
    nights.back_up("two", 20)
    assert nights.shown() == nights.there | {b"k38": b"secondary"}
    # The files were not recorded, because they do not show what the chain shows.
    del store._families["lock"][next(iter(store._families["lock"].keys()))]
    nights.back_up("three", 30)
    assert nights.shown() == nights.there


def test_more_changes_than_can_be_held_are_read_again_from_the_store(nights, ways, monkeypatch):
    for module in ("changed_files", "lost_versions"):
        monkeypatch.setattr(f"bkctl.mvcc.scan.{module}.MAX_HELD_BYTES", 10)
    nights.put(b"k06", 15, LONG)
    nights.delete(b"k05", 15)
    nights.back_up("two", 20)
    assert ways.keys() == {"same"}  # The files prove the changes, so no digest has to.
    assert nights.shown() == nights.there


def test_version_that_vanished_from_the_small_files_is_deleted(nights):
    shutil.copytree(nights.store.path, copy := nights.folder / "copy")
    nights.put(b"k051", 15)
    nights.back_up("two", 20)
    nights.store.close()
    nights.store = TikvStore(copy)
    nights.back_up("three", 30)
    assert nights.shown("three") == nights.there


def test_version_after_the_base_is_found_although_no_file_changed(nights):
    nights.put(b"k06", 25)
    nights.store.flush()
    assert [nights.back_up(f"night{end}", end).total_kvs for end in (20, 30)] == [0, 1]


def test_other_file_with_the_same_number_is_read(tmp_path, ways):
    files = []
    for end, key in ((10, b"a"), (20, b"b")):
        nights = Nights(tmp_path / str(end))
        nights.repository = tmp_path / "repo"
        nights.put(key, 1)
        nights.compact(b"a", b"z")
        files.append([file["name"] for file in nights.store._db.live_files()])
        nights.back_up(f"night{end}", end)
        assert nights.shown() == {key: b"v"}
        nights.store.close()
    assert files[0] == files[1]
    assert ways["other files"] == 1


def test_backup_after_a_merge_still_reads_only_the_small_files(nights, ways):
    nights.put(b"k06", 15)
    nights.back_up("two", 20)
    name = report_of(merged(nights.repository)).name
    nights.put(b"k06", 25)
    nights.remove(b"k06", 15)
    assert nights.back_up("three", 30).base == name
    assert ways.keys() == {"same", "added"}
    assert nights.shown() == nights.there


def test_read_all_ignores_the_recorded_files(nights, ways):
    nights.put(b"k06", 15)
    assert nights.back_up("two", 20, read_all=True).total_kvs == 1
    assert ways.keys() == {"digest"}
