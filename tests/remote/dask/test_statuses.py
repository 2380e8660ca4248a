"""The statuses of remote stores arrive unchanged, and share what a Region's replicas agree on."""

from msgspec.structs import replace

from bkctl.raft.raft_apply.replica_status import Completeness, ReplicaStatus
from bkctl.remote.dask.statuses import StatusPool, pack_statuses


def status(n, applied):
    region = n, "normal", "voter", 1, 1, b"key%d" % n, b"key%d" % (n + 1), (1, 2), ()
    return ReplicaStatus(*region, *[applied] * 4, 1, 1, 0, 0, Completeness.COMPLETE, "")


def test_equal_statuses_and_keys_are_kept_once():
    pool, first = StatusPool(), tuple(status(n, 5) for n in range(2500))
    second = (replace(first[0], end_key=b"split"), *(status(n, 5 + n % 2) for n in range(1, 2500)))
    one, two = (pool.unpack(pack_statuses(each)) for each in (first, second))
    again = pool.unpack(pack_statuses(second), two)
    assert (one, two, again) == (first, second, second)
    assert (two[2] is one[2], two[1].start_key is one[1].start_key) == (True, True)
    assert list(map(id, again)) == list(map(id, two))
