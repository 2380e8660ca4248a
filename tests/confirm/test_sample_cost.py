"""What a sample downloads is bounded, however long the chain is."""

import random

import pytest

from bkctl.confirm import chain
from bkctl.confirm.sample import Sample
from bkctl.storage.cloud.reader import Budget, CloudReader
from bkctl.storage.local import LocalStorage
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.soak import IS_SOAK
from tests.support.source.running_stores import write_raft_logs

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]


@pytest.fixture
def requests(monkeypatch):
    """Return the sizes of the requests that a bucket would get from the samples."""
    sizes, plain_open, plain_compare = [], LocalStorage.open, Sample.compare

    def opened(storage, name, length=0, size=0):
        with plain_open(storage, name) as file:
            data = file.read_at(0, file.size)
        sizes.append(len(tail := data[max(0, len(data) - length) :]))
        return CloudReader(
            lambda at, n: sizes.append(n) or data[at : at + n], len(data), None, tail, Budget()
        )

    def compare(*arguments, **options):
        with monkeypatch.context() as patch:
            patch.setattr(LocalStorage, "open", opened)
            patch.setattr(LocalStorage, "open_end", opened)
            plain_compare(*arguments, **options)

    monkeypatch.setattr(Sample, "compare", compare)
    return sizes


@pytest.mark.parametrize(("length", "regions"), [(7, 200 if IS_SOAK else 20), (168, 20)])
def test_the_requests_of_a_long_chain(tmp_path, monkeypatch, requests, length, regions):
    def repeated(storage, backups, kept, plain=chain.ChainFiles):
        """Apply the same incremental backup again and again, which gives the same data."""
        return plain(storage, [backups[0], *[backups[1]] * (length - 2)], kept)

    monkeypatch.setattr("bkctl.confirm.cluster._CORE_SHARE", 0)  # No request waits.
    monkeypatch.setattr(chain, "ChainFiles", repeated)
    keys, rng = [b"row%06d" % n for n in range(10 * regions)], random.Random(1)
    with Cluster(tmp_path, stores=1, bounds=keys[10::10], has_raft=True) as cluster:
        source = "--db", cluster.store_path(1), "--pd", cluster.pd_address, "--jobs", 1
        monkeypatch.setattr("bkctl.store.snapshot.snapshot.is_open", lambda path: True)
        source += "--priority", "normal"
        for number in range(3):
            for key in keys[number % 10 :: 10] if number else keys:
                cluster.commit(
                    key, cluster.now(), cluster.now(), rng.randbytes(300 if number else 9000)
                )
            write_raft_logs(cluster)
            skips = ("--confirm", "none") * (number < 2)
            done = bkctl(
                "backup", *source, "--storage", tmp_path / "repo", "--incremental", "--json", *skips
            )
    found = done.document["confirmation"]
    print(len(requests), "requests,", sum(requests), "bytes,", found["sampled_pairs"], "pairs")
    assert (done.code, found["sample_failure"], bool(found["sampled_pairs"])) == (0, "", True)
    assert len(requests) <= 5000
    assert sum(requests) <= 300e6
