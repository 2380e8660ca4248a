"""A second reader gets the same bytes, and downloads only those that were not kept."""

import random

import pytest

from bkctl.storage.kept import KeepingStorage
from bkctl.storage.local import LocalStorage
from bkctl.storage.metrics import Metrics, MetricsStorage

DATA = random.Random(1).randbytes(1000)


@pytest.fixture
def counted(tmp_path):
    (local := LocalStorage(tmp_path)).write("a", DATA)
    return MetricsStorage(local, metrics := Metrics()), metrics


@pytest.mark.parametrize(("most", "downloaded"), [(2000, 0), (500, 500), (0, 1000)])
def test_kept_bytes_are_not_downloaded_again(counted, most, downloaded):
    storage, metrics = counted
    keeping = KeepingStorage(storage, most)
    with keeping.open("a") as first:
        for offset in range(0, 1000, 100):
            first.read_at(offset, 100)
    metrics.take()
    with keeping.take().open_end("a", 10) as second:
        second.expect(0, 1000)
        assert second.read_at(0, 2000) == DATA
    counts = metrics.take()
    assert (sum(e.bytes_received for e in counts), bool(counts)) == (downloaded, downloaded > 0)


def test_overlapping_reads_with_gaps_give_the_object_s_bytes(counted):
    keeping, rng = KeepingStorage(counted[0], 900), random.Random(2)
    for _ in range(20):
        reads = [(rng.randrange(1100), rng.randrange(200)) for _ in range(40)]
        with keeping.open("a") as first:
            for each in reads[:10]:
                first.read_at(*each)
        with keeping.take().open("a") as second:
            assert all(second.read_at(at, n) == DATA[at : at + n] for at, n in reads)
