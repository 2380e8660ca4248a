"""Test how key ranges are divided into batches for the workers."""

from types import SimpleNamespace

from bkctl.regions.plan import BackupRange
from bkctl.source.dispatch.dispatcher import RangeQueue
from tests.regions.maps import txn_region


def test_large_ranges_get_their_own_batches_although_many_small_ones_follow():
    sizes = [30 << 20] * 4 + [0] * 100
    ranges = [BackupRange(txn_region(n + 1, b"", b""), b"", b"", False) for n in range(len(sizes))]
    executor = SimpleNamespace(room_in=lambda view: True, jobs_in=lambda view: 2)
    shares = RangeQueue(ranges, executor, lambda each: sizes[each.region.id - 1])
    batches = list(iter(lambda: shares.take(8), []))
    assert [len(batch) for batch in batches[:5]] == [1, 1, 1, 1, 25]
    assert [each for batch in batches for each in batch] == ranges
