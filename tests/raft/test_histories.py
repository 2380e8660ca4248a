"""Tests the rules that tell the disks of two histories apart, one shape at a time."""

from pathlib import Path

import pytest

from bkctl.raft.histories import Disk, Histories, RivalHistoriesError
from bkctl.store.datadir.store_ident import StoreIdent
from tests.support.raft.choices import replica_status


def region(number, epoch, voters, *, learners=(), keys=(b"", b""), index=20, peers=None, **facts):
    """Return a replica with an applied log. By default, a peer's ID follows from its store's."""
    ids = {store: number + store for store in (*voters, *learners)} | (peers or {})
    return replica_status(
        (6, facts.pop("last", index)),
        region_id=number,
        version=epoch[0],
        conf_ver=epoch[1],
        voters=voters,
        peer_ids=tuple(ids.items()),
        start_key=keys[0],
        end_key=keys[1],
        applied_to=index,
        **facts,
    )


def old_stores(stores, running=()):
    """Return the IDs of the old stores; the keys of `stores` are tuples of store IDs."""
    by_id = {}
    for ids, statuses in stores.items():
        for store_id in ids:
            by_id.setdefault(store_id, []).extend(statuses)
    disks = [Disk(Path(f"tikv{n}"), StoreIdent(7, n), n in running) for n in by_id]
    histories = Histories(disks, list(by_id.values()))
    if not histories.old:
        histories.refuse_rivals()
    return {each.disk.ident.store_id for each in histories.old}


LEFT, RIGHT = (b"", b"m"), (b"m", b"")
BEFORE = region(10, (5, 5), (1, 2, 3))
FORCED = region(10, (5, 9), (1,), learners=(2, 3), index=30)
SPLIT = [region(40, (6, 5), (1, 2, 3), keys=LEFT), region(10, (6, 5), (1, 2, 3), keys=RIGHT)]
REPLACED = region(10, (5, 15), (1, 4, 5), peers={4: 904, 5: 905}, index=40)
MOVED = region(10, (5, 11), (2, 3, 4), peers={4: 54}, index=25)

RECOVERIES = {
    "the failed voters are demoted": ({(1,): [FORCED], (2, 3): [BEFORE]}, {2, 3}),
    "one old disk of two": ({(1,): [FORCED], (2,): [BEFORE]}, {2}),
    "the survivor missed a split": ({(1,): [FORCED], (3,): SPLIT}, {3}),
    "the survivor missed its own removal": ({(1,): [FORCED], (2, 3, 4): [MOVED]}, {2, 3, 4}),
    "the failed peers are replaced": ({(1, 4, 5): [REPLACED], (2, 3): [BEFORE]}, {2, 3}),
    "only the new stores' disks are left": ({(4, 5): [REPLACED], (2, 3): SPLIT}, {2, 3}),
    "tikv-ctl has kept the epoch": ({(1,): [region(10, (5, 5), (1,))], (2,): [BEFORE]}, {2}),
    "the old disk has the longer log": (
        {(1, 4, 5): [REPLACED], (2,): [region(10, (5, 5), (1, 2, 3), index=90)]},
        {2},
    ),
    "the range was re-created": (
        {(1,): [region(900, (1, 5), (1, 4, 5))], (2, 3): [region(10, (7, 11), (2, 3, 6))]},
        {2, 3},
    ),
    "a second recovery": (
        {
            (2, 3): [BEFORE],
            (1, 5): [REPLACED],
            (4,): [region(10, (5, 19), (4,), learners=(1, 5), peers={4: 904, 5: 905}, index=50)],
        },
        {1, 2, 3, 5},
    ),
}


@pytest.mark.parametrize("shape", RECOVERIES)
def test_finds_the_stores_that_a_recovery_has_removed(shape):
    stores, old = RECOVERIES[shape]
    assert old_stores(stores) == old
    assert old_stores(dict(reversed(stores.items()))) == old


def test_an_old_disk_is_old_in_the_regions_without_a_survivor_too():
    def at(status, keys):
        return region(*status, keys=keys)

    stores = {
        (1,): [region(10, (5, 9), (1,), learners=(2, 3), keys=LEFT, index=30)],
        (2, 3): [at((10, (5, 5), (1, 2, 3)), LEFT), at((20, (5, 5), (2, 3, 4)), RIGHT)],
    }
    assert old_stores(stores) == {2, 3}


ELSEWHERE = [
    region(100 + 10 * n, (5, 5), (1, 2, 4), keys=(bytes([n]), bytes([n + 1]))) for n in (1, 2)
]
SCATTERED = region(10, (5, 17), (4, 5, 6), peers={4: 904, 5: 905, 6: 906}, index=40, keys=RIGHT)
UNSCATTERED = region(10, (5, 5), (1, 2, 3), keys=RIGHT)

HEALTHY = {
    "old disks alone": {(2, 3): SPLIT},
    "a follower missed a split": {(1,): [BEFORE], (2, 3): SPLIT},
    "copies from before and after a split": {(1, 2): [BEFORE], (3,): SPLIT},
    "a store died and was replaced": {
        (3,): [BEFORE],
        (1, 2, 4): [region(10, (5, 9), (1, 2, 4), peers={4: 904}, index=40)],
    },
    "two stores were scaled in, and one lags": {(2,): [BEFORE], (1, 4, 5): [REPLACED]},
    "two voters are being moved": {
        (2,): [BEFORE],
        (1, 4, 5): [
            region(10, (5, 11), (1, 4, 5), learners=(2, 3), peers={4: 904, 5: 905}, index=40)
        ],
    },
    "the first store has yet to apply a promotion": {
        (1,): [region(10, (5, 3), (1,), learners=(2, 3), index=9, last=20)],
        (2, 3): [BEFORE],
    },
    "the quorum has the change in its logs": {
        (2, 3): [region(10, (5, 5), (1, 2, 3), last=40)],
        (1, 4, 5): [REPLACED],
    },
    "copies from before and after a scatter": {
        (1, 2): [UNSCATTERED],
        (4, 5): [SCATTERED],
        (1, 2, 4): ELSEWHERE,
    },
}


@pytest.mark.parametrize("shape", HEALTHY)
def test_one_history_has_no_old_disks(shape):
    assert not old_stores(HEALTHY[shape])


def test_running_stores_can_change_between_their_snapshots():
    stores = {(1, 2): [UNSCATTERED], (4, 5): [SCATTERED]}
    assert not old_stores(stores, running=(1, 2, 4, 5))
    assert old_stores(stores, running=(4, 5)) == {1, 2}


def test_a_proved_replica_beats_a_higher_epoch_and_a_higher_id():
    proved = region(10, (1, 1), (1, 2, 3), is_proved=True, last_term=0)
    stores = {(1,): [proved], (4, 5): [region(200, (7, 11), (4, 5, 6))]}
    assert old_stores(stores, running=(1,)) == {4, 5}


def test_refuses_if_either_history_may_be_current():
    # Store 1 has missed its removal, and tikv-ctl has then made it the only voter.
    with pytest.raises(RivalHistoriesError, match="Region 10 do not show which") as refusal:
        old_stores({(1,): [region(10, (5, 5), (1,))], (2, 3): [MOVED], (7,): []})
    names = {tuple(map(str, group)) for group in refusal.value.paths}
    assert names == {("tikv1", "tikv7"), ("tikv2", "tikv3", "tikv7")}
