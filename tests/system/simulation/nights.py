"""Simulation steps that take one scheduled backup of a store, with varying options."""

from __future__ import annotations

import random
from pathlib import Path

from tests.system.simulation import backups
from tests.system.simulation.backups import StoreFacts
from tests.system.simulation.clock import DAY, HOUR, MINUTE
from tests.system.simulation.keys import KEYS, PREFIXES, TABLES, shown, value_of
from tests.system.simulation.life import Life
from tests.system.simulation.site import Unfinished, WrongError
from tests.system.simulation.truth import Version

NIGHTLY = ("--incremental", "--full-every", "7d")


def nightly(life: Life, dice: random.Random) -> None:
    """Take the standard scheduled backup, which ends five minutes ago."""
    take(life, dice, (*NIGHTLY, "--end-ts", "-5m"))


def nightly_by_name(life: Life, dice: random.Random) -> None:
    """Take an incremental backup with an explicit name and a numeric end timestamp."""
    end = life.clock.ago(5 * MINUTE)
    take(life, dice, ("--incremental", "--end-ts", end, "--name", f"night-{life.nights}"))


def with_safe_point(life: Life, dice: random.Random) -> None:
    safe_point = life.truth.safe_point
    take(life, dice, (*NIGHTLY, "--end-ts", "-5m", "--gc-safe-point", safe_point))


def full(life: Life, dice: random.Random) -> None:
    take(life, dice, ("--end-ts", "-5m"))


def of_a_table(life: Life, dice: random.Random) -> None:
    """Take a full backup of one table with `--filter`, if the store has table definitions."""
    if not life.has_tables or life.gaps:
        return
    number = dice.randrange(len(TABLES))
    others = [key for key in life.truth.keys if not key.startswith(PREFIXES[number + 2])]
    wanted = ("--filter", f"test.t{TABLES[number]}", "--name", f"table-{life.nights}")
    take(life, dice, ("--end-ts", "-5m", *wanted), lacks=frozenset(others))


def by_hand(life: Life, dice: random.Random) -> None:
    """Take a backup with an explicit `--start-ts`: the end of the last backup, or a day ago."""
    ends = [each.end_ts for each in life.here.values()]
    start = max(ends) if ends and dice.random() < 0.7 else life.clock.ago(DAY)
    take(life, dice, ("--start-ts", start, "--end-ts", "-5m"))


def up_to_now(life: Life, dice: random.Random) -> None:
    """Back up with `--end-ts now` while a commit with an earlier timestamp is still in flight."""
    key = dice.choice([key for key in KEYS if key not in life.locks])
    commit_ts = life.clock.ts()
    version = Version(commit_ts, commit_ts - 1, value_of(dice))
    life.clock.pass_by(20)
    take(life, dice, (*NIGHTLY, "--end-ts", "now"))
    if life.has(key):
        life.store.put_at_once(key, version)
    life.truth.commit(key, version)
    life.say(f"put {shown(key)}, which was on its way")


def ahead(life: Life, dice: random.Random) -> None:
    """Take a backup whose `--end-ts` is in the future."""
    end = life.clock.ago(-dice.choice((20 * MINUTE, 5 * HOUR, 30 * HOUR, 3 * DAY)))
    kind = dice.choice((("--incremental",), NIGHTLY, ()))
    take(life, dice, (*kind, "--end-ts", end))


def by_a_wrong_clock(life: Life, dice: random.Random) -> None:
    hours = dice.choice((-30, -3, 1, 5, 30))
    take(life, dice, (*NIGHTLY, "--end-ts", "-5m"), wrong_by=hours * HOUR)


def after_power_loss(life: Life, dice: random.Random) -> None:
    """Back up a store that lost its last write in a power failure; TiKV then recovers the write."""
    there = [key for key in KEYS if key not in life.locks and life.has(key)]
    if not there:
        return
    key, commit_ts = dice.choice(there), life.clock.ts()
    version = Version(commit_ts, commit_ts - 1, b"last")
    life.store.put_at_once(key, version)
    life.store.lose_power(dice)
    life.say(f"power is lost while {shown(key)} is written")
    life.clock.pass_by(10 * MINUTE)
    take(life, dice, (*NIGHTLY, "--end-ts", "-5m"))
    life.store.put_at_once(key, version)
    life.truth.commit(key, version)


def cut_off(life: Life, dice: random.Random) -> None:
    """Start a backup, and interrupt it with a signal."""
    take(life, dice, (*NIGHTLY, "--end-ts", "-5m", "--batch-size", 1), is_cut=True)


def resume(life: Life, dice: random.Random) -> None:
    """Resume the unfinished backup, if there is one."""
    begun, life.unfinished = life.unfinished, None
    if begun is not None:
        take(life, dice, (*begun.options, "--resume"), begun=begun)


def take(
    life: Life,
    dice: random.Random,
    options: tuple[object, ...],
    *,
    wrong_by: int = 0,
    begun: Unfinished | None = None,
    is_cut: bool = False,
    lacks: frozenset[bytes] = frozenset(),
) -> None:
    """Back up the simulated store, and check the result. `lacks` are the keys filtered out.

    The backup must not be published while a lock can still commit before its end.
    """
    if life.gaps and dice.random() < 0.8 and "--allow-gaps" not in options:
        options = (*options, "--allow-gaps")

    if life.holds_gc and "--gc-safe-point" not in options and dice.random() < 0.8:
        options = (*options, "--gc-safe-point", life.truth.safe_point)

    def reasons(end_ts: int) -> list[str]:
        return _reasons(life, options, end_ts, wrong_by)

    gaps = life.gaps | lacks
    facts = StoreFacts(_left(life, dice), "store", life.truth.answers, reasons, gaps)
    own = backups.take(life, facts, options, dice, wrong_by=wrong_by, begun=begun, is_cut=is_cut)
    if own is not None and (locked := _blocking(life, own.end_ts) - lacks):
        raise WrongError("over a lock", f"{own.name} is there, and {shown(min(locked))} is locked")


def _left(life: Life, dice: random.Random) -> Path:
    """Return the store's directory in a random state: closed, in use, or copied as if killed."""
    how = dice.random()
    if how < 0.2:
        life.store.close()
    return life.store.copy_to(life.folder / "left") if how > 0.8 else life.store.path


def _blocking(life: Life, end_ts: int) -> frozenset[bytes]:
    return frozenset(key for key, lock in life.locks.items() if lock.start_ts <= end_ts)


def _reasons(life: Life, options: tuple[object, ...], end_ts: int, wrong_by: int) -> list[str]:
    """Return all valid reasons for bkctl to refuse a backup with these options."""
    ends = [each.end_ts for each in life.here.values()]
    start = options[options.index("--start-ts") + 1] if "--start-ts" in options else None
    assert start is None or isinstance(start, int)
    found = {
        "a key is locked": bool(_blocking(life, end_ts)),
        "a region is away": bool(life.gaps) and "--allow-gaps" not in options,
        "a backup ends later": "--incremental" in options and any(end >= end_ts for end in ends),
        "the store is newer than the clock": wrong_by < 0,
        "no backup ends at the start": start is not None and start not in ends,
        "the start lies behind the end": start is not None and start > end_ts,
        "there is nothing but an increment": life.repository in life.orphans and not ends,
        "versions may be gone": "--gc-safe-point" in options,
    }
    return [why for why, holds in found.items() if holds]


def change_key(life: Life, dice: random.Random) -> None:
    """Choose a random encryption key, or no encryption, for the following backups."""
    key = dice.choice(("", "11" * 32, "22" * 32))
    life.crypter = ("--crypter.method", "aes256-ctr", "--crypter.key", key) if key else ()
    life.say(f"the key of backups is {key[:2] or 'none'}")
