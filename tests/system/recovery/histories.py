"""Plays a seed's cluster history: an unsafe recovery, or healthy scale-ins that resemble one."""

from __future__ import annotations

import copy
import random
from dataclasses import dataclass, replace

from tests.cluster.machine import TRUTH, Store
from tests.cluster.recovery import RecoverableCluster, UnfinishedError
from tests.cluster.simulator import Cluster
from tests.cluster.writes import KEYS

KINDS = ("healthy", "online", "offline", "online")
"""The kind of a seed's history, by its remainder."""
_MOST_ATTEMPTS = 50


@dataclass(frozen=True, slots=True)
class History:
    """A cluster at its end. `before` has the truth at the failure, if there was a recovery."""

    kind: str
    cluster: RecoverableCluster
    before: Cluster | None
    steps: list[str]


def play(seed: int) -> History:
    """Return a seed's history. A recovery that is not needed or does not finish is drawn again."""
    kind, rng = KINDS[seed % len(KINDS)], random.Random(seed)
    for _ in range(_MOST_ATTEMPTS):
        cluster = RecoverableCluster(rng.getrandbits(32), rng.choice((3, 3, 4, 5, 5, 6, 7)))
        steps = [f"{len(cluster.stores)} stores"]
        _grow(cluster)
        if kind == "healthy":
            _scale_in(cluster, steps)
            return History(kind, cluster, None, steps)
        before = _fail(cluster, steps)
        try:
            if kind == "online":
                cluster.recover_online()
            else:
                cluster.recover_offline(all_regions=rng.random() < 0.6)
        except UnfinishedError:
            continue
        if cluster.diverged:
            steps.append(f"{kind} recovery creates {[each.id for each in cluster.created]}")
            _go_on(cluster, steps)
            _end(cluster, steps)
            return History(kind, cluster, before, steps)
    raise AssertionError(f"no recovery of seed {seed} has finished")


def _grow(cluster: RecoverableCluster) -> None:
    """Split the first Region, and spread the parts over the stores."""
    rng = cluster.rng
    cluster.settle()
    cluster.write_keys(1)
    for key in rng.sample(KEYS[4::4], rng.randint(0, 4)):
        cluster.split_at(key)
    for region in cluster.regions:
        cluster.place(region.id, set(rng.sample(sorted(cluster.stores), 3)))
    cluster.operate(rng.randint(0, 4))


def _fail(cluster: RecoverableCluster, steps: list[str]) -> Cluster:
    """Let some stores lag, and stop at least two for good. Return the truth of that moment."""
    rng, numbers = cluster.rng, sorted(cluster.stores)
    failed = rng.sample(numbers, rng.randint(2, min(4, len(numbers) - 1)))
    survivors = [number for number in numbers if number not in failed]
    for _ in range(rng.choice((0, 1, 1, 1, 2))):
        late = rng.choice(survivors if rng.random() < 0.8 else failed)
        cluster.stores[late].is_up = False
        cluster.settle()
        cluster.operate(rng.randint(1, 8))
        steps.append(f"store {late} lags")
    cluster.write_keys(0.7)
    if rng.random() < 0.4:
        cluster.run(rng.randint(20, 200))
    for number in failed:
        cluster.stop_for_good(number)
    steps.append(f"stores {sorted(failed)} fail")
    before = _with_own_truth(cluster)
    cluster.start_all()
    cluster.settle()
    return before


def _with_own_truth(cluster: Cluster) -> Cluster:
    """Return a copy of `cluster` whose truth stays as it is now."""
    kept = copy.copy(cluster)
    kept.truth = Store(TRUTH)
    kept.truth.data = dict(cluster.truth.data)
    kept.truth.replicas = {key: replace(each) for key, each in cluster.truth.replicas.items()}
    kept.history = {key: list(each) for key, each in cluster.history.items()}
    return kept


def _go_on(cluster: RecoverableCluster, steps: list[str]) -> None:
    """Use the recovered cluster, in which PD may replace some or all of the failed peers."""
    rng = cluster.rng
    cluster.write_keys(rng.choice((0.2, 1, 1)))
    if share := rng.choice((0, 0, 0.5, 1, 1)):
        for _ in range(rng.randint(0, len(cluster.gone))):
            cluster.add_store()
        for region in cluster.regions:
            if rng.random() < share:
                cluster.replenish(region.id)
        steps.append(f"{share:.0%} of the Regions get new peers")
    count = rng.choice((0, 0, 3, 8, 20))
    cluster.operate(count)
    steps.append(f"{count} operators")
    if rng.random() < 0.4:
        for region in cluster.regions:
            cluster.truncate_log(region.id)
        steps.append("the logs are truncated")


def _scale_in(cluster: RecoverableCluster, steps: list[str]) -> None:
    """Remove stores in rounds, in the last of which the whole cluster may stop."""
    rng = cluster.rng
    for _ in range(rng.choice((0, 1, 1, 2))):
        _remove_stores(cluster, steps, halts=False)
    halts = rng.random() < 0.4
    _remove_stores(cluster, steps, halts=halts)
    if not halts:
        cluster.write_keys(0.7)
        _end(cluster, steps)


def _remove_stores(cluster: RecoverableCluster, steps: list[str], *, halts: bool) -> None:
    """Move the peers off one or two stores. One stops at any point, or with `halts` all do."""
    rng = cluster.rng
    leaving = rng.sample(cluster.running, min(rng.choice((1, 1, 2)), len(cluster.running)))
    cluster.leaving.update(store.id for store in leaving)
    steps.append(f"stores {[store.id for store in leaving]} are scaled in")
    if halts and rng.random() < 0.3:
        cluster.max_replicas = 1
        steps.append("max-replicas is 1")
    while len(cluster.stores.keys() - cluster.leaving) < cluster.max_replicas:
        cluster.add_store()
    held = sum(store.id in region.stores for region in cluster.regions for store in leaving)
    cluster.doomed = cluster.running if halts else leaving[:1]
    cluster.countdown = rng.randint(1, 4 * held + 2)
    if rng.random() < 0.5:
        late = rng.choice((leaving[0], rng.choice(cluster.running)))
        late.is_up = False
        cluster.settle()
        steps.append(f"store {late.id} lags")
    cluster.operate(rng.randint(0, 5))
    _move_peers(cluster)
    cluster.doomed = []
    if halts:
        cluster.gone.update(cluster.leaving)
        steps.append("the cluster stops")
        return
    cluster.stop_for_good(leaving[0].id)
    cluster.start_all()
    cluster.settle()
    _move_peers(cluster)
    cluster.stop_for_good(leaving[-1].id)
    cluster.settle()
    cluster.operate(rng.randint(0, 8))


def _move_peers(cluster: RecoverableCluster) -> None:
    for region in cluster.regions:
        cluster.replenish(region.id)
        cluster.write_keys(0.1)


def _end(cluster: RecoverableCluster, steps: list[str]) -> None:
    """Leave the cluster at rest, with a lagging store, or in the middle of random work."""
    rng = cluster.rng
    ending = rng.choice(("at rest", "at rest", "with a lagging store", "busy"))
    if ending == "busy":
        cluster.run(rng.randint(20, 300))
    elif ending != "at rest":
        rng.choice(cluster.running).is_up = False
        cluster.settle()
        cluster.operate(rng.randint(1, 8))
    steps.append(f"ends {ending}")
