"""Test what a night reads from the repository, and that the cache never changes a result."""

import json
import os
import random
import shutil
import zlib
from collections import Counter
from itertools import pairwise

import pytest

from bkctl.backup.publish import cost as causes
from bkctl.codec.encryption.cipher import random_cipher
from bkctl.commands.backup import cost
from bkctl.mvcc.scan import changed_files
from bkctl.mvcc.scan.changed_scan import ChainRead
from bkctl.repository.catalog import cache
from bkctl.repository.read import file_index
from bkctl.source.scan.retry.new_snapshots import Rescan
from bkctl.storage.base import UnavailableError
from bkctl.storage.local import LocalStorage
from tests.support.backup_schedule import Nights, at
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.records import Lock

pytestmark = pytest.mark.usefixtures("one_process")
KEYS = [b"k%03d" % number for number in range(120)]
HOT = KEYS[::40]


class Site(Nights):
    """Three Regions in the last level, with a hot key in each."""

    def __init__(self, folder):
        super().__init__(folder)
        self.cache, self.day, self.arguments = self.repository / ".bkctl-cache", 0, []
        bounds = pairwise([b"", *HOT[1:], b""])
        self.store.set_regions([(n + 2, *keys, 1) for n, keys in enumerate(bounds)])
        dice = random.Random(0)
        for key in KEYS:
            self.put(key, 1, dice.randbytes(250))
        self.compact(b"a", b"z")

    def night(self, *, gc_lag=0, rewrites=False):
        """Update the hot keys, run GC up to `gc_lag` nights ago, and take a backup."""
        self.day += 1
        end, safe_point = 10 * self.day, 10 * (self.day - gc_lag)
        for key in HOT:
            self.put(key, end - 5, b"%d" % end)
            if safe_point > 15:
                self.remove(key, safe_point - 15)
        if rewrites:
            self.compact(b"a", b"z")
        times = "--end-ts", at(end), "--gc-safe-point", at(safe_point), "--name", f"day{self.day}"
        source = "--db", self.store.path, "--region-map", "store", "--jobs", 1, *self.arguments
        return self.run("backup", *source, *times, "--incremental")

    def run(self, *words, code=0):
        done = bkctl(*words, "--storage", self.repository, "--json")
        assert done.code == code, done.stderr
        return json.loads(done.stdout)

    def cached(self, pattern="*"):
        return [each for each in self.cache.rglob(pattern) if each.is_file()]


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(changed_files, "_MIN_DESCRIBED_BYTES", 0)
    monkeypatch.setattr(cache, "_MIN_METADATA_BYTES", 0)
    monkeypatch.setattr(file_index, "_BLOCK_FILES", 2)
    made = Site(tmp_path)
    yield made
    made.store.close()


@pytest.fixture
def reads(monkeypatch):
    """Count the bytes that are read from each object of a local repository, in this process."""
    counts, open_object = Counter(), LocalStorage.open

    def counted_open(self, name):
        reader = open_object(self, name)
        read_at = reader.read_at

        def counted_read(offset, length):
            data = read_at(offset, length)
            counts[name] += len(data)
            return data

        reader.read_at = counted_read
        return reader

    monkeypatch.setattr(LocalStorage, "open", counted_open)
    return counts


def data_bytes(reads):
    return sum(size for name, size in reads.items() if name.endswith(".sst"))


def test_gc_of_hot_keys_downloads_no_data_and_leaves_only_the_newest_lists(site, reads):
    for _ in range(4):
        report = site.night()
    assert (data_bytes(reads), report["total_kvs"]) == (0, len(HOT))
    assert len(site.cached("lists/*/*")) == len(HOT)
    assert site.shown() == site.there


def test_held_gc_downloads_no_data_although_the_large_files_are_rewritten(site, reads):
    for rewrites in (False, False, True, False, False, True):
        site.night(gc_lag=1, rewrites=rewrites)
    assert data_bytes(reads) == 0
    assert site.shown() == site.there


def test_retry_after_a_lock_keeps_the_digest_of_a_split_region(tmp_path, reads, monkeypatch):
    retried, attempt = [], Rescan._attempt
    monkeypatch.setattr(Rescan, "_attempt", lambda *e: retried.append(len(e[1])) or attempt(*e))
    with Cluster(tmp_path, stores=1, bounds=[b"g"]) as cluster:
        command = ["backup", "--db", cluster.store_path(1), "--pd", cluster.pd_address, "--jobs", 1]
        command += ["--storage", tmp_path / "to", "--incremental", "--gc-ttl", "25h"]
        for key in (b"a", b"k"):
            cluster.commit(key, cluster.now(), cluster.now(), b"old")
        full = bkctl(*command, "--region-map", "none")
        assert full.code == 0, full.stderr
        start_ts = cluster.now()
        cluster.lock(b"k", Lock("P", b"k", start_ts, 600_000, b"v", min_commit_ts=start_ts + 1))
        done = bkctl(*command)
    assert done.code == 0, done.stderr
    assert "builds on" in done.stdout
    assert (retried, data_bytes(reads)) == ([2], 0)


def test_download_of_the_chain_is_counted_and_explained(site, reads):
    full = site.night()
    reads.clear()
    report = site.night(rewrites=True)
    assert data_bytes(reads) == full["size"]
    assert report["repository_bytes_read"] == pytest.approx(reads.total(), abs=4096)
    assert "as for small tables" in report["cost_notes"][0]


def test_archived_chain_is_named_as_the_cause_of_a_large_backup(site, monkeypatch):
    site.night()

    def archived(self, name, *rest):
        raise UnavailableError(f"{name} is archived")

    with monkeypatch.context() as patch:
        patch.setattr("bkctl.repository.read.chain_records._StoredFiles._open_stored", archived)
        report = site.night(rewrites=True)
    assert "saved key ranges in full" in report["cost_notes"][-1]
    assert "is archived" in report["cost_notes"][-1]
    assert site.shown() == site.there


def test_old_metadata_is_not_read_even_if_the_chain_is(site, reads):
    for _ in range(3):
        site.night()
    reads.clear()
    site.night(rewrites=True)
    for command in (["list"], ["status"], ["prune", "--keep-last", 1]):
        site.run(*command)
    assert data_bytes(reads)
    for name in ("day1/backupmeta", "day1/report.json", "day2/backupmeta", "day2/report.json"):
        assert 0 < reads[name] <= 5 * cache._TAIL_BYTES
    assert site.shown() == site.there


@pytest.mark.thorough
@pytest.mark.parametrize("fault", ["lost", "truncated", "flipped", "swapped", "files", "blocked"])
def test_damaged_cache_only_costs_time(site, fault):
    for _ in range(3):
        site.night()
    listed = site.run("list")
    contents = {
        path: path.read_bytes() for path in site.cached("files" if fault == "files" else "*")
    }
    for path, data in contents.items():
        alike = (e for other, e in contents.items() if len(other.name) == len(path.name))
        other = next(each for each in alike if each != data)
        flipped = data[:-6] + bytes([data[-6] ^ 1]) + data[-5:]
        path.write_bytes({"truncated": data[:9], "flipped": flipped}.get(fault, other))
    if fault in ("lost", "blocked"):
        shutil.rmtree(site.cache)
    if fault == "blocked":
        site.cache.touch()
    assert site.run("list") == listed
    site.remove(KEYS[1], 1)
    report = site.night()
    assert (report["base"], report["total_kvs"]) == ("day3", len(HOT) + 1)
    assert fault == "files" or report["cost_notes"]
    assert site.shown() == site.there
    site.run("verify", "--all")


@pytest.mark.parametrize("name", ["backupmeta", "report.json"])
def test_rewritten_metadata_is_not_hidden_by_the_cache(site, name):
    for _ in range(3):
        site.night()
    path = site.repository / "day1" / name
    path.write_bytes(b"\0" + path.read_bytes()[1:])
    assert site.night()["base"] == ""


def test_bit_rot_in_old_metadata_is_found_by_verify(site):
    for _ in range(3):
        site.night()
    path = site.repository / "day1/backupmeta"
    before = path.stat()
    path.write_bytes(b"\0" + path.read_bytes()[1:])
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    site.run("verify", "--level", "size", code=5)
    site.run("status", code=5)
    assert site.night()["base"] == ""


def test_lists_of_an_encrypted_backup_are_encrypted(site, reads):
    cipher, key_file = random_cipher(), site.folder / "key"
    key_file.touch(0o600)
    key_file.write_text(cipher.key.hex())
    site.arguments = ["--crypter.method", cipher.method, "--crypter.key-file", key_file]
    for _ in range(3):
        site.night()
    assert data_bytes(reads) == 0
    lists = site.cached("lists/*/*")
    assert len(lists) == len(HOT)
    for each in lists:
        sealed_as = b"key list " + bytes.fromhex(each.name)
        data = each.read_bytes()  # The first list ends where it can be unsealed.
        (first,) = filter(None, (cipher.unseal(data[:n], sealed_as) for n in range(len(data) + 1)))
        assert zlib.decompress(first)
    assert site.shown(cipher=cipher) == site.there


def test_deleting_the_backups_empties_the_cache(site):
    site.night()
    site.night()
    site.run("delete", "day2")
    assert site.cached("lists/*/*")
    assert not site.cached("day2/*")
    site.run("delete", "day1")
    assert not site.cache.exists()


def test_copy_with_nothing_to_do_reads_only_the_end_of_backupmeta(site, reads):
    site.night()
    for _ in range(2):
        reads.clear()
        assert bkctl("copy", site.repository, site.folder / "copy").code == 0
    assert 0 < reads["day1/backupmeta"] < (site.repository / "day1/backupmeta").stat().st_size


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("cause", "is_blocked"), [*((each, False) for each in ChainRead), (ChainRead.NO_LIST, True)]
)
def test_a_download_is_a_warning_only_if_the_cache_is_blocked(site, monkeypatch, cause, is_blocked):
    site.night()
    if is_blocked:
        shutil.rmtree(site.cache)
        site.cache.touch()
    warnings = []
    monkeypatch.setattr(causes, "Counter", lambda reads: Counter([cause]))
    monkeypatch.setattr(cost, "_WARNED_BYTES", 1)
    monkeypatch.setattr(cost.log, "warning", lambda event, message: warnings.append(message))
    (note,) = site.night(rewrites=True)["cost_notes"]
    assert warnings == [note] * is_blocked
    assert is_blocked or not site.cached("lists/*/00")
