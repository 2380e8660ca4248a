"""Simulation steps that change and back up a store whose Raft logs are read."""

from __future__ import annotations

import random

from tests.system.simulation import backups
from tests.system.simulation.backups import StoreFacts
from tests.system.simulation.clock import MINUTE
from tests.system.simulation.keys import KEYS, shown, value_of
from tests.system.simulation.logged import LoggedLife
from tests.system.simulation.site import Unfinished
from tests.system.simulation.store import lock_of
from tests.system.simulation.truth import Version

_NIGHTLY = ("--incremental", "--full-every", "7d", "--end-ts", "-5m")
_MODES = ((), (), (), ("--raft-log", "all"), ("--raft-log", "ignore"))


def night_falls_logged(life: LoggedLife, dice: random.Random) -> None:
    life.clock.until_night()


def write(life: LoggedLife, dice: random.Random) -> None:
    """Put or delete some random keys, and commit and apply their Raft entries."""
    life.clock.pass_by(dice.randint(1, 90) * MINUTE)
    _write(life, dice)
    life.decide()


def _write(life: LoggedLife, dice: random.Random) -> None:
    for key in dice.sample(KEYS, dice.choice((1, 2, 4))):
        if key not in life.locks:
            start_ts, commit_ts = life.clock.ts(), life.clock.ts()
            version = Version(commit_ts, start_ts, None if dice.random() < 0.3 else value_of(dice))
            life.write(key, version)
            what = "delete" if version.value is None else f"put {len(version.value)} bytes"
            life.say(f"{what} {shown(key)}")


def collect_logged(life: LoggedLife, dice: random.Random) -> None:
    """Run GC up to ten minutes ago, with deletes that go through the Raft logs."""
    safe_point, gone = life.clock.ago(10 * MINUTE), []
    for key in KEYS:
        old = [each for each in life.versions_of(key) if each.commit_ts <= safe_point]
        for version in old if old and old[0].value is None else old[1:]:
            life.write(key, version, is_gone=True)
            gone.append(shown(key))
    life.decide()
    life.say(f"GC: {' '.join(gone) or 'nothing'} goes")


def lock_logged(life: LoggedLife, dice: random.Random) -> None:
    """Leave a transaction lock on a random key, as a crashed client does."""
    key = dice.choice(KEYS)
    if key not in life.locks:
        life.locks[key] = life.clock.ts()
        replica = life.replica_of(key)
        life.append(replica, "lock", *lock_of(key, life.locks[key]))
        life.decide()
        life.say(f"lock {shown(key)}")


def end_locks_logged(life: LoggedLife, dice: random.Random) -> None:
    for key, start_ts in life.locks.items():
        replica = life.replica_of(key)
        life.append(replica, "lock", lock_of(key, start_ts)[0], None)
        life.unlocked[replica.region.id] = replica.last
        life.say(f"roll back {shown(key)}")
    life.locks.clear()
    life.decide()


def running(life: LoggedLife, dice: random.Random) -> None:
    """Back up the store with all of its Raft entries applied and synced."""
    life.store.synced = len(life.store.batches)
    _take(life, dice, _NIGHTLY)


def dead(life: LoggedLife, dice: random.Random) -> None:
    """Back up the store after a power failure that follows some partly acknowledged writes."""
    for _ in range(dice.randint(1, 3)):
        _write(life, dice)
        if dice.random() < 0.6:
            for number, replica in life.store.replicas.items():
                life.acknowledged[number] = replica.last
            life.say("acknowledged")
    life.clock.pass_by(dice.choice((0, 1, 60)) * MINUTE)
    mode = dice.choice(_MODES)
    minority = ("--allow-minority",) if not mode and dice.random() < 0.3 else ()
    _take(life, dice, (*_NIGHTLY, *mode, *minority))


def start_again(life: LoggedLife, dice: random.Random) -> None:
    """Restart the cluster, which commits or discards each Region's unacknowledged entries."""
    for number in life.store.replicas:
        if dice.random() < 0.5:
            life.forget(number)
    life.decide()
    life.say("start again")


def resume_logged(life: LoggedLife, dice: random.Random) -> None:
    begun, life.unfinished = life.unfinished, None
    if begun is not None:
        _take(life, dice, (*begun.options, "--resume"), begun)


def _take(
    life: LoggedLife,
    dice: random.Random,
    options: tuple[object, ...],
    begun: Unfinished | None = None,
) -> None:
    ignores_log = "ignore" in options

    def reasons(end_ts: int) -> list[str]:
        ends = [each.end_ts for each in life.here.values()]
        found = {
            "a key is locked": any(start_ts <= end_ts for start_ts in life.locks.values()),
            "a lock is there while its end is in doubt": any(
                ignores_log or index > life.known[number] for number, index in life.unlocked.items()
            ),
            "a backup ends later": any(end >= end_ts for end in ends),
            "nobody knows whose log counts": "--raft-log" in options and bool(begun),
        }
        return [why for why, holds in found.items() if holds]

    facts = StoreFacts(
        life.leave(dice),
        "store" if "--allow-minority" in options else life.tell_pd(),
        lambda ts: life.answers(ts, ignores_log=ignores_log),
        reasons,
        is_lacking=any(
            replica.last > life.known[number] for number, replica in life.store.replicas.items()
        )
        or ignores_log,
    )
    backups.take(life, facts, options, dice, begun=begun)
