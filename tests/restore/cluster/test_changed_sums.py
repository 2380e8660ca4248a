"""`restore --verify` derives a chain's totals from backupmeta, and still notices bugs."""

import pytest
from msgspec.structs import replace

from bkctl.clients.checksum import Sums
from bkctl.keys import NO_KEYS
from bkctl.restore import plan
from bkctl.restore.cluster import changed_sums, load, verify
from bkctl.restore.cluster.changed_sums import ChangedSums
from bkctl.restore.cluster.ingest import Loader
from bkctl.restore.cluster.verify import ExpectedSource
from tests.restore.into_cluster import Archive, restore
from tests.support.fake_cluster.cluster import Cluster
from tests.support.restore.bugs import plant
from tests.support.restore.chains import (
    chain,
    write_nights,
)
from tests.support.take_backup import backup

__all__ = ["chain"]


pytestmark = pytest.mark.usefixtures("at_once")


@pytest.fixture
def run(chain, tmp_path, monkeypatch):
    """Return a function that restores, and returns the exit code and whether it read the chain."""
    summed = []
    plant(monkeypatch, verify, "sums_of", lambda sums: summed.append(sums) or sums)

    def run(*options, chain=chain):
        with Cluster(tmp_path, stores=1) as cluster:
            done = restore(chain, cluster, tmp_path, "--verify", *options)
            assert options or (cluster.contents() == chain.contents[1]) == (done.code == 0)
        return done.code, any(each.kvs for each in summed)

    return run


def test_the_totals_of_every_kind_of_change_are_derived(run):
    assert run() == (0, False)


@pytest.mark.thorough
@pytest.mark.parametrize("size", [300, 3000])
def test_a_file_is_divided_only_if_later_files_outweigh_it(run, tmp_path, monkeypatch, size):
    """One night divides the file into many ranges, and the next has a larger file for the last."""
    keys = [b"key%03d" % number for number in range(300)]
    nights = (keys, 300), (keys[::20], 300), (keys[-19:], size * 2)
    pairs, ends = write_nights(tmp_path, [[(key, n) for key in own] for own, n in nights])
    paths = tmp_path / "store", tmp_path / "backups"
    backup(*paths, end_ts=ends[0], name="full")
    backup(*paths, start_ts=ends[0], end_ts=ends[1], name="first", sst_max_size=300)
    backup(*paths, start_ts=ends[1], end_ts=ends[2], name="second", sst_max_size=6000)
    counts = []
    plant(monkeypatch, ExpectedSource, "read", lambda read: counts.append(read.sums.kvs) or read)
    assert run(chain=Archive(paths[1], ({}, pairs))) == (0, size == 3000)
    assert (max(counts) == len(keys)) == (size == 300)


def test_the_chain_is_read_for_a_part_of_a_file(run):
    assert run("--start-key", b"key100".hex()) == (0, True)


def test_the_chain_is_read_if_too_many_keys_have_changed(run, monkeypatch):
    monkeypatch.setattr(changed_sums, "_MOST_CHANGED_BYTES", 100)
    assert run() == (0, True)


def test_wrong_derived_totals_are_not_reported_as_a_difference(run, monkeypatch):
    plant(monkeypatch, ChangedSums, "sums", lambda sums: sums + Sums(1, 1, 1))
    assert run() == (0, True)


@pytest.mark.thorough
@pytest.mark.parametrize("lost", ["full", "first", "second"])
def test_a_backup_that_is_validated_but_not_ingested_is_noticed(run, monkeypatch, lost):
    load_all = Loader.load_all

    def losing(self, files, names):
        if not names.startswith(lost):
            load_all(self, files, names)

    monkeypatch.setattr(Loader, "load_all", losing)
    assert run() == (5, True)


def test_lost_changes_are_noticed_although_the_loader_shows_no_records(run, monkeypatch):
    plant(monkeypatch, plan, "keys_to_take", lambda keys: (keys[0], NO_KEYS, NO_KEYS))
    monkeypatch.setattr(ChangedSums, "see", lambda *given: None)
    assert run() == (5, True)


def test_records_that_are_lost_before_the_validation_are_noticed(run, monkeypatch):
    fetch = load.FileFetcher.fetch

    def cutting(self, planned):
        window = (b"z", b"zkey300") if planned.backup == "full" else None
        return fetch(self, replace(planned, window=window))

    monkeypatch.setattr(load.FileFetcher, "fetch", cutting)
    assert run() == (5, True)
